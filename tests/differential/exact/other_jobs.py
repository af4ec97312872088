"""A build script or test finds what another command has left among cargo's intermediate files."""

from .support import Case, crate, needs
from .warm import EXPECTS_GOOD, TEST, build_script

OUT_DIR = 'std::path::Path::new(&std::env::var("OUT_DIR").unwrap())'
FEATURE = "[features]\nextra = []\n"


class WarmCase(Case):
    def assert_not_shared(self, files):
        """The tests pass here, also without running the script. From nothing they fail."""
        self.passes(TEST)
        self.passes(f"{TEST} --lib")
        self.checkout(files, "second")
        self.prepare("cp ../first/Cargo.lock .")
        self.assert_fails_as_bare(f"{TEST} --lib")


class OtherJobs(WarmCase):
    def check_stale_copy(self, path):
        script = build_script(f"""{{ let copy = {path};
if !copy.exists() {{ std::fs::create_dir_all(copy.parent().unwrap()).unwrap();
std::fs::copy("mode", &copy).unwrap(); }}
std::fs::read_to_string(copy).unwrap() }}""")
        files = crate(EXPECTS_GOOD | {"build.rs": script, "mode": "good"})
        self.checkout(files)
        self.passes(TEST)
        edit = {"build.rs": f"{script}\n", "mode": "bad"}
        self.write(edit)
        self.assert_not_shared(files | edit)

    @needs("cargo")
    def test_a_script_keeps_a_file_beside_the_packages(self):
        self.check_stale_copy(f'{OUT_DIR}.join("../../../copy")')

    @needs("cargo")
    def test_a_script_keeps_a_file_beside_its_directory(self):
        self.check_stale_copy(f'{OUT_DIR}.join("../copy")')

    @needs("cargo")
    def test_a_script_keeps_a_file_in_a_directory_of_its_own(self):
        self.check_stale_copy('std::path::Path::new("target/debug/kept/copy")')

    @needs("cargo")
    def test_a_script_finds_the_output_of_a_dependency_with_other_features(self):
        script = build_script(f"""{OUT_DIR}.ancestors().nth(3).unwrap().join("dep").read_dir()
.unwrap().find_map(|it| std::fs::read_to_string(it.unwrap().path().join("out/mode")).ok())
.unwrap()""")
        files = crate(EXPECTS_GOOD | {
            "build.rs": script,
            "dep/Cargo.toml": f'[package]\nname = "dep"\nedition = "2021"\n{FEATURE}',
            "dep/src/lib.rs": "",
            "dep/build.rs": f"""fn main() {{ if cfg!(feature = "extra") {{
std::fs::write({OUT_DIR}.join("mode"), "good").unwrap() }} }}\n""",
        }, '[dependencies]\ndep.path = "dep"\n')
        self.checkout(files)
        # cargo may run the two scripts at the same time.
        self.passes("cargo build -q --package dep --features extra")
        self.passes("cargo build -q --features dep/extra")
        self.assert_not_shared(files)

    @needs("cargo")
    def test_a_test_finds_a_directory_of_another_job_of_its_package(self):
        self.checkout(crate({
            "build.rs": f"""fn main() {{ if cfg!(feature = "extra") {{
std::fs::create_dir({OUT_DIR}.join("assets")).unwrap() }} }}\n""",
            "src/lib.rs": """#[test] fn probe() {
let mut jobs = std::fs::read_dir(concat!(env!("OUT_DIR"), "/../..")).unwrap();
assert!(jobs.any(|it| it.unwrap().path().join("out/assets").is_dir())) }\n""",
        }, FEATURE))
        self.passes("cargo build -q --features extra")
        self.passes(TEST)
        self.passes(f"{TEST} --lib")
        self.prepare("rmdir target/debug/build/app/*/out/assets")
        self.assert_fails_as_bare(f"{TEST} --lib")

    @needs("cargo")
    def test_a_warm_run_is_shared_although_a_test_resolves_the_directory_of_its_job(self):
        files = crate({
            "build.rs": build_script('"good"'),
            "src/lib.rs": """#[test] fn probe() {
std::env::current_exe().unwrap().canonicalize().unwrap(); }\n""",
        })
        self.checkout(files)
        self.passes(TEST)
        self.passes(f"{TEST} --lib")
        self.prepare("rm -r target")
        self.assertTrue(self.passes(f"{TEST} --lib").is_replayed)
