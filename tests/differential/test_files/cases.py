"""Fixed cases. The counts of files are the oracle where a pass alone would prove nothing."""

import re
import tempfile

from exact.support import data_directory

from .runners import Node, Project, Vitest, counts

SLEEP = "await new Promise((done) => setTimeout(done, {}))"


def token(outcome, name):
    return re.search(rf"token {name} (\w+)", outcome.stdout)[1]


class AnyRunner:
    def test_only_the_file_that_an_edit_reaches_runs(self):
        self.project(self.pair())
        first = self.expect(2, 0)
        self.touch("a.js")
        explain = f'"$EVALMESH" run --explain {self.runner.command}'
        self.assertIn("test file test/a.test.js would run: a.js differs", self.prepare(explain))
        second = self.expect(1, 1)
        self.assertEqual(token(first, "b"), token(second, "b"))
        self.assertNotEqual(token(first, "a"), token(second, "a"))
        self.assertIn("test file test/a.test.js ran: a.js differs", self.prepare(explain))
        if self.runner is Vitest:
            # That run has updated vitest's cache of modules, which is among its own inputs.
            self.assertEqual(token(self.passes(self.runner.command), "a"), token(second, "a"))
        self.assertIn("green", self.prepare(f'"$EVALMESH" ran {self.runner.command}',
                                            RUN=f"{self.env['EVALMESH']} run"))
        self.assertTrue(self.passes(self.runner.command).is_replayed)

    def test_a_failed_file_runs_again_and_the_report_has_all(self):
        self.project(self.pair(**{"a.js": "export default 2\n"}))
        self.expect(2, 0, self.runner.junit, status=1)
        self.expect(1, 1, self.runner.junit, status=1)
        self.assertEqual(self.report(), {"a": False, "b": True})

    def test_a_file_hits_in_a_deeper_checkout_under_npm(self):
        script = f'{{ "type": "module", "scripts": {{ "test": "{self.runner.command}" }} }}'
        files = self.pair(**{"package.json": script})
        self.project(files)
        first = self.passes("npm test")
        self.project(files | {"a.js": "export default 0 + 1\n"}, "some/where/else")
        second = self.passes("npm test")
        self.assertEqual(counts(second), (1, 1), second)
        self.assertEqual(token(first, "b"), token(second, "b"))
        self.assertNotIn(str(self.base / "first"), second.stdout)

    def test_a_release_reaches_only_the_file_that_reads_the_version(self):
        def release(version):
            return {"package.json": f'{{ "type": "module", "version": "{version}" }}'}

        body = "assert.equal(JSON.parse(fs.readFileSync('package.json')).version, '1.0.0')"
        self.project(self.pair() | self.source("version", body) | release("1.0.0"))
        self.expect(3, 0)
        self.write(release("1.0.1"))
        self.expect(1, 2, status=1)

    def test_fresh_and_forget_reach_the_files(self):
        self.project(self.pair())
        self.expect(2, 0)
        self.expect(2, 0, before="--fresh")
        # The whole command has no answer for these files.
        self.touch("a.js")
        self.passes(f"--forget {self.runner.command}")
        self.expect(2, 0)

    def test_all_run_again_if_a_file_changes_what_a_replayed_one_has_read(self):
        # The reader is still running when the writer is done.
        body = SLEEP.format(1500) + "\nassert.equal(fs.readFileSync('data', 'utf8'), 'old')"
        self.project(self.source("reader", body) | self.source("writer", "") | {"data": "old"})
        self.expect(2, 0)
        wait = "while (!fs.existsSync('../go')) " + SLEEP.format(20)
        self.write(self.source("writer", wait + "\nfs.writeFileSync('data', 'new')"))
        # The writer goes on once the reader's output has been replayed.
        line = f'"$EVALMESH" run -v {self.runner.command} | ' \
               "while read -r line; do [[ $line != *token\\ reader* ]] || touch ../go; done"
        done = self.shell(f"set -o pipefail; {line}", RUN=f"{self.env['EVALMESH']} run")
        self.assertEqual((done.status, counts(done)), (1, (2, 0)), done)
        self.assertIn("all test files run again, because one file changes data", done.stderr)


