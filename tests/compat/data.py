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

from harness import HERE, Mesh, ask_cache, binary_under_test, enter_namespaces, outcome, wait_for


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


class C804c23(EveryRelease, unittest.TestCase):
    release = "c804c23"

    # Not for da30a29: `run` asks other questions than its `eval` did.
    def test_wasm_and_gpu_questions_are_answered_without_running(self):
        with self.up():
            for question in self.expected["questions"]:
                with self.subTest(run=question["run"]):
                    stdin = (self.mesh.project / question["stdin"]).read_bytes()
                    done = self.mesh.run("run", "--cached-only", *question["run"], stdin=stdin)
                    self.assertEqual(outcome(done), question["outcome"])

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


if __name__ == "__main__":
    enter_namespaces()
    unittest.main()
