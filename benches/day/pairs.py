"""The projects, and the commands that are run in them."""

from dataclasses import dataclass
from typing import Literal

Installer = Literal["pip", "uv pip", "uv sync", "cargo", "npm", "pnpm", "yarn", "go", "none"]


@dataclass(frozen=True)
class Source:
    """A source package of PyPI or crates.io, or a folder in `projects`."""

    origin: Literal["pypi", "crates", "own"]
    name: str
    version: str = ""
    sha256: str = ""


@dataclass(frozen=True)
class Edit:
    file: str
    old: str
    new: str


@dataclass(frozen=True)
class Pair:
    name: str
    source: Source
    installer: Installer
    command: str
    # An edit that makes the command fail.
    red: Edit
    # Python packages for the checkout's `.venv`.
    packages: str = ""
    # Programs that must be on the PATH, besides those of the installer.
    needs: str = ""
    # Programs that the benchmark installs once for all users.
    launcher: Literal["", "poetry", "tox"] = ""
    # Run once in each checkout, and before each step. Both go through evalmesh, but do not count.
    configure: str = ""
    build: str = ""
    # Files to add, and patterns for `.gitignore` besides the usual ones.
    files: tuple[tuple[str, str], ...] = ()
    ignored: str = ""
    doc: str = "README.md"
    # Whether the order of output lines varies, because tests run in parallel.
    unordered: bool = False
    quick: bool = False

    @property
    def compiles(self) -> bool:
        return self.installer in ("cargo", "go", "none")

    @property
    def tools(self) -> list[str]:
        node = ["node", "npm"]
        own = {"cargo": ["cargo", "cc"], "npm": node, "pnpm": node, "yarn": node, "go": ["go"]}
        return ["git", *own.get(self.installer, []), *self.needs.split()]


CLICK = Source("pypi", "click", "8.5.1",
               "9bbfada76703fd1d784b83eea012e3e8c6a001a876543ef104fa56aaaeb072b4")
ITSDANGEROUS = Source("pypi", "itsdangerous", "2.2.0",
                      "e0050c0b7da1eea53ffaf149c0cfbb5c6e2e2b69c4bef22c81fa6eb73e5f6173")
SIX = Source("pypi", "six", "1.17.0",
             "ff70335d468e7eb6ec65b95b99d3a2836546063f63acc5171de367e834932a81")
CACHETOOLS = Source("pypi", "cachetools", "5.5.2",
                    "1a661caa9175d26759571b2e19580f9d6393969e5dfca11fdb1f947a23e640d4")
SEMVER = Source("crates", "semver", "1.0.23",
                "61697e0a1c7e512e84a621326239844a24d8207b4669b41bc18b32ea5cbf988b")
ITOA = Source("crates", "itoa", "1.0.11",
              "49f1f14873335454500d59611f1cf4a4b0f786f9ac11f4312a78e4cf2566695b")
HECK = Source("crates", "heck", "0.5.0",
              "2304e00983f87ffb38b55b444b5e3b60a884b5d30c0fca7d82fe33449bbe55ea")
URLENCODED = Source("crates", "form_urlencoded", "1.2.1",
                    "e13624c2627564efccf4934284bdd98cbaa14e79b0b5a141218e507b3a823456")
LUA = Source("crates", "lua-src", "547.0.0",
             "1edaf29e3517b49b8b746701e5648ccb5785cde1c119062cbabbc5d5cd115e42")
EXPRESS, JEST, TYPESCRIPT, YARN, GO, C, JAVA, UV = (
    Source("own", name)
    for name in ("express", "jest", "typescript", "yarn", "go", "c", "java", "uv")
)

BAD_BYTES = Edit("src/itsdangerous/encoding.py", '.lstrip(b"\\x00")', '.lstrip(b"\\x00\\xc0")')
BAD_GCD = Edit("lib/gcd.c", ": a;", ": a + 1;")
CLICK_UTILS = "src/click/utils.py"
BAD_LUA = Edit("lua-5.4.7/lutf8lib.c", '{"len", utflen}', '{"length", utflen}')
# The crate has only the sources of Lua's library.
LUA_CHECK = ("check.c", """\
#include "lua-5.4.7/lauxlib.h"
#include "lua-5.4.7/lualib.h"
int main(void) {
    lua_State *state = luaL_newstate();
    luaL_openlibs(state);
    return luaL_dostring(state, "assert(utf8.len('abc') == 3)");
}
""")
LUA_MAKE = ("Makefile", """\
CFLAGS = -O2 -DLUA_USE_POSIX
LDLIBS = -lm
.PHONY: test
test: check ; ./check
check: check.o $(patsubst %.c,%.o,$(wildcard lua-5.4.7/*.c))
""")
LUA_CMAKE = ("CMakeLists.txt", """\
cmake_minimum_required(VERSION 3.16)
project(lua C)
add_compile_options(-O2 -DLUA_USE_POSIX)
file(GLOB sources lua-5.4.7/*.c)
add_executable(check check.c ${sources})
target_link_libraries(check m)
enable_testing()
add_test(NAME check COMMAND check)
""")