class WithNode(AnyRunner, Project):
    runner = Node

    def test_files_that_depend_on_each_other_all_run_until_they_no_longer_do(self):
        files = self.pair() | {"data": "same"}
        files |= self.source("c", "fs.readFileSync('data')")
        self.project(files | self.source("d", "fs.writeFileSync('data', 'same')"))
        one_by_one = "--test-concurrency=1"
        self.expect(4, 0, one_by_one)
        self.touch("a.js")
        done = self.expect(4, 0, one_by_one)
        self.assertIn("all test files run: one file changes data", done.stderr)
        self.write(self.source("d", ""))
        self.expect(4, 0, one_by_one)
        self.touch("a.js")
        self.expect(1, 3, one_by_one)

    def test_what_a_file_does_decides_whether_it_is_cached(self):
        serve = ("const server = net.createServer((it) => it.end()).listen({}, '127.0.0.1')\n"
                 "await once(server, 'listening')\n"
                 "await once(net.connect(server.address().port, '127.0.0.1').resume(), 'close')\n"
                 "server.close()")
        head = "import net from 'node:net'; import { once } from 'node:events'"
        self.project(self.pair(
            **self.source("own-port", serve.format(0), head),
            **self.source("fixed-port", serve.format(18_056), head),
            **self.source("scratch", "fs.rmdirSync(fs.mkdtempSync('/tmp/scratch-'))"),
            **self.source("writer", "fs.writeFileSync('out/x', ''); fs.rmSync('out/x')"),
            **{"out/keep": ""}))
        one_by_one = "--test-concurrency=1 test/"
        first = self.expect(6, 0, one_by_one)
        self.assertIn("part not cached: `writer.test.js`: it changes out/x", first.stderr)
        self.touch("a.js")
        second = self.expect(3, 3, one_by_one)
        for name in ["own-port", "scratch"]:
            self.assertEqual(token(first, name), token(second, name))

    def test_a_lowered_time_limit_is_obeyed(self):
        self.project(self.source("slow", SLEEP.format(2000)))
        self.expect(1, 0)
        self.assert_fails_as_bare("node --test --test-concurrency=2 --test-timeout=500")
        self.assertEqual(self.observed(f"timeout 1 {self.runner.command}").status, 124)

    def test_all_run_with_a_filter_or_coverage(self):
        self.project(self.pair())
        self.expect(2, 0)
        for option, why in [("--test-name-pattern=a", "a filter selects tests"),
                            ("--experimental-test-coverage", "coverage is collected")]:
            done = self.passes(f"{self.runner.command} {option}")
            self.assertIsNone(counts(done), done)
            self.assertIn(f"all test files run: {why}", done.stderr)

    def test_verify_finds_a_flaky_file(self):
        flaky = self.source("flaky", "assert(!fs.existsSync('gates/broken'))")
        self.project(self.pair(**flaky) | {"evalmesh.toml": 'ignore = ["gates/**"]\n'})
        self.expect(3, 0)
        self.write({"gates/broken": ""})
        self.touch("a.js")
        self.expect(3, 0, before="--verify 100", status=1)
        self.touch("a.js")
        self.expect(2, 1, status=1)

    def test_a_peer_gets_the_files_unless_they_are_local_or_not_accepted(self):
        self.project(self.pair())
        first, second = ({"EVALMESH_DATA": self.enterContext(data_directory())} for _ in "12")
        join = f'"$EVALMESH" join --data {second["EVALMESH_DATA"]}'
        self.prepare(f'"$EVALMESH" invite | {join}', **first)
        self.expect(2, 0, before="--local", **first)
        self.touch("a.js")
        self.expect(2, 0, **second)
        self.touch("a.js")
        self.expect(1, 1, **first)
        self.touch("a.js")
        self.expect(2, 0, before="--accept own", **first)

    def test_text_between_events_is_replayed(self):
        later = SLEEP.format(300) + "\nconsole.log('✓ later')\n" + SLEEP.format(300)
        self.project(self.pair(**self.source("chatty", later)))
        self.expect(3, 0)
        self.touch("a.js")
        self.assertIn("✓ later", self.expect(1, 2).stdout)

    def test_a_secret_in_the_name_of_a_test_is_not_recorded(self):
        self.project(self.source("wide", "await t.test('☃ ' + process.env.URL)")
                     | self.source("narrow", "await t.test(process.env.URL)"))
        line = f"""sh -c 'URL=$API_TOKEN exec env -u API_TOKEN {self.runner.command}'"""
        done = self.passes(line, API_TOKEN="mäde-up-1234")
        for name in ["wide", "narrow"]:
            self.assertIn(f"`{name}.test.js`: the value of API_TOKEN", done.stderr)

    def test_a_temporary_name_that_a_file_needs_is_an_input(self):
        self.env["TMPDIR"] = self.enterContext(tempfile.TemporaryDirectory())
        made = "fs.mkdirSync(process.env.TMPDIR + '/fixture')"
        self.project(self.source("b", made + "; fs.rmdirSync(process.env.TMPDIR + '/fixture')"))
        self.expect(1, 0, "--test-concurrency=1")
        self.write(self.source("a", made))
        self.expect(2, 0, "--test-concurrency=1", status=1)

    def test_two_replayed_files_with_one_temporary_path_run_again(self):
        self.env["TMPDIR"] = self.enterContext(tempfile.TemporaryDirectory())
        body = "const it = process.env.TMPDIR + '/lock'; fs.mkdirSync(it); fs.rmdirSync(it)"
        self.project(self.source("a", body) | self.source("b", body))
        self.expect(1, 0, "test/a.test.js")
        self.expect(1, 0, "test/b.test.js")
        done = self.observed(self.runner.command)
        self.assertIn("all test files run again", done.stderr)

    def test_a_change_after_the_end_of_a_runner_beside_it_is_told(self):
        # The reader's runner begins after the writer has, and the writer waits for its end.
        script = f"""{self.runner.command} test/writer.test.js &
        until [ -e gates/begun ]; do sleep 0.02; done
        {self.runner.command} test/reader.test.js; touch gates/ended; wait"""
        wait = "fs.writeFileSync('gates/begun', '')\n" \
               f"while (!fs.existsSync('gates/ended')) {SLEEP.format(20)}\n"
        self.project(self.source("reader", "fs.readFileSync('data')") | self.source("writer", wait)
                     | {"data": "old", "ci": script})
        self.passes("sh ci")
        self.prepare("rm gates/*")
        self.write(self.source("writer", wait + "fs.writeFileSync('data', 'new')"))
        self.assertIn("warning: another runner has changed data", self.passes("sh ci").stderr)

    def test_the_files_after_one_that_leaves_a_process_run(self):
        self.project(self.pair())
        self.expect(2, 0, "--test-concurrency=1")
        daemon = "spawn('sleep', ['3'], { stdio: 'ignore' }).unref()"
        self.write(self.source("a", daemon, "import { spawn } from 'node:child_process'"))
        self.expect(2, 0, "--test-concurrency=1")

    def test_a_file_has_sockets_as_under_its_runner_alone(self):
        self.project(self.source("a", "assert(fs.fstatSync(2).isSocket())"))
        self.expect(1, 0)

    def test_a_secret_of_a_file_of_variables_is_not_recorded(self):
        body = "console.log(fs.readFileSync('.env', 'utf8').split('=')[1])"
        self.project(self.source("a", body) | {".env": "API_TOKEN=made-up-1234\n"})
        self.assertIn("the value of API_TOKEN", self.expect(1, 0, "--test-reporter=dot").stderr)

    def test_a_failure_is_not_run_again_on_what_it_has_written(self):
        self.project(self.source("reader", "fs.readdirSync('.')") | self.source("writer", ""))
        self.expect(2, 0)
        record = "if (!fs.existsSync('golden')) { fs.writeFileSync('golden', ''); assert.fail() }"
        self.write(self.source("writer", SLEEP.format(1000) + "\n" + record))
        self.assertEqual(self.observed(self.runner.command).status, 1)

    def test_a_file_that_runs_a_shell_script_is_cached(self):
        body = "execFileSync('sh', ['script'])"
        head = "import { execFileSync } from 'node:child_process'"
        self.project(self.pair(script="true\n") | self.source("shell", body, head))
        # The shell opens its script with the number of a descriptor that the command has.
        self.expect(3, 0, "3</dev/null")
        self.touch("a.js")
        self.expect(1, 2, "3</dev/null")

    def test_a_program_on_another_path_is_an_input(self):
        body = "assert.equal(execSync('answer').toString(), 'yes\\n')"
        self.project(self.source("a", body, "import { execSync } from 'node:child_process'") | {
            "yes/answer": "#!/bin/sh\necho yes\n",
            "no/answer": "#!/bin/sh\necho no\n",
            "ci": f'#!/bin/sh\nPATH="$(cat choice)$PATH" exec {self.runner.command}\n',
        })
        self.env["PATH"] = f"{self.here}/yes:{self.env['PATH']}"
        for choice in ["", f"{self.here}/test:"]:
            self.write({"choice": choice})
            self.passes("./ci")
        self.write({"choice": f"{self.here}/no:"})
        self.assert_fails_as_bare("./ci")

    def test_the_id_of_a_worker_counts_if_a_test_asks_for_it(self):
        self.project(self.source("b", "assert.equal(t.workerId, 1)"))
        self.expect(1, 0, "--test-concurrency=2")
        self.write(self.source("a", SLEEP.format(500)))
        self.expect(2, 0, "--test-concurrency=2", status=1)

    def test_an_ambient_variable_that_a_script_sets_counts(self):
        def script(editor):
            return {"ci": f"#!/bin/sh\nexport EDITOR={editor}\nexec {self.runner.command}\n"}

        test = self.source("a", "assert.equal(it, 'ed')", "import it from 'it'")
        self.project(script("ed") | test)
        self.write({"node_modules/it/index.js": "module.exports = process.env.EDITOR"})
        self.passes("./ci")
        self.write(script("nano"))
        self.assert_fails_as_bare("./ci")

    def test_the_files_of_a_nested_run_are_parts(self):
        self.project(self.pair(ci=f"#!/bin/sh\n$RUN {self.runner.command}\n"))
        self.passes("./ci")
        self.touch("a.js")
        self.assertEqual(counts(self.passes("./ci")), (1, 1))
        self.touch("a.js")
        self.passes(f"--forget {self.runner.command}")
        self.assertEqual(counts(self.passes("./ci")), (2, 0))


