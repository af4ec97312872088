"""Tiny projects: their files, variables and command in a situation."""

import shlex

from variation import flags, templates

# The programs that each kind of project needs, and its share of the series in percent.
KINDS = {
    "c make": (["make", "gcc"], 32),
    "c++ ninja": (["ninja", "g++"], 10),
    "c ctest": (["ctest", "make", "gcc"], 16),
    "rust cargo": (["cargo", "gcc"], 7),
    "rust nextest": (["cargo", "cargo-nextest", "gcc"], 5),
    "c++ make": (["make", "g++"], 8),
    "c ninja": (["ninja", "gcc"], 17),
    "c++ ctest": (["ctest", "ninja", "g++"], 5),
}


def generate(kind, chance, compilers):
    language, tool = kind.split()
    if language == "rust":
        return Rust(tool, chance)
    return C(language, tool, chance, compilers, kind)


def fill(template, values):
    for name, value in values.items():
        template = template.replace(f"@{name}@", str(value))
    return template


class Project:
    """What all projects share. `places` maps `here`, `home`, `top` and `path` to their values."""

    def __init__(self, chance, shows):
        # Makes the sources differ from those of any other series, which shares the node.
        self.stamp = f"/* {chance.getrandbits(64)} */\n"
        self.shows = " ".join(it for it in shows if chance.random() < 0.3)
        self.names = chance.sample(flags.READ_BY_CODE, 3) + ["MAKEFLAGS"] * (chance.random() < 0.2)
        self.has_script = chance.random() < 0.25
        # A command that runs bare before each run, for a runner that does not build.
        self.preparation = None

    def command(self, situation, places):
        if self.has_script or situation.inside:
            return ["sh", "run.sh"]
        return self.commands(situation, places)[-1]

    def files(self, situation, places):
        values = {name: situation.edits.get(name, 0) for name in ("main", "header", "library")}
        values |= {"comment": situation.comment, "shows": self.shows}
        lines = ["set -e", situation.inside, *map(shlex.join, self.commands(situation, places))]
        return self.own_files(situation, places, values) | {
            "behaviour": situation.behaviour,
            "names": "\n".join(self.names) + "\n",
            "early.gate": "",
            "late.gate": "",
            "run.sh": "\n".join([*lines, f"# {situation.comment}\n"]),
        }

    def flags(self, situation, places):
        return " ".join(it for _, it in sorted(situation.flags.items())).format(**places)


class C(Project):
    """A program of two sources in C or C++, which is its own test."""

    def __init__(self, language, tool, chance, compilers, kind):
        super().__init__(chance, templates.C_SHOWS)
        self.shows += templates.C_PLACE
        self.compilers = compilers
        self.is_cxx = language == "c++"
        self.suffix = "cc" if self.is_cxx else "c"
        self.builder = "ninja" if "ninja" in KINDS[kind][0] else "make"
        self.runner = tool
        self.target = "all" if tool == "ctest" else chance.choice(["all", "test", "run"])
        if tool == "ctest" and not self.has_script:
            self.preparation = self.build()
        self.has_absolute_sources = chance.random() < 0.4
        self.has_absolute_outputs = self.builder == "make" and chance.random() < 0.15
        self.links_by_response_file = chance.random() < 0.2
        self.has_pch = chance.random() < 0.1
        self.groups = flags.C
        self.usual_flags = flags.USUAL_C
        self.routes = ["file", "variable", "response file", "nested response file"]
        self.variables = flags.C_VARIABLES | (flags.CTEST_VARIABLES if tool == "ctest" else {})
        self.read_by_code = [*self.names[:3], "EDITOR"]
        self.caches = ["Testing"]
        self.sources = {"main": f"main.{self.suffix}", "header": "value.h"}
        self.overwrite = f"gcc -w -DMODE=99 -c main.{self.suffix}"

    def build(self):
        return [self.builder, "-s" if self.builder == "make" else "--quiet", self.target]

    def commands(self, situation, places):
        options = situation.options.split()
        if self.runner != "ctest":
            return [self.build() + options]
        return [self.build()] * self.has_script + [["ctest", "-V", *options]]

    def environment(self, situation, places):
        return {"CFLAGS": self.flags(situation, places)} if situation.route == "variable" else {}

    def own_files(self, situation, places, values):
        is_make = self.builder == "make"
        here = "$(CURDIR)" if is_make else "$$PWD"
        driver = {"gcc": "g++", "clang": "clang++"}[situation.compiler]
        # The build file is the same in all checkouts. A response file cannot be.
        in_build_file = {
            "file": self.flags(situation, places | {"here": here, "home": "$$HOME"}),
            "variable": "",
            "response file": "@flags.rsp",
            "nested response file": "@outer.rsp",
        }
        values |= self.precompiled_header(situation) | {
            "cc": driver if self.is_cxx else situation.compiler,
            "suffix": self.suffix,
            "prefix": f"{here}/" * self.has_absolute_sources,
            "output": f"{here}/" * self.has_absolute_outputs,
            "objects": "@$out.rsp" if self.links_by_response_file else "$in",
            "flags": in_build_file[situation.route],
        }
        library = '#include "value.h"\nint library(void) { return @library@ + MODE; }\n'
        extra = situation.edits.get("extra", 0)
        files = {
            f"main.{self.suffix}": templates.C_MAIN + self.stamp,
            f"library.{self.suffix}": library + self.stamp,
            "value.h": templates.C_HEADER,
            "include/extra.h": templates.EXTRA_HEADER % 1,
            "other/extra.h": templates.EXTRA_HEADER % (2 + extra),
            "flags.rsp": self.flags(situation, places) * ("response" in situation.route),
            "outer.rsp": "@flags.rsp\n",
            "link.rsp": f"--defsym=extra={extra}\n",
            "exports.map": "{ global: main; local: *; };\n",
            "extra.specs": f"*cpp:\n+ -DMODE={extra}\n",
            "clang.cfg": f"-g -DMODE={extra}\n",
            ".gitignore": "*.o\n*.d\n*.pch\n/app\n/.ninja_*\n/Testing\n",
        }
        if is_make:
            files["Makefile"] = templates.MAKEFILE
        else:
            files["build.ninja"] = templates.NINJA
        if self.runner == "ctest":
            files["CTestTestfile.cmake"] = templates.CTEST
            files["second.sh"] = 'sleep 0.022; echo "$FLAVOUR $USER"\n'
        return {name: fill(text, values) for name, text in files.items()}

    def precompiled_header(self, situation):
        """Only with clang: that of gcc is a dump of its memory, which differs in every run."""
        if not self.has_pch or situation.compiler != "clang":
            return {"header rule": "", "pch": "", "use pch": ""}
        language = "-x c++-header" if self.is_cxx else "-x c-header"
        rules = {
            "make": f"value.pch: value.h | early\n\t@cc@ $(templates.FLAGS) {language} -c $< -o $@",
            "ninja": f"build value.pch: compile value.h || early\n  more = {language}",
        }
        use = "-include-pch value.pch"
        return {"header rule": rules[self.builder], "pch": "value.pch", "use pch": use}


