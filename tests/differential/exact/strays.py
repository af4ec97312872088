"""A job needs a file, a directory or a mode that only an earlier run has provided."""

import tempfile

from .other_jobs import OUT_DIR, WarmCase
from .support import crate, needs
from .warm import TEST, crate_with_script

COMPILER_OUT = 'std::env::args().skip_while(|it| it != "--out-dir").nth(1).unwrap()'
WRITES = '#[proc_macro] pub fn note(name: TokenStream) -> TokenStream {\n' \
    'fs::write(out().join(name.to_string()), "1").unwrap(); TokenStream::new() }'
WRITES_ASSET = 'std::fs::write(asset, "").unwrap();'
MAKES_EXECUTABLE = """std::fs::set_permissions(&tool,
std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();"""


def crate_with_macros(macros, files):
    """`value!()` gives the number that its body, the last line of `macros`, computes."""
    *others, body = macros
    source = f"""#![allow(unused)] use proc_macro::TokenStream; use std::fs;
fn out() -> std::path::PathBuf {{ {OUT_DIR}.into() }}
{"".join(others)}
#[proc_macro] pub fn value(_: TokenStream) -> TokenStream {{
{{ {body} }}.to_string().parse().unwrap() }}\n"""
    return crate({
        "mac/Cargo.toml": '[package]\nname = "mac"\nedition = "2021"\n[lib]\nproc-macro = true',
        "mac/src/lib.rs": source,
        "build.rs": 'fn main() { println!("cargo::rerun-if-changed=build.rs") }',
    } | files, '[dependencies]\nmac.path = "mac"\n')


def expects(value, before=""):
    return {"src/lib.rs": f"{before}\n#[test] fn probe() {{ assert_eq!(mac::value!(), {value}) }}"}


