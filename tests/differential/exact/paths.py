"""An output depends on the path of its checkout or home directory, or only seems to."""

import hashlib
import shutil

from .support import RUST_DELAY, Case, crate, needs, sh, write

MAIN = "int main(void) { return 0; }\n"
C_UNIT = {
    "include/scale.h": "#define SCALE 3\n",
    "unit.c": """#include <stdlib.h>\n#include <scale.h>
int scaled(const char *text) { return atoi(text) * SCALE; }\n""",
}
CPP_UNIT = {
    "include/scale.h": "#define SCALE 3\n",
    "unit.cc": """#include <cassert>\n#include <vector>\n#include <scale.h>
int scaled(const std::vector<int> &numbers) { return numbers.size() * SCALE; }\n""",
}
PREFIX_MAP = '-g -ffile-prefix-map="$PWD"=.'
# A table of file names is compressed only if that makes it smaller.
HEADERS = {f"one-of-many-similar-headers-{n}.h": f"int number_{n};\n" for n in range(12)}
COMPRESSIBLE = HEADERS | {"app.c": "".join(f'#include "{name}"\n' for name in HEADERS) + MAIN}
HASH = "constexpr unsigned hash(const char *at) { return *at ? *at + 31 * hash(at + 1) : 0; }\n"


def job(*lines):
    """A script that misses in each checkout, so that only its parts can hit."""
    return {"job": sh("set -e", "cat title", *lines)}


