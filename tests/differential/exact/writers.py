"""Other processes change or hold files while a command runs or is replayed."""

import sys

from .support import SHELL_DELAY, Case, needs, sh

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

    def test_a_whole_command_writes_a_file_that_is_open(self):
        self.checkout({"job": sh("echo new > state")})
        self.write({"state": "old\n"})
        self.passes("./job")
        self.write({"state": "old\n"})
        with open(self.here / "state") as held:
            done = self.passes("./job")
            self.assertEqual(held.read(), "new\n", done)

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
