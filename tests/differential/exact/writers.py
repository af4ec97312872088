"""Other processes change or hold files while a command runs or is replayed."""

import signal
import sys

from .support import SHELL_DELAY, Case, crate, needs, sh

PRINTS_WORD = '#include <stdio.h>\nint main(void) { printf("%s", WORD); }\n'
COMPILE_BETWEEN_PAUSES = {
    "app.c": '#define WORD "original"\n' + PRINTS_WORD,
    # make looks at the source before the first pause.
    "Makefile": "all: app.c\n\t./pause before\n\tcc app.c -o app\n\t./pause after\n",
}
# No process ends between the write and the pause.
ONE_PROCESS = """import os, time
with open("result", "w") as file:
    file.write("ours")
print("paused written", flush=True)
while not os.path.exists("gates/written"):
    time.sleep(0.02)
"""
# Runs a command. The kernel sends it the named signal as soon as a file is created in `out`.
SIGNALS_AT_FIRST_FILE = """import fcntl, os, signal, sys
opened = os.open("out", os.O_RDONLY)
watched = os.dup2(opened, 100)
os.close(opened)
fcntl.fcntl(watched, fcntl.F_SETSIG, signal.Signals[sys.argv[1]])
fcntl.fcntl(watched, fcntl.F_NOTIFY, fcntl.DN_CREATE)
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
os.execv(sys.argv[2], sys.argv[2:])
"""
# Runs its arguments, and adds a line to `out/note` while they are stopped.
EDITS_AT_STOP = """import os, signal, subprocess, sys
child = subprocess.Popen(sys.argv[1:])
assert os.WIFSTOPPED(os.waitpid(child.pid, os.WUNTRACED)[1])
with open("out/note", "a") as file:
    file.write("edit\\n")
child.send_signal(signal.SIGCONT)
sys.exit(child.wait())
"""
WITHOUT_OVERRIDE = "setpriv --bounding-set=-dac_override --inh-caps=-dac_override"
RUST_PAUSE = 'std::process::Command::new("./pause").arg("testing").status().unwrap();'