PAIRS = [
    Pair("click-pytest", CLICK, "uv pip", "pytest tests/test_basic.py tests/test_arguments.py",
         Edit("src/click/core.py", "Got unexpected extra argument (", "Got extra argument ("),
         packages="pytest"),
    Pair("click-mypy", CLICK, "uv pip", "mypy src",
         Edit(CLICK_UTILS, "(name: str) -> str:", "(name: str) -> bytes:"), packages="mypy"),
    Pair("click-ruff", CLICK, "uv pip", "ruff check --no-fix",
         Edit(CLICK_UTILS, "import os\n", "import os\nimport pty\n"), packages="ruff"),
    Pair("itsdangerous-pytest", ITSDANGEROUS, "pip", "pytest", BAD_BYTES,
         packages="pytest freezegun", quick=True),
    Pair("itsdangerous-cov", ITSDANGEROUS, "uv pip", "pytest --cov", BAD_BYTES,
         packages="pytest pytest-cov freezegun"),
    Pair("itsdangerous-poetry", ITSDANGEROUS, "uv pip", "poetry run pytest", BAD_BYTES,
         packages="pytest freezegun", launcher="poetry"),
    # The README is part of the wheel that tox builds, so it is a true input.
    Pair("itsdangerous-tox", ITSDANGEROUS, "uv pip", "tox -e py", BAD_BYTES, launcher="tox",
         doc="CHANGES.rst"),
    Pair("six-pytest", SIX, "pip", "python -m pytest -k 'not test_move_items'",
         Edit("six.py", 'struct.Struct(">B")', 'struct.Struct(">1H")'), packages="pytest",
         doc="README.rst"),
    Pair("cachetools-unittest", CACHETOOLS, "uv pip", "python -m unittest",
         Edit("src/cachetools/keys.py", "key += tuple(type(v) for v in args)", "key += ()"),
         doc="README.rst"),
    Pair("uv-pytest", UV, "uv sync", "uv run pytest", Edit("src/initials.py", ".upper()", ""),
         packages="pytest"),
    Pair("semver-test", SEMVER, "cargo", "cargo test",
         Edit("src/display.rs", 'Op::Less => "<"', 'Op::Less => "<<"'), unordered=True),
    Pair("heck-clippy", HECK, "cargo", "cargo clippy",
         Edit("src/lib.rs", "let mut first_word = true;", "let mut first_word = s == s;"),
         needs="cargo-clippy"),
    Pair("itoa-nextest", ITOA, "cargo", "cargo nextest run --no-fail-fast",
         Edit("src/lib.rs", "= b'-';", "= b'-' + 1;"), needs="cargo-nextest", unordered=True),
    Pair("itoa-test", ITOA, "cargo", "cargo test", Edit("src/lib.rs", "= b'-';", "= b'-' + 1;"),
         ignored="Cargo.lock", unordered=True, quick=True),
    Pair("urlencoded-just", URLENCODED, "cargo", "just test",
         Edit("src/lib.rs", "string.push('&')", 'string.push_str("&&")'), needs="just",
         files=(("justfile", "test:\n    cargo test\n"),), unordered=True),
    Pair("express-mocha", EXPRESS, "npm", "npm test",
         Edit("app.js", "sendStatus(404)", "status(410).end()"), quick=True),
    Pair("express-eslint", EXPRESS, "npm", "npm run lint", Edit("app.js", "===", "==")),
    Pair("jest", JEST, "npm", "npx jest", Edit("src/slug.js", '"-"', '"--"'), unordered=True),
    Pair("vitest", TYPESCRIPT, "pnpm", "pnpm vitest run", Edit("src/chunks.ts", "ceil", "floor")),
    Pair("tsc", TYPESCRIPT, "npm", "npx tsc --noEmit", Edit("src/chunks.ts", "T[][]", "T[]")),
    Pair("yarn", YARN, "yarn", "yarn test", Edit("total.js", ", 0)", ", 10)")),
    Pair("go", GO, "go", "go test ./...", Edit("stats.go", "+= n", "+= 2 * n")),
    Pair("make", C, "none", "make -j 4 -C lib test", BAD_GCD, needs="make cc",
         ignored="*.o /lib/check"),
    Pair("ctest", C, "none", "ctest --test-dir build", BAD_GCD, needs="cmake ctest ninja cc",
         configure="cmake -B build -G Ninja", build="cmake --build build"),
    Pair("lua-make", LUA, "none", "make -s test", BAD_LUA, needs="make cc",
         files=(LUA_CHECK, LUA_MAKE), ignored="*.o /check"),
    Pair("lua-ninja", LUA, "none", "ctest --test-dir build", BAD_LUA, needs="cmake ctest ninja cc",
         files=(LUA_CHECK, LUA_CMAKE), configure="cmake -B build -G Ninja", build="ninja -C build"),
    Pair("java", JAVA, "none", "java -ea -cp build BracketsTest",
         Edit("src/Brackets.java", "depth == 0", "true"), needs="java javac",
         build="javac -d build src/Brackets.java src/BracketsTest.java"),
]
