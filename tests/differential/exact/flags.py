"""A tool gets a flag or an input whose effect does not show in the files that it reads."""

import re
import tempfile
import time
from pathlib import Path

from .support import Case, needs, sh, write

PRINTS_STAMP = "int puts(const char *);\nint main(void) { puts(STAMP); }\n"
HAS_TIME = "const char *built = __TIME__;"


def with_mount(source, target):
    """A command that runs its arguments with `source` in the place of `target`."""
    return f"""unshare --mount sh -c 'mount --bind {source} {target} && exec "$@"' sh"""


class Flags(Case):
    @needs("make", "clang")
    def test_a_precompiled_header_has_the_time_of_its_source(self):
        files = {
            "common.h": "enum { ANSWER = 42 };\n",
            "unit.c": "int answer = ANSWER;\n",
            "Makefile": """unit.o: unit.c common.pch\n\tclang -include-pch common.pch -c unit.c
common.pch: common.h\n\tclang -c -x c-header common.h -o common.pch\n""",
        }
        self.checkout(files)
        self.prepare("touch -d '1 day ago' common.h")
        self.passes("make")
        self.prepare("touch common.h && echo 'int more;' >> unit.c")
        self.passes("make")
        self.prepare("rm common.pch unit.o")
        self.passes("make")
        self.checkout(files | {"unit.c": "int other = ANSWER;\n"}, "second")
        self.passes("make")

    @needs("root", "x86-64", "unshare", "make", "cc")
    def test_march_native_is_in_a_response_file(self):
        self.checkout({
            "options": "-march=native\n",
            "unit.c": "int triple(int number) { return 3 * number; }\n",
            "Makefile": "unit.o: unit.c\n\tcc @options -c unit.c\n",
        })
        self.passes("make")
        self.prepare("rm unit.o")
        # The compiler asks the processor itself, so the object cannot show the difference.
        ours = Path("/proc/cpuinfo").read_text()
        theirs = re.sub(r"(?m)^(model name\s*:).*", r"\1 Other", ours).replace(" sse4_2", "")
        write(self.base, {"cpuinfo": theirs})
        done = self.passes("make", under=with_mount("../cpuinfo", "/proc/cpuinfo"))
        self.assertFalse(done.is_replayed or done.cached_parts, done)

    @needs("cc")
    def test_a_time_macro_is_in_a_definition_on_the_command_line(self):
        self.checkout({
            "app.c": PRINTS_STAMP,
            "job": sh("cat title", "cc -DSTAMP=__TIME__ app.c -o app"),
        })
        self.passes("./job")
        earlier = self.prepare("./app && rm app")
        time.sleep(1.1)  # The macro counts whole seconds.
        self.retitle()
        done = self.passes("./job")
        self.assertNotEqual(self.prepare("./app"), earlier, done)

    def check_time_in_object(self, command):
        self.passes(command)
        earlier = self.prepare("cksum unit.o && rm unit.o")
        # The macro counts whole seconds, on a clock that may lag by a tick.
        time.sleep(1.05 - time.time() % 1)
        self.retitle()
        done = self.passes(command)
        self.assertNotEqual(self.prepare("cksum unit.o"), earlier, done)

    @needs("gcc")
    def test_a_time_macro_is_in_a_directory_of_precompiled_headers(self):
        self.checkout({
            "all.h": "#define BUILT __TIME__\n",
            "unit.c": '#include "all.h"\nconst char *built = BUILT;\n',
            "job": sh("cat title", "gcc -c unit.c"),
        })
        self.prepare("mkdir all.h.gch && gcc -x c-header all.h -o all.h.gch/c")
        self.check_time_in_object("./job")

    @needs("gcc")
    def test_a_time_macro_is_in_a_source_with_a_nul(self):
        source = f"/* \0 */ {HAS_TIME}\n"
        self.checkout({"unit.c": source, "job": sh("cat title", "gcc -c unit.c")})
        self.check_time_in_object("./job")

    @needs("cpp")
    def test_a_time_macro_is_piped_through_a_preprocessor(self):
        self.checkout({"stamp.in": "__TIME__\n", "job": sh("cpp -P - < stamp.in")})
        self.passes("./job")
        self.assertFalse(self.passes("./job").is_replayed)

    @needs("make", "cc")
    def test_a_time_macro_is_on_standard_input(self):
        self.checkout({"Makefile": f"unit.o:\n\techo '{HAS_TIME}' | cc -xc -c - -o unit.o\n"})
        self.check_time_in_object("make")

    @needs("make", "cc")
    def test_a_time_macro_is_in_a_pipe_that_has_a_path(self):
        for number, path in enumerate(["/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"]):
            with self.subTest(path):
                rule = f"unit.o:\n\techo '{HAS_TIME}' | cc -xc -c {path} -o unit.o\n"
                self.checkout({"Makefile": rule}, str(number))
                self.check_time_in_object("make")

    @needs("cc", "gzip")
    def test_a_time_macro_is_in_a_pipe_and_in_no_text(self):
        for number, line in enumerate([
            "gzip -cd unit.gz | cc -xc -c - -o unit.o",
            "mkfifo unit.c; gzip -cd unit.gz > unit.c & cc -c unit.c; wait; rm unit.c",
        ]):
            with self.subTest(line):
                self.checkout({"job": sh(line), "unit": HAS_TIME}, str(number))
                self.prepare("gzip unit")
                self.check_time_in_object("./job")

    @needs("cc")
    def test_a_question_in_a_pipe_keeps_a_build_cached(self):
        questions = ["echo | cc -dM -E - > macros", "echo | cc -xc -c - -o /dev/null"]
        self.checkout({"job": sh(*questions, "cc -c unit.c"), "unit.c": "int one = 1;\n"})
        self.passes("./job")
        self.prepare("rm macros unit.o")
        self.assertTrue(self.passes("./job").is_replayed)

    def check_time_in_removed_source(self, command):
        """make removes unit.c, which is an intermediate file."""
        self.checkout({"unit.in": HAS_TIME, "Makefile": "all: unit.o\n%.c: %.in\n\tcp $< $@\n"})
        self.check_time_in_object(command)

    @needs("make", "cc")
    def test_a_time_macro_is_in_a_removed_source(self):
        self.check_time_in_removed_source("make")

    @needs("make", "cc")
    def test_a_time_macro_is_in_a_removed_source_without_parts(self):
        self.check_time_in_removed_source("--no-parts make")

    @needs("cc")
    def test_a_date_macro_is_in_an_outside_header(self):
        write(self.base, {"sdk/stamp.h": "#define STAMP __DATE__\n"})
        self.checkout({
            "app.c": "#include <stamp.h>\n" + PRINTS_STAMP,
            "job": sh("cat title", f"cc -I{self.base}/sdk -c app.c"),
        })
        self.passes("./job")
        self.prepare("rm app.o")
        self.retitle()
        # A test cannot wait for tomorrow, so it checks that the compiler runs.
        done = self.passes("./job")
        self.assertEqual(done.cached_parts, 0, done)

    @needs("make", "cc", "x86-64")
    def test_an_unknown_option_is_named(self):
        self.checkout({
            "unit.c": "int one(void) { return 1; }\n",
            "Makefile": "unit.o: unit.c\n\tcc -c unit.c -fstack-usage\n",
        })
        done = self.passes("make -s")
        # The reason follows the quoted command, which has the option in any case.
        self.assertRegex(done.stderr, r"part not cached: `[^`]*`: .*-fstack-usage")
        self.assertIn("one", self.read("unit.su"))

    @needs("root", "unshare", "ldconfig", "cc")
    def test_ldconfig_finds_a_library_that_was_missing(self):
        self.checkout({
            "zero.c": "int zero(void) { return 0; }\n",
            "app.c": "int zero(void);\nint main(void) { return zero(); }\n",
        })
        self.prepare("""mkdir ../lib ../auxiliary && cp /etc/ld.so.cache ../index &&
cc -shared -Wl,-soname,libexactzero.so zero.c -o ../lib/libexactzero.so &&
cc app.c -L../lib -lexactzero -o app""")
        own_index = with_mount("../index", "/etc/ld.so.cache")
        # A failure is replayed once it has happened twice.
        for _ in range(2):
            done = self.observed("./app", under=own_index)
            self.assertEqual(done.status, 127, done)
        # ldconfig also writes a cache of its own, which must not be that of the system.
        own_cache = with_mount("../auxiliary", "/var/cache")
        self.prepare(f"{own_cache} ldconfig -X -C ../next {self.base}/lib && cp ../next ../index")
        self.assert_passes_as_bare("./app", under=own_index)

    @needs("cc")
    def test_a_program_is_not_a_linker_because_of_its_name(self):
        self.checkout({
            "export.c": """#include <fcntl.h>\n#include <unistd.h>
int main(int count, char **words) {
return write(open(words[2], O_WRONLY | O_CREAT | O_EXCL, 0644), "exported", 8) != 8; }\n""",
            "job": sh("cat title", "./export-ld -o data"),
        })
        self.prepare("cc export.c -o export-ld")
        self.passes("./job")
        self.write({"data": "precious"})
        self.retitle()
        self.assert_fails_as_bare("./job")
        self.assertEqual(self.read("data"), "precious")

    @needs("clang")
    def test_a_check_fails_once_a_precompiled_header_is_outdated(self):
        self.checkout({"all.h": "int a;\n", "a.c": "",
                       "Makefile": "lint:\n\tclang -include-pch all.pch -fsyntax-only a.c\n"})
        self.prepare("clang -x c-header all.h -o all.pch")
        self.passes("make lint")
        self.prepare("touch -d yesterday all.h")
        self.assert_fails_as_bare("make lint")

    @needs("clang")
    def test_a_precompiled_header_is_made_from_a_generated_one(self):
        job = sh("echo 'int a;' > all.h", "clang -x c-header all.h -o all.pch")
        self.checkout({"a.c": "", "job": job})
        self.passes("./job")
        self.prepare("rm all.*; sleep 1.1")
        self.passes("./job")
        self.prepare("clang -include-pch all.pch -c a.c")

    @needs("rustc")
    def test_rustc_finds_a_second_candidate_in_a_directory_of_dependencies(self):
        line = "rustc --crate-type=lib --emit=dep-info,link -L dependency=deps -L deps b.rs"
        self.checkout({"a.rs": "", "b.rs": "extern crate a;", "job": sh(line)})
        build = "rustc --crate-type=lib a.rs -Cextra-filename=-{0} -Cmetadata={0} --out-dir deps"
        self.prepare(build.format(1))
        self.passes("./job")
        self.prepare(build.format(2))
        self.assert_fails_as_bare("./job")

    @needs("rustc")
    def test_notices_of_rustc_were_recorded_on_merged_streams(self):
        line = "rustc --crate-type=lib --emit=dep-info,metadata"
        line += " --error-format=json --json=artifacts"
        self.checkout({"a.rs": "", "job": sh(f"{line} a.rs 2>&1")})
        self.passes("./job")
        self.write({"job": sh(f"{line} a.rs")})
        self.assertEqual(self.passes("./job").stdout, "")

    @needs("make")
    def test_the_value_of_a_bundled_option_is_no_goal(self):
        left = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp")) + "/product"
        self.checkout({"tests/Makefile": f"all:\n\techo > {left}\n"})
        for _ in range(3):
            self.passes("make -sC tests")
            self.prepare(f"rm {left}")

    @needs("make")
    def test_make_is_told_that_a_file_is_new(self):
        self.checkout({"Makefile": "out: title\n\tcp title out\n"})
        for options in ["-W title", "-Wtitle", "-sW title", "--what title"]:
            self.assertIn("runs each time", self.passes(f"make {options}").stderr, options)

    @needs("make")
    def test_an_option_of_the_compiler_is_not_taken_for_one_of_make(self):
        self.checkout({"Makefile": "all:\n\t$(MAKE) inner\ninner:\n\tcat title\n"})
        for flags in ["-W", "'-Wall -W -B /usr'"]:
            outcomes = [self.passes(f"make CFLAGS={flags}") for _ in range(2)]
            self.assertTrue(outcomes[-1].is_replayed, outcomes)

    @needs("root", "x86-64", "unshare", "cc")
    def test_a_program_asks_the_processor_itself(self):
        probe = 'int main(void) { return !__builtin_cpu_supports("sse2"); }\n'
        self.checkout({"probe.c": probe, "job": sh("cc probe.c -o probe", "./probe")})
        self.passes("./job")
        ours = Path("/proc/cpuinfo").read_text()
        theirs = re.sub(r"(?m)^(model name\s*:).*", r"\1 Other", ours)
        for text, is_replayed in [(ours, True), (theirs, False)]:
            write(self.base, {"cpuinfo": text})
            done = self.passes("./job", under=with_mount(self.base / "cpuinfo", "/proc/cpuinfo"))
            self.assertEqual(done.is_replayed, is_replayed, done)