class Writers(Case):
    @needs("make", "cc")
    def test_an_undisturbed_run_with_pauses_is_replayed(self):
        # If pauses prevented caching, the tests that use them would prove nothing.
        self.checkout(COMPILE_BETWEEN_PAUSES)
        self.passes("make")
        self.checkout(COMPILE_BETWEEN_PAUSES, "second")
        done = self.passes("make")
        self.assertTrue(done.is_replayed, done)

    @needs("make", "cc")
    def test_a_source_is_changed_and_changed_back(self):
        files = COMPILE_BETWEEN_PAUSES
        self.checkout(files)
        self.passes("make", meanwhile={
            "before": lambda: self.write({"app.c": files["app.c"].replace("original", "draft")}),
            "after": lambda: self.write({"app.c": files["app.c"]}),
        })
        self.assertEqual(self.prepare("./app"), "draft")
        self.checkout(files, "second")
        done = self.passes("make")
        self.assertEqual(self.prepare("./app"), "original", done)

    @needs("make", "cc")
    def test_another_build_overwrites_an_object(self):
        recipe = ["cc -c -DWORD='\"ours\"' app.c", "./pause compiled", "cc app.o -o app"]
        files = {"app.c": PRINTS_WORD, "Makefile": "\n\t".join(["app: app.c", *recipe]) + "\n"}
        self.checkout(files)
        self.passes("make", meanwhile={
            "compiled": lambda: self.prepare("cc -c -DWORD='\"theirs\"' app.c"),
        })
        self.assertEqual(self.prepare("./app"), "theirs")
        self.checkout(files, "second")
        done = self.passes("make")
        self.assertEqual(self.prepare("./app"), "ours", done)

    def test_another_checkout_overwrites_a_file_in_the_users_cache(self):
        self.env["HOME"] = str(self.base / "home")
        stage = self.base / "home/.cache/stage"
        stage.parent.mkdir(parents=True)
        lines = ["echo ours > ~/.cache/stage", "./pause staged", "cat ~/.cache/stage"]
        self.checkout({"job": sh(*lines, "rm ~/.cache/stage")})
        self.passes("./job", meanwhile={"staged": lambda: stage.write_text("theirs\n")})
        self.assertNotIn("theirs", self.passes("./job").stdout)

    def check_visitor(self, look):
        """`inbox/visitor` exists only while the command looks for the second time."""
        files = {"inbox/resident": "", "job": sh(look, "./pause before", look, "./pause after")}
        self.checkout(files)
        visitor = self.here / "inbox/visitor"
        first = self.passes("./job", meanwhile={"before": visitor.touch, "after": visitor.unlink})
        self.assertIn("visitor", first.stdout)
        done = self.passes("./job")
        self.assertEqual(done.stdout, self.bare("./job").stdout, done)

    def test_an_absent_file_comes_and_goes(self):
        self.check_visitor("if [ -e inbox/visitor ]; then echo visitor; else echo nobody; fi")

    def test_an_entry_of_a_listed_directory_comes_and_goes(self):
        self.check_visitor("ls inbox")

    def check_output_of_one_process(self, disturbance):
        command = f"{sys.executable} -I -S job.py"
        self.checkout({"job.py": ONE_PROCESS})
        self.passes(command, meanwhile={"written": lambda: self.prepare(disturbance)})
        self.checkout({"job.py": ONE_PROCESS}, "second")
        done = self.passes(command)
        self.assertEqual(self.shell("cat result").stdout, "ours", done)

    def test_an_output_is_overwritten_in_place(self):
        self.check_output_of_one_process("printf else 1<> result")

    def test_an_output_is_replaced_by_a_rename(self):
        self.check_output_of_one_process("printf else > ../other && mv ../other result")

    def test_an_output_is_deleted(self):
        self.check_output_of_one_process("rm result")

    def test_a_file_is_put_into_a_directory_that_the_command_created(self):
        files = {"job": sh("mkdir out", "echo text > out/ours", "./pause created")}
        self.checkout(files)
        self.passes("./job", meanwhile={"created": lambda: self.write({"out/theirs": "text"})})
        self.checkout(files, "second")
        done = self.passes("./job")
        self.assertEqual(self.prepare("ls out"), "ours\n", done)

    def check_disturbed_job(self, steps, disturbance, probe, setup="true"):
        """In a second checkout, `probe` finds what the bare job leaves, not the disturbance."""
        files = {"job": sh(steps, "./pause done")}
        self.checkout(files)
        self.prepare(setup)
        self.passes("./job", meanwhile={"done": lambda: self.prepare(disturbance)})
        disturbed = self.prepare(probe)
        self.checkout(files, "bare")
        self.prepare(f"{setup} && ./job")
        expected = self.prepare(probe)
        self.assertNotEqual(disturbed, expected)
        self.checkout(files, "second")
        self.prepare(setup)
        done = self.passes("./job")
        self.assertEqual(self.prepare(probe), expected, done)

    def test_a_file_is_put_into_a_directory_that_the_command_reads_and_removes(self):
        self.checkout({"job": sh("mkdir stage", "./pause made", "ls stage", "rm -r stage")})
        self.passes("./job", meanwhile={"made": lambda: self.write({"stage/foreign": ""})})
        self.assertNotIn("foreign", self.passes("./job").stdout)

    def test_a_file_is_put_into_a_directory_that_the_command_has_moved(self):
        self.checkout({"job": sh("mkdir stage", "mv stage out", "./pause moved")})
        self.passes("./job", meanwhile={"moved": lambda: self.write({"out/foreign": ""})})
        self.prepare("rm -r out")
        self.passes("./job")
        self.assertEqual(self.prepare("ls out"), "")

    def test_the_mode_of_an_output_is_changed(self):
        self.check_disturbed_job("echo ours > out", "chmod 700 out", "stat -c %a out")

    def test_the_directory_of_an_output_is_replaced(self):
        rebuild = "mv build build.old && mkdir build && echo theirs > build/out"
        self.check_disturbed_job("mkdir -p build; echo ours > build/out", rebuild, "cat build/out",
                                 setup="mkdir build")

    def test_a_symbolic_link_that_the_command_made_gets_another_target(self):
        self.check_disturbed_job("ln -s job link", "ln -sfn pause link", "readlink link")

    def test_a_symbolic_link_takes_the_place_of_a_removed_file(self):
        self.check_disturbed_job("rm -f old", "ln -s job old", "ls", setup="echo > old")

    def test_an_output_is_overwritten_after_a_nested_run_found_it_in_place(self):
        self.checkout({
            ".gitignore": "/out\n",
            "step": sh(SHELL_DELAY, "echo ours > out"),
            "job": sh("cat title", "$RUN ./step", "./pause generated", "cat out"),
        })
        self.passes("./job")
        self.prepare("rm gates/*")
        self.retitle()
        done = self.passes("./job", meanwhile={"generated": lambda: self.write({"out": "theirs"})})
        self.assertEqual(done.cached_parts, 1, done)
        self.prepare("./step")
        done = self.passes("./job")
        self.assertEqual(self.read("out"), "ours\n", done)

    def check_second_cargo(self, files, disturbance):
        """The tests fail, unless another cargo replaces a program that the first found fresh."""
        self.checkout(files)
        self.passes("cargo test -q --no-run")
        self.passes("cargo test -q", meanwhile={"testing": lambda: self.prepare(disturbance)})
        self.checkout(files, "second")
        self.assert_fails_as_bare("cargo test -q")

    @needs("cargo")
    def test_another_cargo_replaces_the_program_under_test(self):
        self.check_second_cargo(crate({
            "src/main.rs": 'fn main() { print!("{}", cfg!(feature = "extra")) }\n',
            "tests/probe.rs": f"""#[test] fn probe() {{
let run = || std::process::Command::new(env!("CARGO_BIN_EXE_app")).output().unwrap().stdout;
run(); {RUST_PAUSE} assert_eq!(run(), b"true") }}\n""",
        }, '[[bin]]\nname = "app"\ntest = false\n[features]\nextra = []\n'),
            "cargo build --features extra")

    @needs("cargo")
    def test_another_cargo_builds_a_later_test_from_a_draft(self):
        self.check_second_cargo(crate({
            "src/lib.rs": f"#[test] fn early() {{ {RUST_PAUSE} }}\n",
            "tests/late.rs": "#[test] fn late() { assert_eq!(1, 2) }\n",
        }), "sed -i s/2/1/ tests/late.rs && cargo test --no-run && git checkout tests")

    @needs("root", "setpriv")
    def test_an_output_is_read_only_since_the_last_run(self):
        self.checkout({"job": sh("set -e", "echo text > out", "chmod 444 out")})
        self.passes("./job", under=WITHOUT_OVERRIDE)
        self.assert_fails_as_bare("./job", under=WITHOUT_OVERRIDE)

    @needs("root", "setpriv")
    def test_an_output_is_writable_but_its_directory_is_not(self):
        self.checkout({"job": sh("echo new > closed/out"), "closed/out": "old\n"})
        self.prepare("chmod 555 closed")
        for _ in range(2):
            done = self.passes("./job", under=WITHOUT_OVERRIDE)
            self.assertEqual(self.read("closed/out"), "new\n", done)
            self.write({"closed/out": "old\n"})

    @needs("root", "unshare", "mount")
    def test_an_output_is_a_mount_point(self):
        self.checkout({
            "job": sh("echo new > out"),
            "out": "old\n",
            "volume": "old\n",
            "mounted": sh('mount --bind volume out && exec "$@"'),
        })
        self.assertIn(", cached", self.passes("./job").stderr)
        self.write({"out": "old\n"})
        done = self.passes("./job", under="unshare --mount ./mounted")
        self.assertEqual(self.read("volume"), "new\n", done)
        self.assertIn("not replayed: out is read-only, mounted or foreign", done.stderr)

    def test_a_signal_during_a_replay_leaves_no_temporary_files(self):
        self.checkout({
            "job": sh("echo text > out/one", "echo text > out/two"),
            "signals.py": SIGNALS_AT_FIRST_FILE,
        })
        self.prepare("mkdir out")
        # Python would otherwise set LC_CTYPE, and so change the key.
        self.env["LC_ALL"] = "C"
        self.passes("./job")
        self.prepare("rm out/*")
        done = self.observed("./job", under=f"{sys.executable} -I -S signals.py SIGTERM")
        self.assertEqual(done.status, -signal.SIGTERM, done)
        self.assertEqual(self.prepare("ls -A out"), "one\ntwo\n", done)

    def test_a_file_is_saved_while_a_replay_writes_its_replacement(self):
        original = {"out/note": "text\n"}
        self.checkout(original | {
            # The job creates no file, so only a replay can be stopped.
            "job": sh("text=$(tr a-z A-Z < out/note)", 'echo "$text" > out/note'),
            "signals.py": SIGNALS_AT_FIRST_FILE,
            "edits.py": EDITS_AT_STOP,
        })
        # Python would otherwise set LC_CTYPE, and so change the key.
        self.env["LC_ALL"] = "C"
        self.passes("./job")
        self.write(original)
        python = f"{sys.executable} -I -S"
        done = self.passes("./job", under=f"{python} edits.py {python} signals.py SIGSTOP")
        self.assertEqual(self.read("out/note"), "TEXT\nEDIT\n", done)

    def test_a_restored_directory_inherits_the_set_group_id_bit(self):
        self.checkout({"job": sh("mkdir -p out/inner", "echo text > out/inner/file")})
        self.prepare("chmod g+s .")
        self.passes("./job")
        modes = "stat -c %a out out/inner && rm -r out"
        expected = self.prepare(modes)
        done = self.passes("./job")
        self.assertTrue(done.is_replayed, done)
        self.assertEqual(self.prepare(modes), expected, done)

    @needs("make")
    def test_the_copy_of_a_symbolic_link_leaves_its_target_outdated(self):
        self.checkout({
            ".gitignore": "/app\n/copy\n",
            "source": "new\n",
            "app": "old\n",
            "Makefile": "app: source\n\tcp source app\n",
        })
        self.prepare("""touch -d '2 days ago' app && touch -d '1 day ago' source &&
mkdir package && ln -s ../app package/link""")
        for _ in range(2):
            done = self.passes("cp -a package copy")
            self.prepare("rm -r copy")
        self.prepare("make")
        self.assertEqual(self.read("app"), "new\n", done)

    def test_a_whole_command_writes_a_file_that_is_open(self):
        self.checkout({"job": sh("echo new > state")})
        self.write({"state": "old\n"})
        self.passes("./job")
        self.write({"state": "old\n"})
        with open(self.here / "state") as held:
            done = self.passes("./job")
            self.assertEqual(held.read(), "new\n", done)
        self.assertIn("not replayed: another process has state open", done.stderr)

    @needs("make", "cc", "x86-64")
    def test_a_compiler_writes_an_object_that_is_open(self):
        self.checkout({"a.c": "int a;\n", "Makefile": "all:\n\tcc -c a.c\n\tcat title\n"})
        self.passes("make")
        self.retitle()
        with open(self.here / "a.o"):
            done = self.passes("make")
        self.assertIn("part not replayed: `cc -c a.c`: another process has a.o open", done.stderr)

    @needs("cc")
    def test_a_new_file_does_not_get_the_mode_of_one_that_a_compiler_overwrote(self):
        self.checkout({"a.c": "int a;\n", "job": sh("cat title", "cc -MMD -c a.c")})
        mode = self.prepare("./job > /dev/null; stat -c %a a.d; chmod 600 a.d")
        self.passes("./job")
        self.prepare("rm a.d a.o")
        self.retitle()
        self.passes("./job")
        self.assertEqual(self.prepare("stat -c %a a.d"), mode)

    def test_several_replays_restore_the_same_files_at_once(self):
        self.checkout({"job": sh("mkdir -p a/b", "seq 50000 > a/b/out", "ln -sf b/out a/link")})
        self.passes("./job")
        expected = self.read("a/link")
        for _ in range(5):
            self.prepare("rm -r a")
            self.prepare('seq 4 | xargs -P4 -I{} "$EVALMESH" run ./job')
            self.assertEqual(self.read("a/link"), expected)
            self.assertEqual(self.prepare("find a | sort"), "a\na/b\na/b/out\na/link\n")

    def check_shared_log(self, runner):
        """The script has the log open while `step` appends to it by name."""
        self.checkout({
            "step": sh(SHELL_DELAY, "echo step >> log"),
            "CTestTestfile.cmake": "add_test(step ./step)\n",
            "job": sh(": > log", "exec >> log", "echo start", f"{runner} > /dev/null", "cat title"),
        })
        self.passes("./job")
        self.prepare("rm log")
        self.retitle()
        done = self.passes("./job")
        self.assertEqual(self.read("log"), "start\nstep\n" + self.read("title"), done)

    @needs("ctest")
    def test_a_test_appends_to_a_log_that_is_open(self):
        self.check_shared_log("ctest")

    def test_a_nested_run_appends_to_a_log_that_is_open(self):
        self.check_shared_log("$RUN ./step")

    @needs("cargo", "x86-64")
    def test_a_macro_makes_a_file_that_the_user_then_edits(self):
        self.checkout(crate({
            "m/Cargo.toml": '[package]\nname = "m"\nedition = "2021"\n[lib]\nproc-macro = true\n',
            "m/src/lib.rs": """use proc_macro::TokenStream;
#[proc_macro] pub fn conf(_: TokenStream) -> TokenStream {
if !std::path::Path::new("conf").exists() { std::fs::write("conf", "1").unwrap() }
std::fs::read_to_string("conf").unwrap().parse().unwrap() }\n""",
            "src/main.rs": 'fn main() { print!("{}", m::conf!()) }\n',
        }, '[dependencies]\nm = { path = "m" }\n'))
        self.passes("cargo build --release")
        self.prepare("printf 2 > conf; rm -r target")
        self.passes("cargo build --release")
        self.assertEqual([self.read("conf"), self.prepare("target/release/app")], ["2", "2"])

    def test_a_directory_is_swapped_and_swapped_back(self):
        # One process reads twice, and starts no program in between.
        read = "read line < a/dir/file; echo $line >&2"
        pause = 'pause() { echo "paused $1"; until [ -e "gates/$1" ]; do :; done; }'
        job = sh(pause, read, "pause one", read, "pause two")
        self.checkout({"job": job, "a/dir/file": "1\n", "b/dir/file": "2\n"})
        swap = dict.fromkeys(["one", "two"], lambda: self.prepare("mv a c; mv b a; mv c b"))
        self.assertIn("1\n2\n", self.passes("./job", meanwhile=swap).stderr)
        self.assertIn("1\n1\n", self.passes("./job").stderr)

    def test_another_writer_keeps_a_temporary_file_open(self):
        self.checkout({"job": sh("echo bad > ../tmp/a", "./pause written", "grep good ../tmp/a")})
        temporary = self.base / "tmp"
        temporary.mkdir()

        def overwrite():
            self.enterContext((temporary / "a").open("wb", buffering=0)).write(b"good")

        self.passes("./job", meanwhile={"written": overwrite}, TMPDIR=str(temporary))
        self.assert_fails_as_bare("./job", TMPDIR=str(temporary))

    def test_an_earlier_call_of_the_command_excuses_no_other_writer(self):
        for name, job, other in [
            ("moved", 't=$(mktemp -p /dev/shm); mv "$t" out', "echo other > out"),
            ("missing", "truncate -cs0 out; echo > out", "echo other > out"),
            ("mode", "echo > out; chmod +x out", "chmod 700 out"),
        ]:
            with self.subTest(name):
                self.checkout({"job": sh(job, "./pause written")}, name)
                meanwhile = {"written": lambda line=other: self.prepare(line)}
                self.assertIn("not cached", self.passes("./job", meanwhile=meanwhile).stderr)
