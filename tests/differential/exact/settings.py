"""cargo keeps what an earlier run has built with other settings. A new clone would not."""

import hashlib
import json
import shutil
from pathlib import Path

from .support import Case, crate, needs, sh, write

SCRIPT = """fn main() { println!("cargo:rerun-if-changed=build.rs");
let name: String = "EDOM".chars().rev().collect();
println!("cargo:rustc-env=SEEN={}", std::env::var(name).unwrap_or_default()) }
"""
FILES = {"build.rs": SCRIPT, "src/lib.rs": '#[test] fn t() { assert_eq!(env!("SEEN"), "1") }\n'}


class Settings(Case):
    def check_clone(self, files, earlier, later):
        self.checkout(files)
        self.passes(earlier)
        self.passes(later)
        self.checkout(files, "second")
        self.assert_fails_as_bare(later)

    @needs("cargo")
    def test_an_alias_has_set_a_variable(self):
        alias = """[alias]\nci = ["test", "--config", "env.MODE='1'"]\n"""
        self.check_clone(crate(FILES | {".cargo/config.toml": alias}), "cargo ci", "cargo test")

    @needs("cargo")
    def test_a_variable_has_overridden_an_option(self):
        command = """cargo test --config 'env.MODE="2"'"""
        self.check_clone(crate(FILES), f"env MODE=1 {command}", command)

    @needs("cargo")
    def test_a_script_has_set_a_variable_that_the_list_lacks(self):
        listed = 'variables = ["PATH", "HOME", "CARGO_*", "RUSTUP_*", "LC_*"]\n'
        files = crate(FILES | {"evalmesh.toml": listed, "job": sh("MODE=1 cargo test")})
        self.check_clone(files, "./job", "cargo test")

    @needs("cargo")
    def test_a_script_has_set_a_variable_before_there_was_a_list(self):
        self.check_later_list(crate(FILES | {"job": sh("MODE=1 cargo test")}), "./job")

    @needs("cargo")
    def test_a_dependency_has_read_a_variable_before_there_was_a_list(self):
        script = SCRIPT.replace('"EDOM".chars().rev()', '"MODE".chars()')
        library = crate({"build.rs": script, "src/lib.rs": 'pub const SEEN: &str = env!("SEEN");'})
        library["Cargo.toml"] = '[package]\nname = "dep"\nversion = "0.1.0"\n[workspace]\n'
        write(self.base / "dep", library)
        test = {"src/lib.rs": '#[test] fn t() { assert_eq!(dep::SEEN, "1") }\n'}
        files = crate(test, '[dependencies]\ndep = { path = "../dep" }\n')
        self.check_later_list(files, "cargo test", MODE="1")

    @needs("cargo", "tar")
    def test_a_program_has_read_a_variable_before_there_was_a_list(self):
        script = """fn main() { println!("cargo:rerun-if-changed=build.rs");
let done = std::process::Command::new("tar").args(["cf", "-", "title"]).output().unwrap();
println!("cargo:rustc-env=SEEN={}", done.stdout.starts_with(&[0]) as u8) }
"""
        files = crate(FILES | {"build.rs": script, "title": ""})
        self.check_later_list(files, "cargo test", TAR_OPTIONS="--exclude=title")

    def check_later_list(self, files, earlier, **variables):
        listed = {"evalmesh.toml": 'variables = ["PATH", "HOME", "CARGO_*", "RUSTUP_*", "LC_*"]\n'}
        self.checkout(files)
        self.passes(earlier, **variables)
        self.write(listed)
        self.passes("cargo test")
        self.checkout(files | listed, "second")
        self.assert_fails_as_bare("cargo test")

    def check_strict_compiler(self, options="", **variables):
        rustc = shutil.which("rustc")
        strict = {"bin/rustc": sh(f'exec {rustc} "$@" -Dwarnings'), "wrap": sh('"$@" -Dwarnings')}
        write(self.base, strict)
        files, command = crate({"src/lib.rs": "fn unused() {}\n"}), f"cargo check {options}"
        self.checkout(files)
        self.passes("cargo check")
        self.passes(command, **variables)
        self.checkout(files, "second")
        self.assert_fails_as_bare(command, **variables)

    @needs("cargo")
    def test_a_variable_names_another_compiler(self):
        self.check_strict_compiler(RUSTC=f"{self.base}/bin/rustc")

    @needs("cargo")
    def test_a_variable_names_a_wrapper(self):
        self.check_strict_compiler(CARGO_BUILD_RUSTC_WRAPPER=f"{self.base}/wrap")

    @needs("cargo")
    def test_an_option_names_a_wrapper(self):
        self.check_strict_compiler(f"""--config 'build.rustc-wrapper="{self.base}/wrap"'""")

    @needs("cargo")
    def test_the_path_leads_to_another_compiler(self):
        self.check_strict_compiler(PATH=f"{self.base}/bin:{self.env['PATH']}")

    @needs("cargo", "rustup")
    def test_rustup_chooses_another_toolchain_of_the_same_version(self):
        files = crate({"src/lib.rs": "fn unused() {}\n"})
        self.checkout(files)
        rustc, strict = self.prepare("rustup which rustc").strip(), self.base / "strict"
        write(strict, {"bin/rustc": sh(f'exec {rustc} "$@" -Dwarnings'), "lib/empty": ""})
        (strict / "bin/cargo").symlink_to(Path(rustc).with_name("cargo"))
        command = f"cargo +{strict} check"
        self.passes("cargo check")
        self.passes(command)
        self.checkout(files, "second")
        self.assert_fails_as_bare(command)

    @needs("cargo", "cargo-clippy")
    def test_clippy_has_skipped_a_member(self):
        files = crate({
            "src/lib.rs": "",
            "b/Cargo.toml": '[package]\nname = "b"\nedition = "2021"\n',
            "b/src/lib.rs": "pub fn f() -> u8 { return 1; }\n",
        }, '[dependencies]\nb = { path = "b" }\n')
        line = "cargo clippy {} --no-deps -- -Dwarnings"
        self.check_clone(files, line.format("-p app"), line.format("--workspace"))

    @needs("cargo")
    def test_a_file_of_settings_has_the_name_of_rustups(self):
        command = "cargo test --config settings.toml"
        self.checkout(crate(FILES) | {"settings.toml": '[env]\nMODE = "1"\n'})
        self.passes(command)
        changed = {"settings.toml": '[env]\nMODE = "2"\n'}
        self.write(changed)
        self.passes(command)
        self.checkout(crate(FILES) | changed, "second")
        self.assert_fails_as_bare(command)

    @needs("cargo")
    def test_files_of_settings_change_their_order(self):
        files = crate(FILES) | {f"{mode}.toml": f'[env]\nMODE = "{mode}"\n' for mode in "12"}
        line = "cargo test --config {}.toml --config={}.toml"
        self.check_clone(files, line.format(2, 1), line.format(1, 2))

    @needs("cargo")
    def test_a_relative_name_leads_to_another_file_of_settings(self):
        files = crate(FILES) | {"ci.toml": 'env.MODE = "1"\n', "src/ci.toml": 'env.MODE = "2"\n'}
        command = "cargo test --config ci.toml"
        self.check_clone(files, command, f"env -C src {command}")

    @needs("cargo")
    def test_an_alias_in_a_variable_has_set_a_variable(self):
        self.env["CARGO_ALIAS_CI"] = "test --config env.MODE='1'"
        self.check_clone(crate(FILES), "cargo ci", "cargo test")

    @needs("cargo", "cc", "x86-64")
    def test_the_linker_has_found_a_library_through_a_variable(self):
        flags = f'["-Clinker-features=-lld", "-L{self.base}/a"]'
        files = crate({
            ".cargo/config.toml": f"build.rustflags = {flags}\n",
            "src/lib.rs": "",
            "examples/e.rs": '#[link(name = "a")] extern "C" { fn a(); }\n'
            "fn main() { unsafe { a() } }\n",
        })
        self.checkout(files)
        write(self.base, {"a/a.c": "void b(); void a() { b(); }\n", "b/b.c": "void b() {}\n"})
        self.prepare("cd ../b && cc -shared b.c -o libb.so")
        self.prepare("cd ../a && cc -shared a.c -o liba.so -L../b -lb")
        self.passes("cargo test -q", LD_LIBRARY_PATH=f"{self.base}/b")
        self.passes("cargo test -q")
        self.checkout(files, "second")
        self.assert_fails_as_bare("cargo test -q")

    @needs("cargo")
    def test_an_ordinary_part_does_not_read_every_variable(self):
        self.checkout(crate({"src/lib.rs": "#[test] fn t() {}\n"}))
        self.passes("cargo test --release")
        self.assertRegex(self.passes("cargo test --release", MODE="2").stderr, r"(?m), cached$")

    @needs("cargo", "cc")
    def test_an_installed_linker_of_a_replayed_part_reads_a_variable(self):
        write(self.base, {"bin/own-cc": sh('exec cc "$@" $EXTRA')})
        self.env["PATH"] = f"{self.base}/bin:{self.env['PATH']}"
        setting = "[target.'cfg(all())']\nlinker = 'own-cc'\n"
        files = crate({"src/lib.rs": "#[test] fn t() {}\n", ".cargo/config.toml": setting})
        self.checkout(files)
        for _ in range(2):
            self.prepare("rm -rf target")
            done = self.passes("cargo test --release --no-run")
        self.assertEqual(done.cached_parts, 1, done)
        self.passes("cargo test --release", EXTRA="-lmissing")
        self.checkout(files, "second")
        self.assert_fails_as_bare("cargo test --release", EXTRA="-lmissing")

    @needs("cargo", "cc")
    def test_a_linker_outside_the_project_reads_a_variable(self):
        write(self.base, {"own-cc": sh('[ "$MODE" = 1 ] && exec cc "$@"')})
        setting = f"[target.'cfg(all())']\nlinker = \"{self.base}/own-cc\"\n"
        files = crate({"src/lib.rs": "#[test] fn t() {}\n", ".cargo/config.toml": setting})
        self.checkout(files)
        self.passes("cargo test", MODE="1")
        self.passes("cargo test", MODE="2")
        self.checkout(files, "second")
        self.assert_fails_as_bare("cargo test", MODE="2")

    @needs("cargo")
    def test_a_vendored_file_no_longer_has_its_checksum(self):
        package = {"Cargo.toml": '[package]\nname = "b"\nversion = "1.0.0"\nedition = "2021"\n'}
        package |= {"src/lib.rs": "", "NOTES": "as published"}
        sums = {name: hashlib.sha256(text.encode()).hexdigest() for name, text in package.items()}
        package[".cargo-checksum.json"] = json.dumps({"files": sums, "package": None})
        files = crate({f"vendor/b/{name}": text for name, text in package.items()} | {
            "src/lib.rs": "",
            ".cargo/config.toml":
                '[source]\ncrates-io.replace-with = "own"\nown.directory = "vendor"\n',
        }, '[dependencies]\nb = "1"\n')
        self.checkout(files)
        self.passes("cargo check")
        self.write({"src/lib.rs": "\n"})
        self.passes("cargo check")
        self.checkout(files | {"src/lib.rs": "\n", "vendor/b/NOTES": "edited"}, "second")
        self.assert_fails_as_bare("cargo check")

    @needs("cargo")
    def test_a_script_beside_the_project_reads_an_ambient_variable(self):
        script = SCRIPT.replace("std::env::var(name)", 'std::env::var("BUILD_ID")')
        library = 'pub const SEEN: &str = env!("SEEN");\n'
        write(self.base, {f"b/{name}": text for name, text in {
            "Cargo.toml": '[package]\nname = "b"\n', "build.rs": script, "src/lib.rs": library,
        }.items()})
        test = '#[test] fn t() { assert_eq!(b::SEEN, "1") }\n'
        files = crate({"src/lib.rs": test}, '[dependencies]\nb = { path = "../b" }\n')
        self.checkout(files)
        self.passes("cargo test -q", BUILD_ID="1")
        self.passes("cargo test -q", BUILD_ID="2")
        self.checkout(files, "second")
        self.assert_fails_as_bare("cargo test -q", BUILD_ID="2")
