#!/usr/bin/env python3
"""Checks that $EVALMESH, or target/debug/evalmesh, reads all in the data directories of releases.

make_data.py made them. main.rs reads what only the library can look up. The nodes get a network
namespace, because the directories name ports.
"""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

from harness import (
    HERE,
    Mesh,
    ask_cache,
    binary_under_test,
    enter_namespaces,
    outcome,
    request,
    wait_for,
)


def within(now, before):
    """`now` without the fields that were added since `before`."""
    if isinstance(now, dict) and isinstance(before, dict):
        return {name: within(now[name], before[name]) for name in before if name in now}
    if isinstance(now, list) and isinstance(before, list) and len(now) == len(before):
        return list(map(within, now, before))
    return now


def no_fuel(fields):
    """Only da30a29 measured fuel."""
    return {name: value for name, value in fields.items() if name != "fuel"}


class EveryRelease:
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        archive = HERE / f"data/{self.release}.tar.gz"
        subprocess.run(["tar", "--no-same-owner", "-xzf", archive, "-C", folder], check=True)
        self.mesh = Mesh(binary_under_test(), folder)
        self.expected = json.loads(Path(folder, "expected.json").read_text(), object_hook=no_fuel)

    def up(self, data="a", port=7001):
        return self.mesh.up(data, "--no-gpu", port=port)

    def assert_has(self, now, before):
        self.assertEqual(within(now, before), before)

    def test_the_ledger_is_whole_before_and_after_a_node_has_used_it(self):
        entries = self.expected["entries"]
        self.mesh.run("ledger", "verify")
        self.assert_has(self.mesh.export(), entries)
        with self.up():
            self.assertEqual(self.mesh.json("status")["node"], self.expected["node"])
        self.mesh.run("ledger", "verify")
        self.assert_has(self.mesh.export()[:len(entries)], entries)

    def test_every_answer_is_read_by_its_id_unless_it_was_withdrawn(self):
        records = {it["record"]["request"]: it["record"]
                   for it in self.expected["entries"] if "record" in it}
        with self.up():
            for question, before in self.expected["answers"].items():
                with self.subTest(id=question, kind=records[question]["kind"]):
                    self.assertEqual(outcome(self.mesh.attempt("get", question)), before)
                    if before[0] == 0:
                        self.assert_files(question, records[question]["files"])

    def assert_files(self, question, files):
        answer = json.loads(self.mesh.text("get", "--json", "--output-dir", question, question))
        self.assertEqual([(it["path"], it["digest"]) for it in answer["files"]],
                         [(it["path"], it["digest"]) for it in files])
        for file in files:
            written = self.mesh.project / question / file["path"]
            self.assertEqual(written.stat().st_size, file["bytes"])

    def test_pinned_answers_outlast_the_disk_budget(self):
        pins = self.expected["pins"]
        self.assertCountEqual(self.mesh.text("pins").split(), pins)
        self.mesh.run("ledger", "compact", "--disk-budget", "1KiB")
        for pin in pins:
            self.assertEqual(outcome(self.mesh.run("get", pin)), self.expected["answers"][pin])

    def test_the_slot_is_listed_and_runs(self):
        with self.up():
            self.assert_has(self.mesh.json("slot", "list"), self.expected["slots"])
            self.assertEqual(self.mesh.text("call", "rot", stdin=b"abc"), "nop")


class Da30a29(EveryRelease, unittest.TestCase):
    release = "da30a29"


class SinceC804c23(EveryRelease):
    # Not for da30a29: `run` asks other questions than its `eval` did.
    def test_wasm_and_gpu_questions_are_answered_without_running(self):
        with self.up():
            for question in self.expected["questions"]:
                with self.subTest(run=question["run"]):
                    stdin = (self.mesh.project / question["stdin"]).read_bytes()
                    done = self.mesh.run("run", "--cached-only", *question["run"], stdin=stdin)
                    self.assertEqual(outcome(done), question["outcome"])

    # Later versions need not replay it.
    def test_the_output_of_a_command_is_read_by_its_id(self):
        self.assertEqual(self.mesh.text("get", self.expected["command"]), "one line\n")

    def test_cache_tokens_read_the_values_of_their_scopes(self):
        with self.up():
            self.mesh.cache()  # waits until it answers
            for it in self.expected["cache"]:
                status, body = ask_cache(it["port"], it["token"], "GET", it["path"])
                self.assertEqual(status, 200)
                self.assertTrue(body == (self.mesh.project / it["value"]).read_bytes(), it["value"])

    def test_the_member_comes_back_and_the_expelled_one_does_not(self):
        fleet = self.expected["fleet"]

        def roles(*args):
            return {peer["node"]: peer["role"] for peer in self.mesh.rows("peers", *args)}

        with self.up(), self.up("c", 7003), self.up("b", 7002):
            wait_for("the member", lambda: roles().get(fleet["member"]) == "member")
            # A node that is being refused is listed for a moment, without a role.
            admitted = {node: role for node, role in roles("--all").items() if role != "none"}
            self.assertEqual(admitted, {fleet["member"]: "member"})