class Rust(Project):
    """A program with a build script, a procedural macro and tests."""

    def __init__(self, tool, chance):
        super().__init__(chance, templates.RUST_SHOWS)
        self.compilers = ["rustc"]
        self.verb = "nextest"
        if tool == "cargo":
            self.verb = chance.choice(["build", "run", "test", "test"])
        self.runner = {"test": "cargo test", "nextest": "nextest"}.get(self.verb, "cargo")
        readers = ["macro reads", "script reads", "compiler reads"]
        self.values = dict(zip(readers, chance.sample(flags.READ_BY_CODE, 3)))
        self.read_by_code = [*self.values.values(), self.names[0]]
        self.values["debug"] = chance.choice([0, 0, 1])
        self.groups = flags.RUST
        self.usual_flags = flags.USUAL_RUST
        self.routes = ["file", "variable", "response file"]
        self.variables = flags.RUST_VARIABLES | (flags.NEXTEST_VARIABLES if tool != "cargo" else {})
        # A replay of `cargo build` has to leave `target` as a run does.
        self.caches = [] if self.verb == "build" else ["target"]
        self.sources = {"main": "src/main.rs"}
        self.overwrite = "for it in target/*/build/*/*/out/made.txt; do echo other >$it; done"

    def commands(self, situation, places):
        start = {
            "nextest": "cargo nextest run --cargo-quiet",
            "test": "cargo test -q",
        }.get(self.verb, f"cargo {self.verb} -q")
        options = situation.options.split()
        if self.verb == "test":
            options += ["--"] * ("--" not in options) + ["--show-output"]
        return [start.split() + options]

    def environment(self, situation, places):
        # rustc is no part if it compiles incrementally.
        variables = {"CARGO_INCREMENTAL": "0", "CARGO_NET_OFFLINE": "true"}
        variables["RUST_TEST_THREADS"] = "1"
        if situation.route == "variable":
            variables["RUSTFLAGS"] = self.flags(situation, places)
        return variables

    def own_files(self, situation, places, values):
        values["if gates"] = "" if situation.has_gates else "// "
        words = self.flags(situation, places).split()
        configured = {"file": words, "variable": [], "response file": ["@flags.rsp"]}
        files = {
            "Cargo.toml": templates.CARGO,
            "Cargo.lock": templates.CARGO_LOCK,
            "build.rs": templates.RUST_SCRIPT + self.stamp,
            "src/main.rs": templates.RUST_MAIN + self.stamp,
            "macros/Cargo.toml": '[package]\nname = "macros"\nedition = "2021"\n'
            "[lib]\nproc-macro = true\n",
            "macros/src/lib.rs": templates.RUST_MACRO + self.stamp,
            ".cargo/config.toml": f"[build]\nrustflags = {configured[situation.route]}\n",
            ".config/nextest.toml": templates.NEXTEST,
            ".config/hasty.toml": templates.HASTY_NEXTEST,
            "flags.rsp": "\n".join(words) * (situation.route == "response file"),
            ".gitignore": "/target\n",
        }
        return {name: fill(text, values | self.values) for name, text in files.items()}