class Strays(WarmCase):
    def check_edit(self, files, edit):
        self.checkout(files)
        self.passes(f"{TEST} --lib probe")
        self.write(edit)
        self.assert_not_shared(files | edit)

    def check_stale_copy(self, path):
        body = f"""let copy = {path};
if !fs::exists(&copy).unwrap() {{ fs::copy("number", &copy).unwrap(); }}
fs::read_to_string(copy).unwrap()"""
        files = expects(1, 'const _: &str = include_str!("../number");') | {"number": "1"}
        self.check_edit(crate_with_macros([body], files), {"number": "2"})

    @needs("cargo")
    def test_a_macro_keeps_a_file_beside_the_outputs_of_its_compiler(self):
        self.check_stale_copy(f'{COMPILER_OUT} + "/../copy"')

    @needs("cargo")
    def test_a_macro_keeps_a_file_among_the_outputs_of_its_compiler(self):
        self.check_stale_copy(f'{COMPILER_OUT} + "/copy"')

    @needs("cargo")
    def test_a_macro_keeps_a_file_in_the_directory_of_the_script(self):
        self.check_stale_copy('out().join("copy-0123456789abcdef")')

    @needs("cargo")
    def test_a_macro_reads_its_file_and_writes_it_again(self):
        body = """let file = out().join("one"); let text = fs::read_to_string(&file).unwrap();
fs::write(file, &text).unwrap(); text"""
        self.check_edit(crate_with_macros([WRITES, body], expects(1, "mac::note!(one);")),
                        expects(1))

    @needs("cargo")
    def test_a_macro_only_lists_or_examines_a_file(self):
        for name, body in [("lists", "fs::read_dir(out()).unwrap().count()"),
                           ("examines", 'u8::from(out().join("one").exists())')]:
            with self.subTest(name):
                self.base /= name
                files = crate_with_macros([WRITES, body], expects(1, "mac::note!(one);"))
                self.check_edit(files, expects(1))
                self.base = self.base.parent

    @needs("cargo")
    def test_a_job_includes_what_a_macro_has_written_for_another_target(self):
        files = crate_with_macros([WRITES, "0"], {
            "src/main.rs": "mac::note!(one); fn main() {}",
            "src/lib.rs": """#[test] fn probe() {
assert_eq!(include!(concat!(env!("OUT_DIR"), "/one")), 1) }""",
        })
        self.checkout(files)
        self.passes("cargo build -q")
        self.assert_not_shared(files)

    @needs("cargo")
    def test_a_macro_needs_a_directory_that_holds_an_included_file(self):
        makes = 'fs::create_dir_all(out().join("dir")).unwrap();'
        body = makes + """fs::write(out().join("dir/one"), "1").unwrap();
r#"include!(concat!(env!("OUT_DIR"), "/dir/one"))"#"""
        self.check_edit(crate_with_macros([body], expects(1)),
                        crate_with_macros([body.replace(makes, "")], expects(1)))

    def check_damage(self, files, damage, repair="cargo clean", runs_twice=False):
        """Only the script can undo the damage, and cargo does not run it until the repair."""
        self.checkout(files)
        self.passes("cargo build -q")
        if runs_twice:
            self.write({"build.rs": files["build.rs"] + "\n"})
            self.passes("cargo build -q")
        self.prepare(damage)
        for _ in range(2):
            self.assertNotEqual(self.observed(f"{TEST} --lib").status, 0)
        self.prepare(repair)
        self.passes(f"{TEST} --lib")

    def check_damaged_asset(self, script, check, damage, **options):
        script = f'let asset = {OUT_DIR}.join("asset"); {script}'
        test = f"""#[test] fn probe() {{
let out = std::path::Path::new(env!("OUT_DIR")); {check} }}"""
        files = crate_with_script(script) | {"src/lib.rs": test}
        self.check_damage(files, f"find target -name asset -prune -exec {damage} {{}} +", **options)

    @needs("cargo")
    def test_a_file_of_a_kept_script_is_gone(self):
        self.check_damaged_asset(WRITES_ASSET, 'assert!(out.join("asset").exists())', "rm")

    @needs("cargo")
    def test_a_test_lists_the_directory_of_a_lost_file(self):
        check = "assert_eq!(out.read_dir().unwrap().count(), 1)"
        self.check_damaged_asset(WRITES_ASSET, check, "rm", repair="touch build.rs")

    @needs("cargo")
    def test_a_macro_lists_the_directory_of_a_lost_file(self):
        script = crate_with_script(f'let asset = {OUT_DIR}.join("asset"); {WRITES_ASSET}')
        files = crate_with_macros(["fs::read_dir(out()).unwrap().count()"], expects(1))
        files["build.rs"] = script["build.rs"]
        self.check_damage(files, "find target -name asset -delete")

    @needs("cargo")
    def test_a_file_of_a_kept_script_has_lost_its_mode(self):
        script = 'std::fs::copy("/bin/true", asset).unwrap();'
        check = 'std::process::Command::new(out.join("asset")).status().unwrap();'
        self.check_damaged_asset(script, check, "chmod -x", repair="touch build.rs")

    @needs("cargo")
    def test_a_directory_of_a_kept_script_is_gone(self):
        check = 'std::fs::write(out.join("asset/file"), "").unwrap();'
        script = "std::fs::create_dir_all(asset).unwrap();"
        self.check_damaged_asset(script, check, "rm -r", runs_twice=True)

    @needs("cargo")
    def test_a_symlink_of_a_kept_script_is_gone(self):
        script = 'let _ = (asset, std::os::unix::fs::symlink("../../src", "target/debug/asset"));'
        check = 'std::fs::read("target/debug/asset/lib.rs").unwrap();'
        self.check_damaged_asset(script, check, "rm")

    @needs("cargo")
    def test_another_build_overwrites_the_file_of_a_kept_script(self):
        script = 'std::fs::write("target/profile", std::env::var("PROFILE").unwrap()).unwrap();'
        test = """#[test] fn probe() {
assert_eq!(std::fs::read_to_string("target/profile").unwrap(), "release") }"""
        self.checkout(crate_with_script(script) | {"src/lib.rs": test})
        for command in ["cargo build -q", "cargo check -q --release", f"{TEST} --lib"]:
            self.passes(command)
        self.prepare("touch build.rs")
        self.assert_fails_as_bare(f"{TEST} --lib")

    @needs("cargo")
    def test_another_build_overwrites_the_file_of_a_kept_macro(self):
        macro = """#[proc_macro] pub fn note(text: TokenStream) -> TokenStream {
fs::write("target/profile", text.to_string()).unwrap(); TokenStream::new() }"""
        test = """#[test] fn probe() {
assert_eq!(std::fs::read_to_string("target/profile").unwrap(), "release") }"""
        library = """#[cfg(debug_assertions)] mac::note!{debug}
#[cfg(not(debug_assertions))] mac::note!{release}"""
        files = {"src/lib.rs": library, "tests/probe.rs": test}
        self.checkout(crate_with_macros([macro, "0"], files))
        for command in ["cargo build -q", "cargo check -q --release", f"{TEST} --test probe"]:
            self.passes(command)
        self.prepare("touch src/lib.rs")
        self.assert_fails_as_bare(f"{TEST} --test probe")

    @needs("cargo")
    def test_another_build_may_write_the_same_file_again(self):
        test = '#[test] fn probe() { std::fs::read("target/asset").unwrap(); }'
        script = 'std::fs::write("target/asset", "same").unwrap();'
        self.checkout(crate_with_script(script) | {"src/lib.rs": test})
        for command in ["cargo build -q", "cargo check -q --release", f"{TEST} --lib"]:
            self.passes(command)
        self.assertTrue(self.is_green(f"{TEST} --lib"))

    @needs("cargo")
    def test_a_test_removed_the_file_of_a_script_before_an_edit(self):
        removes = "std::fs::remove_file(file).unwrap();"
        test = f"""#[test] fn probe() {{ let file = concat!(env!("OUT_DIR"), "/db"); {removes}
assert!(!std::fs::exists(file).unwrap()) }}"""
        script = f'std::fs::write({OUT_DIR}.join("db"), "").unwrap();'
        self.check_edit(crate_with_script(script) | {"src/lib.rs": test},
                        {"src/lib.rs": test.replace(removes, "")})

    @needs("cargo")
    def test_a_test_needs_a_directory_that_it_made_before_an_edit(self):
        makes = "std::fs::create_dir_all(dir).unwrap();"
        test = f"""#[test] fn probe() {{ let dir = concat!(env!("OUT_DIR"), "/dir"); {makes}
std::fs::write(format!("{{dir}}/file"), "").unwrap() }}"""
        self.check_edit(crate_with_script("") | {"src/lib.rs": test},
                        {"src/lib.rs": test.replace(makes, "")})

    @needs("cargo")
    def test_what_a_kept_script_has_made_is_no_stray(self):
        script = f"""let dir = {OUT_DIR}.join("dir"); std::fs::create_dir_all(&dir).unwrap();
std::fs::write(dir.join("one"), "1").unwrap();
std::fs::create_dir_all(dir.join("empty")).unwrap();
std::os::unix::fs::symlink("one", dir.join("link")).unwrap();"""
        body = 'fs::read_dir(out().join("dir")).unwrap().count() - 2'
        includes = 'const _: u8 = include!(concat!(env!("OUT_DIR"), "/dir/one"));'
        files = crate_with_macros([body], expects(1, includes))
        self.checkout(files | {"build.rs": crate_with_script(script)["build.rs"]})
        self.passes(TEST)
        self.write(expects("2 - 1", includes))
        self.passes(TEST)
        self.assertTrue(self.is_green(TEST))

    @needs("cargo")
    def test_a_script_overwrites_a_file_that_it_made_executable_before_an_edit(self):
        writes = f'let tool = {OUT_DIR}.join("tool"); std::fs::write(&tool, "#!/bin/sh").unwrap();'
        test = {"src/lib.rs": """#[test] fn probe() {
std::process::Command::new(concat!(env!("OUT_DIR"), "/tool")).status().unwrap(); }"""}
        self.check_edit(crate_with_script(writes + MAKES_EXECUTABLE) | test,
                        crate_with_script(writes) | test)

    @needs("cargo")
    def test_a_script_may_copy_a_file_with_its_mode_again(self):
        script = f'std::fs::copy("pause", {OUT_DIR}.join("tool")).unwrap();'
        self.checkout(crate_with_script(script))
        self.passes(TEST)
        self.write(crate_with_script(f"{script} "))
        self.passes(TEST)
        self.assertTrue(self.is_green(TEST))

    @needs("make")
    def test_an_overwritten_file_keeps_its_mode(self):
        temporary = self.enterContext(tempfile.TemporaryDirectory())
        (self.base / "home/.cache/app").mkdir(parents=True)
        self.env["HOME"] = str(self.base / "home")
        for name, tool, then in [("temporary", f"{temporary}/tool", ""),
                                 ("home", "~/.cache/app/tool", ""),
                                 ("removed", "./tool", "&& rm tool"),
                                 ("changed", "./tool", "&& chmod 644 tool")]:
            with self.subTest(name):
                self.checkout({"Makefile": f"test:\n\techo true >{tool} && {tool} {then}\n"}, name)
                self.prepare(f"touch {tool}; chmod +x {tool}")
                self.passes("make test")
                self.prepare(f"rm -f {tool}")
                self.assert_fails_as_bare("make test")

    @needs("make")
    def test_a_temporary_file_must_be_writable(self):
        log = self.enterContext(tempfile.TemporaryDirectory()) + "/log"
        self.checkout({"Makefile": f"test:\n\techo 1 >{log}\n"})
        self.passes("make test")
        self.assertTrue(self.passes("make test").is_replayed)
        self.prepare(f"rm {log}; mkdir {log}")
        self.assert_fails_as_bare("make test")

    @needs("make")
    def test_a_umask_gives_its_mode_only_to_a_new_file(self):
        key = self.enterContext(tempfile.TemporaryDirectory()) + "/key"
        recipe = f"umask 077; echo 1 >{key}; test $$(stat -c %a {key}) = 600"
        self.checkout({"Makefile": f"test:\n\t{recipe}\n"})
        self.passes("make test")
        self.prepare(f"chmod 644 {key}")
        self.assert_fails_as_bare("make test")

    @needs("make")
    def test_a_file_that_was_overwritten_is_new_the_next_time(self):
        temporary = self.enterContext(tempfile.TemporaryDirectory())
        for name, key, then in [("temporary", f"{temporary}/key", ""),
                                ("removed", "key", "&& rm key")]:
            with self.subTest(name):
                recipe = f"umask 077; echo 1 >{key}; test $$(stat -c %a {key}) = 644 {then}"
                self.checkout({"Makefile": f"test:\n\t{recipe}\n"}, name)
                self.prepare(f"touch {key}; chmod 644 {key}")
                self.passes("make test")
                self.prepare(f"rm -f {key}")
                self.assert_fails_as_bare("make test")

    @needs("make")
    def test_a_write_needs_its_directory_in_the_cache_of_the_home(self):
        for name, makes in [("real", "mkdir ~/.cache"), ("linked", "ln -s disk ~/.cache")]:
            with self.subTest(name):
                self.env["HOME"] = str(self.base / f"home-{name}")
                self.checkout({"Makefile": "test:\n\techo 1 >~/.cache/app/log\n"}, name)
                self.prepare(f"mkdir -p ~/disk; {makes}; mkdir ~/.cache/app")
                self.passes("make test")
                self.prepare("rm -r ~/.cache/app")
                self.assert_fails_as_bare("make test")