class C804c23(SinceC804c23, unittest.TestCase):
    release = "c804c23"


class Since490660e6(SinceC804c23):
    def test_the_configuration_and_the_counts_of_what_was_saved_are_read(self):
        def values(rows):
            return {row["key"]: row["value"] for row in rows}

        self.assert_has(values(self.mesh.rows("config")), values(self.expected["config"]))
        self.assert_has(self.mesh.json("saved"), self.expected["saved"])
        self.assert_has(self.mesh.json("cache", "--stats"), self.expected["cache_stats"])
        with self.up():
            self.assert_has(self.mesh.json("saved", "--fleet"), self.expected["saved_fleet"])

    def test_the_port_and_the_tokens_of_the_api_and_the_metrics_stay(self):
        api, scraper = self.expected["api"], self.expected["scraper"]
        with self.up():
            self.assert_has(self.mesh.json("api"), api)
            with request("GET", f"{api['url']}/metrics", token=scraper) as response:
                self.assertEqual(response.status, 200)

    def test_a_member_that_was_away_gets_the_signed_retraction(self):
        def status():
            return self.mesh.attempt("get", self.expected["retracted"], data="b").returncode

        with self.up("b", 7002):
            self.assertEqual(status(), 0)
            with self.up():
                wait_for("the retraction", lambda: status() == 13)

    def test_invitations_keep_their_terms_and_the_administrator_its_right(self):
        mesh = self.mesh
        with self.up(), self.up("b", 7002), self.up("d", 7004):
            self.assert_has(mesh.rows("invite", "list"), self.expected["invitations"])
            refused = mesh.attempt("join", data="d", stdin=self.expected["revoked"].encode())
            self.assertEqual(refused.returncode, 27)
            mesh.run("join", data="d", stdin=self.expected["invitation"].encode())
            # Only an administrator can expel a machine that another one has invited.
            expel = ["peers", "expel", mesh.json("status", data="d")["node"]]
            wait_for("the expulsion", lambda: mesh.attempt(*expel, data="b").returncode == 0)

    def test_tools_and_model_calls_hit_on_the_node_and_on_tapes(self):
        # Only the node's answers need this. Tapes replay without it.
        self.mesh.variables["EVALMESH_OLD_ANSWERS"] = "1"
        with self.up():
            for place, outputs in self.expected["programs"].items():
                for program, before in outputs.items():
                    with self.subTest(program=program, place=place):
                        self.assertEqual(self.mesh.program(program, place, "replay"), before)
            # A run that may record uses the old tape too, except for the entry that does not say
            # how its inner tool was defined.
            first, *rest = self.expected["programs"]["tape"]["tools.py"]
            self.assertEqual(self.mesh.program("tools.py", "tape", "normal"),
                             [first, "ran look", *rest])
            self.mesh.program("tools.mjs", "tape", "normal")
            for program in ["tools.py", "tools.mjs"]:
                self.assertEqual(self.mesh.program(program, "tape", "normal"),
                                 self.expected["programs"]["tape"][program])

            # The answers still know their inputs.
            (self.mesh.project / "input").write_text("another line\n")
            for program in ["tools.py", "tools.mjs"]:
                lines = self.mesh.program(program, "node", "normal")
                self.assertEqual([it for it in lines if it.startswith("ran ")],
                                 ["ran shout", "ran look"])

    def test_pytest_finds_its_tapes(self):
        self.mesh.pytest()


class Release490660e6(Since490660e6, unittest.TestCase):
    release = "490660e6"


if __name__ == "__main__":
    enter_namespaces()
    unittest.main()
