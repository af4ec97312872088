"""After a symlink, a shell's `cd ..` goes back the way it came."""

from .support import Case, sh

SHOW = sh("cd .. && cat config")


class Ways(Case):
    def link_scripts(self, files):
        self.checkout(files | {"scripts/show": SHOW, "dev/config": "1\n", "prod/config": "2\n"})
        self.prepare("ln -s ../scripts dev; ln -s ../scripts prod")

    def show_in(self, directory):
        return self.prepare(f'cd {directory} && exec "$EVALMESH" run ./show')

    def test_a_link_has_the_name_of_its_target(self):
        self.link_scripts({})
        self.assertEqual([self.show_in(f"{it}/scripts") for it in ["dev", "prod"]], ["1\n", "2\n"])

    def test_a_nested_run_has_come_through_a_link(self):
        self.link_scripts({"job": sh("for it in dev prod; do (cd $it/scripts; $RUN ./show); done")})
        self.assertEqual(self.passes("./job").stdout, "1\n2\n")

    def test_links_lead_to_the_checkout(self):
        self.checkout({"show": SHOW})
        self.prepare("cd ..; echo 0 > config; mkdir 1 2")
        self.prepare("cd ..; for it in 1 2; do ln -s ../first $it; echo $it > $it/config; done")
        shown = [self.show_in(it) for it in [".", "../1/first", "../2/first"]]
        self.assertEqual(shown, ["0\n", "1\n", "2\n"])

    def test_an_output_has_the_path_by_which_the_shell_has_come(self):
        self.checkout({"sub/show": sh('cd .. && echo "$(pwd)/include"')})
        self.prepare("ln -s first ../link; ln -s first ../other")
        for name in ["first", "link", "other", "first"]:
            self.assertEqual(self.show_in(f"../{name}/sub"), f"{self.base}/{name}/include\n")

    def test_a_command_that_stays_inside_hits_through_a_link(self):
        self.checkout({"job": sh("cd gates && cd .. && cat title")})
        self.prepare("mkdir ../links; ln -s ../first ../links")
        self.passes("./job")
        self.assertTrue(self.passes("./job", PWD=f"{self.base}/links/first").is_replayed)