class WithVitest(AnyRunner, Project):
    runner = Vitest

    def test_a_file_runs_if_a_plugin_makes_another_module_for_it(self):
        config = """import fs from 'node:fs'
        export default { plugins: [{
          name: 'answer',
          resolveId: (id) => id === 'virtual:answer' ? '\\0answer' : null,
          load: (id) => id === '\\0answer' ? `export default ${fs.readFileSync('answer')}` : null,
        }], test: { fsModuleCache: false } }"""
        self.project(self.pair(**{"vitest.config.js": config, "answer": "1"}, **self.source(
            "virtual", "assert.equal(answer % 2, 1)", "import answer from 'virtual:answer'")))
        self.expect(3, 0)
        self.write({"answer": "2"})
        self.expect(1, 2, status=1)
        self.write({"answer": "3"})
        self.expect(1, 2)
        self.touch("a.js")
        self.expect(1, 2)

    def test_all_run_without_the_setting_or_without_isolation(self):
        self.project(self.pair())
        for option, why in [("--no-isolate", "isolation is off"),
                            ("--pool=threads", "the pool `threads`"),
                            ("-t a", "a filter selects tests")]:
            done = self.passes(f"{self.runner.command} {option}")
            self.assertIsNone(counts(done), done)
            self.assertIn(f"all test files run: {why}", done.stderr)
        self.write({"evalmesh.toml": "", "package.json": '{ "dependencies": { "vitest": "*" } }'})
        self.assertIn("needs `test_files = true`", self.passes(self.runner.command).stderr)
        self.prepare('"$EVALMESH" init')
        self.assertIn("\n# test_files = true\n", self.read("evalmesh.toml"))

    def test_the_id_of_a_worker_counts_if_a_file_names_it(self):
        # Without results of earlier runs, vitest begins with the largest file.
        self.project(self.source("id", "console.log('id', process.env.VITEST_WORKER_ID)"))
        self.expect(1, 0, "--no-cache")
        self.write(self.source("larger", "//" * 500))
        self.expect(2, 0, "--no-cache")

    def test_a_cache_that_a_worker_reads_counts_and_so_does_a_secret_in_pieces(self):
        self.project(self.source("bundle", "fs.readFileSync('node_modules/.vite/it')")
                     | self.source("pieces", "for (const it of process.env.API_TOKEN) {\n"
                                   f"process.stdout.write(it); {SLEEP.format(5)} }}"))
        self.write({"node_modules/.vite/it": ""})
        self.expect(1, 0, "test/bundle")
        self.prepare("rm node_modules/.vite/it")
        # The whole command trusts that cache, so it needs another reason to run.
        self.write({"test/new": ""})
        self.expect(1, 0, "test/bundle", status=1)
        done = self.expect(1, 0, "test/pieces", API_TOKEN="made-up-1234")
        self.assertIn("`pieces.test.js`: the value of API_TOKEN", done.stderr)

    def test_the_path_of_the_checkout_in_a_title_is_not_rewritten(self):
        title = str(self.base / "first/list")
        files = self.source("a", "", f"test({title!r}, () => {{}})")
        files["test/a.test.js"] = files["test/a.test.js"].replace("/first/", "/fir' + 'st/")
        self.project(files)
        self.expect(1, 0)
        self.project(files, "second")
        self.assertIn(title, self.expect(1, 0, "--reporter=verbose").stdout)

    def test_what_cannot_be_recorded_as_it_is_runs(self):
        module = "const it = fs.mkdtempSync('/tmp/module-'); fs.writeFileSync(it + '/m.ts', '')\n" \
                 "await import(/* @vite-ignore */ it + '/m'); fs.rmSync(it, { recursive: true })"
        self.project(self.source("module", module) | {
            "setup.js": "export default (it) => it.provide('env', process.env)\n",
            "host.config.js": "export default { test: { globalSetup: 'setup.js' } }\n",
        })
        self.assertIn("a module that it has written", self.expect(1, 0).stderr)
        done = self.passes(f"{self.runner.command} --config host.config.js")
        self.assertIn("cannot read the settings", done.stderr)

    def test_binary_output_is_replayed_as_it_was(self):
        self.project(self.pair() | self.source("bytes", "fs.writeSync(1, Buffer.of(0xff, 0x41))"))
        self.expect(3, 0)
        self.touch("a.js")
        found = self.shell(f'"$EVALMESH" run -v {self.runner.command} | od -An -v -w1000000 -tx1',
                           RUN=f"{self.env['EVALMESH']} run")
        self.assertEqual(counts(found), (1, 2), found)
        self.assertIn("ff 41", found.stdout)

    def test_luck_and_leftovers_are_not_cached(self):
        head = "import { describe } from 'vitest'; import { spawn } from 'node:child_process'"
        shuffled = "\ndescribe.shuffle('any', () => test('x', () => {}))"
        self.project({
            **self.source("retried", "", "let tries = 0\n"
                          "test('twice', { retry: 1 }, () => assert(++tries > 1))"),
            **self.source("shuffled", "", head + shuffled),
            **self.source("daemon", "spawn('sleep', ['2'], { stdio: 'ignore' }).unref()", head),
        })
        done = self.expect(3, 0)
        for why in ["when it was tried again", "tests are shuffled", "left processes running"]:
            self.assertIn(why, done.stderr)