class Paths(Case):
    def assert_builds_as_bare(self, command, output, clean="", options=""):
        def digest():
            return hashlib.sha256((self.here / output).read_bytes()).hexdigest()

        done = self.passes(f"{options} {command}")
        ours = digest()
        self.prepare(f"rm -r {output} {clean} && {command}")
        self.assertEqual(ours, digest(), f"{output} differs from that of a bare build: {done}")
        return done

    def check_second_checkout(self, files, command, output, clean="", options=""):
        self.checkout(files)
        self.passes(f"{options} {command}")
        # The two paths differ in length too.
        self.checkout(files, "the-second")
        return self.assert_builds_as_bare(command, output, clean, options)

    def check_recipe(self, files, output, recipe, options=""):
        files = files | {"Makefile": f"{output}:\n\t{recipe}\n"}
        self.check_second_checkout(files, "make", output, options=options)

    def check_shared_object(self, files, compiler, source):
        line = f'{compiler} -I"$PWD/include" -c "$PWD/{source}" -o "$PWD/unit.o"'
        done = self.check_second_checkout(files | job(line), "./job", "unit.o")
        self.assertEqual(done.cached_parts, 1, done)

    @needs("clang")
    def test_an_anonymous_namespace_for_windows_has_a_hash_of_the_path(self):
        source = "namespace { struct A { virtual void f() {} } a; }\nvoid *get() { return &a; }\n"
        line = "clang --target=x86_64-pc-windows-msvc -mno-incremental-linker-compatible"
        files = {"a.cc": source} | job(f'{line} -c "$PWD/a.cc" -o a.o')
        self.check_second_checkout(files, "./job", "a.o")

    @needs("cc")
    def test_a_dependency_file_has_an_escaped_name(self):
        files = {"my lib/a.h": "", "b.h": "", "a.c": '#include "my lib/a.h"\n#include "b.h"\n'}
        self.checkout(files | job('cc -MMD -c "$PWD/a.c"'), "a")
        self.passes("./job")
        self.checkout(files | job('cc -MMD -c "$PWD/a.c"'), "a-much-longer-name" * 4)
        self.assert_builds_as_bare("./job", "a.d")

    @needs("cc")
    def test_a_source_is_reached_through_the_checkout(self):
        write(self.base, {"lib/a.c": "void f(char *); void g() { char a[] = __FILE__; f(a); }\n"})
        self.check_recipe({}, "a.o", "cc -c $(CURDIR)/../lib/a.c")

    @needs("cc")
    def test_another_header_is_called_assert_h(self):
        write(self.base, {"sdk/assert.h": "#define CHECK char a[] = __FILE__; f(a)\n"})
        source = "#include <sdk/assert.h>\nvoid f(char *); void g() { CHECK; }\n"
        self.check_recipe({"a.c": source}, "a.o", "cc -I.. -c $(CURDIR)/a.c")

    @needs("cc", "ar")
    def test_a_thin_archive_outside_leads_into_the_first_checkout(self):
        files = {"a.c": MAIN, "Makefile": "app:\n\tcc ../liba.a -o app\n"}
        self.checkout(files)
        self.prepare('cc -c a.c && ar rcT ../liba.a "$PWD/a.o"')
        self.passes("make")
        self.prepare("sed -i s/0/1/ a.c && cc -c a.c")
        self.checkout(files, "second")
        self.prepare("cc -c a.c")
        self.assert_builds_as_bare("make", "app")

    @needs("cc", "x86-64")
    def test_a_c_object_with_absolute_paths_is_shared(self):
        self.check_shared_object(C_UNIT, "cc", "unit.c")

    @needs("c++", "x86-64")
    def test_a_cpp_object_with_absolute_paths_is_shared(self):
        self.check_shared_object(CPP_UNIT, "c++", "unit.cc")

    @needs("cc", "x86-64")
    def test_a_c_object_with_a_prefix_map_is_shared(self):
        self.check_shared_object(C_UNIT, f"cc {PREFIX_MAP}", "unit.c")

    @needs("c++", "x86-64")
    def test_a_cpp_object_with_a_prefix_map_is_shared(self):
        self.check_shared_object(CPP_UNIT, f"c++ {PREFIX_MAP}", "unit.cc")

    @needs("cc")
    def test_the_optimizer_cuts_up_the_path_of_a_header_from_cpath(self):
        files = {
            "include/origin.h": """int puts(const char *);
static void origin(void) { char copy[] = __FILE__; puts(copy); }\n""",
            "app.c": "#include <origin.h>\nint main(void) { origin(); }\n",
        } | job('CPATH="$PWD/include" cc -O1 app.c -o app')
        self.check_second_checkout(files, "./job", "app")

    @needs("cc")
    def test_a_macro_of_an_outside_header_takes_the_length_of_the_path(self):
        write(self.base, {"sdk/length.h": "#define LENGTH sizeof(__FILE__)\n"})
        files = {"unit.c": "#include <length.h>\nint length = LENGTH;\n"}
        files |= job(f'cc -I{self.base}/sdk -c "$PWD/unit.c"')
        self.check_second_checkout(files, "./job", "unit.o")

    @needs("make", "c++")
    def test_an_assert_h_of_the_project_hashes_the_path(self):
        self.check_recipe({
            "util/assert.h": HASH + "#define FILE_ID hash(__FILE__)\n",
            "unit.cc": '#include "util/assert.h"\nunsigned id = FILE_ID;\n',
        }, "unit.o", "c++ -O2 -c $(CURDIR)/unit.cc")

    @needs("make", "clang++")
    def test_pretty_function_has_the_path_of_a_lambda(self):
        source = HASH + """auto lambda = [] {};
template <class T> constexpr unsigned type_id() { return hash(__PRETTY_FUNCTION__); }
unsigned id = type_id<decltype(lambda)>();\n"""
        recipe = "clang++ -std=c++17 -O2 -c $(CURDIR)/unit.cc"
        self.check_recipe({"unit.cc": source}, "unit.o", recipe)

    @needs("make", "ld")
    def test_the_linker_makes_symbols_from_the_path_of_embedded_data(self):
        self.check_recipe({"data": "text\n"}, "data.o", "ld -r -b binary $(CURDIR)/data -o data.o")

    @needs("make", "cc")
    def test_a_prefix_map_covers_a_sibling_whose_name_begins_with_that_of_the_checkout(self):
        write(self.base, {"first-sdk/origin.h": "const char *origin = __FILE__;\n"})
        recipe = f"cc -ffile-prefix-map=$(CURDIR)=. -I{self.base}/first-sdk -c unit.c"
        self.check_recipe({"unit.c": "#include <origin.h>\n"}, "unit.o", recipe)

    @needs("make", "cc")
    def test_a_removed_source_takes_the_length_of_the_path_without_parts(self):
        self.check_second_checkout({
            "unit.in": "int length = sizeof __FILE__;\n",
            # make removes unit.c, which is an intermediate file.
            "Makefile": "all: unit.o\n%.o: %.c\n\tcc -c $(CURDIR)/$<\n%.c: %.in\n\tcp $< $@\n",
        }, "make", "unit.o", options="--no-parts")

    @needs("make", "cc", "gzip")
    def test_the_path_of_an_assertion_is_only_in_a_packed_file_without_parts(self):
        source = "#include <assert.h>\nint main(int count, char **words) { assert(count > 1); }\n"
        recipe = "cc $(CURDIR)/app.c -o app && gzip -n app"
        self.check_recipe({"app.c": source}, "app.gz", recipe, options="--no-parts")

    def check_neighbor(self, files, output, clean=""):
        """Builds in two trees, each of which has a copy of `base/lib` beside its checkout."""
        for tree in ["first", "the-second"]:
            shutil.copytree(self.base / "lib", self.base / tree / "lib")
            self.checkout(files, f"{tree}/app")
            self.assert_builds_as_bare("make", output, clean)

    @needs("make", "cc")
    def test_a_dependency_file_names_a_header_beside_the_checkout(self):
        write(self.base, {"lib/status.h": "#define STATUS 0\n"})
        self.check_neighbor({
            "app.c": "#include <status.h>\nint main(void) { return STATUS; }\n",
            "Makefile": "app: app.c\n\tcc -MMD -I$(abspath ../lib) app.c -o app\n-include app.d\n",
        }, "app.d", clean="app")

    @needs("make", "cc")
    def test_an_rpath_names_a_library_beside_the_checkout(self):
        self.checkout({"zero.c": "int zero(void) { return 0; }\n"}, "lib-source")
        self.prepare("mkdir ../lib && cc -shared -fPIC zero.c -o ../lib/libzero.so")
        self.check_neighbor({
            "app.c": "int zero(void);\nint main(void) { return zero(); }\n",
            "Makefile": "LIB := $(abspath ../lib)\n"
                        "app: app.c\n\tcc app.c -L$(LIB) -lzero -Wl,-rpath,$(LIB) -o app\n",
        }, "app")

    def enter_by_link(self):
        """Makes $PWD a symbolic link to the checkout. Compilers prefer it to the real path."""
        link = self.base / f"link-to-{self.here.name}"
        link.symlink_to(self.here)
        self.here = link

    @needs("cc")
    def test_debug_information_names_a_symbolic_link_to_the_checkout(self):
        for name in ["first", "the-second"]:
            self.checkout({"unit.c": MAIN} | job("cc -g -c unit.c"), name)
            self.enter_by_link()
            self.assert_builds_as_bare("./job", "unit.o")
            self.assertIn(bytes(self.here), (self.here / "unit.o").read_bytes())

    @needs("cc")
    def test_a_prefix_map_of_the_real_path_does_not_cover_a_symbolic_link(self):
        files = {"unit.c": MAIN} | job('cc -g -ffile-prefix-map="$(pwd -P)"=. -c unit.c')
        self.checkout(files)
        self.passes("./job")
        self.checkout(files, "the-second")
        self.enter_by_link()
        self.assert_builds_as_bare("./job", "unit.o")

    @needs("cc")
    def test_link_time_optimization_keeps_the_path_despite_a_prefix_map(self):
        steps = ["-c app.c", "-c zero.c", "app.o zero.o -o app"]
        files = {
            "app.c": "int zero(void);\nint main(void) { return zero(); }\n",
            "zero.c": "int zero(void) { return 0; }\n",
        } | job(*(f"cc -flto {PREFIX_MAP} {step}" for step in steps))
        self.checkout(files)
        self.passes("./job")
        # The path shows once objects from two directories are linked.
        self.checkout(files | {"zero.c": files["zero.c"] + "int more;\n"}, "the-second")
        self.assert_builds_as_bare("./job", "app")

    @needs("make", "cc")
    def test_a_whole_command_has_the_path_in_a_compressed_section(self):
        files = COMPRESSIBLE | {"Makefile": "app: app.c\n\tcc -g -gz app.c -o app\n"}
        self.check_second_checkout(files, "make", "app")

    @needs("make", "gcc")
    def test_the_name_of_a_compiler_has_a_target_and_a_version(self):
        compiler = self.base / "x86_64-linux-gnu-gcc-12"
        compiler.symlink_to(shutil.which("gcc"))
        self.check_recipe(COMPRESSIBLE, "app.o", f"{compiler} -g -gz -c app.c")

    @needs("cargo")
    def test_a_rust_program_has_the_path_in_a_compressed_section(self):
        flag = "-Clink-arg=-Wl,--compress-debug-sections=zlib"
        files = crate({
            "src/main.rs": "fn main() {}\n",
            ".cargo/config.toml": f'[build]\nrustflags = ["{flag}"]\n',
        }, "[profile.release]\ndebug = true\n")
        self.check_second_checkout(files, "cargo build --release", "target/release/app", "target")

    @needs("cargo")
    def test_a_literal_path_in_the_first_home_directory_is_not_rewritten(self):
        literal = f"{self.base}/home-of-first/tools"
        files = crate({
            "build.rs": f'fn main() {{ {RUST_DELAY} println!("cargo:rustc-env=AT={literal}") }}\n',
            "src/main.rs": 'fn main() { print!(env!("AT")) }\n',
        })
        for name in ["first", "second"]:
            home = self.base / f"home-of-{name}"
            home.mkdir()
            self.checkout(files, name)
            done = self.passes("cargo build --release", HOME=str(home))
            self.assertEqual(self.prepare("target/release/app"), literal, done)

    @needs("make", "cc")
    def test_a_path_leads_back_into_the_first_checkout(self):
        cases = [("up", "..", "up/"), ("home", "$(HOME)/home", "")]
        for name, directory, prefix in cases:
            with self.subTest(directory):
                files = {
                    "value.h": "#define VALUE 0\n",
                    "app.c": f'#include <{prefix}value.h>\nint main(void) {{ return VALUE; }}\n',
                    "Makefile": f"test:\n\tcc -I{directory} app.c -o app; ./app\n",
                }
                self.checkout(files, name)
                self.passes("make test", HOME=str(self.base))
                self.write({"value.h": "#define VALUE 1\n"})
                self.checkout(files, f"beside-{name}")
                self.assert_fails_as_bare("make test", HOME=str(self.base))

    @needs("cc")
    def test_a_source_behind_a_symbolic_link_asks_for_its_path(self):
        write(self.base, {"sdk/a.c": """int puts(const char *);
int main(void) { char path[] = __FILE__; puts(path); }\n"""})
        for name in ["first", "the-second"]:
            self.checkout(job('cc -O1 "$PWD/vendor/a.c" -o app'), name)
            (self.here / "vendor").symlink_to(self.base / "sdk")
            self.assert_builds_as_bare("./job", "app")

    @needs("make", "cc", "gzip")
    def test_the_output_of_a_preprocessor_is_compressed(self):
        files = {"a.c": "const char *path = __FILE__;\n"}
        self.check_recipe(files, "a.gz", "cc -E $(CURDIR)/a.c | gzip -n > a.gz")

    @needs("make", "clang++")
    def test_a_map_of_paths_does_not_apply_to_the_name_of_a_lambda(self):
        source = HASH + """auto lambda = [] {};
template <class T> constexpr unsigned type_id() { return hash(__PRETTY_FUNCTION__); }
unsigned id = type_id<decltype(lambda)>();\n"""
        recipe = "clang++ -std=c++17 -O2 -ffile-prefix-map=$(CURDIR)=. -c $(CURDIR)/a.cc"
        self.check_recipe({"a.cc": source}, "a.o", recipe)

    @needs("make", "objcopy", "x86-64")
    def test_a_path_becomes_the_name_of_a_symbol(self):
        recipe = "objcopy -I binary -O elf64-x86-64 $(CURDIR)/data a.o"
        self.check_recipe({"data": "text\n"}, "a.o", recipe)

    @needs("make")
    def test_a_makefile_takes_the_name_of_its_directory(self):
        self.check_recipe({}, "name", "echo $(notdir $(CURDIR)) > name")

    @needs("make")
    def test_a_script_takes_the_name_of_its_directory_in_an_unknown_way(self):
        files = {"title": "", "Makefile": "name:\n\tpwd | sed 's,.*/,,' > name\n"}
        self.check_second_checkout(files, "make", "name")

    @needs("make")
    def test_a_path_becomes_a_symbol_in_capitals(self):
        self.check_recipe({}, "guard", "pwd | tr -c 'a-zA-Z0-9\\n' _ | tr a-z A-Z > guard")

    @needs("make", "cc")
    def test_a_program_has_the_path_of_a_directory_beside_the_checkout(self):
        files = {
            "a.c": "int puts(const char *);\nint main(void) { puts(DATA); }\n",
            "Makefile": """app:\n\tcc '-DDATA="$(abspath ../data)"' a.c -o app\n""",
        }
        for area in ["one", "two"]:
            self.checkout(files, f"{area}/project")
            self.assert_builds_as_bare("make -s", "app")

    @needs("make", "cc")
    def test_a_check_compiles_the_length_of_its_path_into_text(self):
        files = {
            "a.c": "int length = sizeof __FILE__;\n",
            "Makefile": "check:\n\tcc -S $(CURDIR)/a.c\n",
        }
        self.check_second_checkout(files, "make check", "a.s")

    def test_a_checkout_is_entered_through_a_symbolic_link(self):
        self.checkout({"job": sh("pwd > where")})
        self.passes("./job")
        self.prepare("rm where; ln -s first ../link")
        self.passes("./job", PWD=f"{self.base}/link")
        self.assertEqual(self.read("where"), f"{self.base}/link\n")

    def test_a_script_that_is_started_by_its_absolute_path_takes_the_checkouts_name(self):
        script = sh('cd "$(dirname "$0")"', "here=$(pwd -P)", 'echo > "${here##*/}.pkg"')
        for name in ["proj", "clone"]:
            self.checkout({"pack": script, "title": ""}, name)
            self.passes('"$PWD/pack"')
            self.assertTrue((self.here / f"{name}.pkg").exists())

    @needs("make", "cc", "x86-64")
    def test_a_link_follows_the_run_path_of_a_library_into_the_former_checkout(self):
        self.checkout({
            "a.c": "int b(void); int a(void) { return b(); }\n",
            "b.c": "int b(void) { return 0; }\n",
            "m.c": "int a(void); int main(void) { return a(); }\n",
            "job": sh("cat title", "cc m.c -L. -la -o app"),
        })
        self.prepare("mkdir lib; cc -shared b.c -o lib/libb.so")
        self.prepare('cc -shared a.c -Llib -lb -Wl,-rpath,"$PWD/lib" -o liba.so')
        self.passes("./job")
        self.here = self.here.rename(self.base / "second")
        self.prepare("rm app")
        self.assert_fails_as_bare("./job")

    def test_a_file_is_read_through_the_parent_of_the_directory_in_proc(self):
        self.checkout({"job": sh("cd gates", "cat /proc/self/cwd/../title")})
        self.passes("./job")
        self.retitle()
        self.assertEqual(self.passes("./job").stdout, self.read("title"))

    @needs("cc")
    def test_a_program_outside_leads_into_the_first_checkout(self):
        files = {"a.c": "#include <unistd.h>\nint main() { return access(DATA, 0); }\n", "data": ""}
        self.checkout(files)
        self.prepare('cc -DDATA=\\"$PWD/data\\" a.c -o ../app')
        self.passes("../app")
        self.prepare("rm data")
        self.checkout(files, "second")
        self.assert_fails_as_bare("../app")

    @needs("make")
    def test_a_path_beside_a_checkout_in_the_home_directory(self):
        self.env["HOME"] = str(self.base)
        for name in ["first", "deeper/second"]:
            self.checkout({"Makefile": "out:\n\t@echo $(abspath ../data) > out\n"}, name)
            self.assert_builds_as_bare("make", "out")

    @needs("cc", "gzip")
    def test_an_object_is_renamed_and_then_packed(self):
        source = "#include <assert.h>\nint main(int count, char **args) { assert(count); }\n"
        recipe = "@cc $(CURDIR)/a.c -o a && mv a b && gzip -n b"
        self.check_recipe({"a.c": source}, "b.gz", recipe, "--no-parts")
