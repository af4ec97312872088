"""One call for a whole fleet, and what its nodes learn."""

import json
import sys
import time
from pathlib import Path

from harness import KEY, PATIENCE, Case, ask, finish, pausing

NODES, CALLERS = 8, 32
CLIENT = Path(__file__).parents[2] / "clients/python/src"
# Its arguments are the prompt, whether to stream, and `fail` or whom to accept.
AGENT = """
import json, os, sys, urllib.request
import evalmesh

prompt, stream, mode = sys.argv[1:]

@evalmesh.tool(observed=True, version=1, identity="agent")
def agent(prompt: str, stream: bool) -> int:
    print("ran")
    body = {"model": "m", "messages": [{"role": "user", "content": prompt}], "stream": stream}
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    answer = urllib.request.urlopen(url, json.dumps(body).encode()).read()
    if mode == "fail":
        sys.exit()
    return len(answer)

agent.options(accept="members" if mode == "fail" else mode)(prompt, stream == "stream")
"""


class Fleet(Case):
    def test_32_callers_on_8_nodes_make_one_call(self) -> None:
        self.env["EVALMESH_LOG"] = "trace"
        nodes = [self.home / f"node{number}" for number in range(NODES)]
        invitation = self.evalmesh("invite", "--uses", NODES, "--data", nodes[0])
        for node in nodes[1:]:
            self.evalmesh("join", "--data", node, stdin=invitation)
        self.wait_for_all(nodes)

        proxies = [self.standing("--data", node) for node in nodes]
        request = ask("a planted prompt", stream=True)
        self.upstream.script = [pausing(self.gate)]
        sent = [proxies[number % NODES].send(request) for number in range(CALLERS)]
        readers = [connection.getresponse() for connection in sent]
        # Each has the first event while the upstream holds the others back.
        starts = [reader.readline() for reader in readers]
        self.gate.set()
        bodies = [start + finish(it).body for start, it in zip(starts, readers, strict=True)]
        self.assertEqual(bodies, [self.upstream.streamed] * CALLERS)
        with self.run_of("--data", nodes[-1], "--policy", "replay") as proxy:
            self.assertEqual(proxy.post(request).body, self.upstream.streamed)
        self.assert_calls(1)

        self.stop_nodes()
        self.assertEqual(self.files_with(KEY) + self.files_with("planted prompt"), [])
        # The search does find what the nodes store.
        holders = {name.split("/")[0] for name in self.files_with("Grüezi")}
        self.assertEqual(len(holders), NODES)

    def test_a_label_keeps_the_answers_of_other_members_out(self) -> None:
        nodes = [self.home / name for name in ("rogue", "desk", "main")]
        nodes[1].mkdir(mode=0o700)
        (nodes[1] / "config.toml").write_text('accept = "own,label:ci"')
        for node, options in zip(nodes[1:], ([], ["--label", "ci"]), strict=True):
            invitation = self.evalmesh("invite", *options, "--data", nodes[0])
            self.evalmesh("join", "--data", node, stdin=invitation)
        self.wait_for_all(nodes)
        rogue, desk, main = (self.standing("--data", node) for node in nodes)
        for proxy, prompt, calls in [
            (rogue, "one", 1),
            (main, "one", 2),
            (desk, "one", 2),
            (rogue, "two", 3),
            (desk, "two", 4),
            (main, "three", 5),
            (rogue, "three", 5),
        ]:
            self.assertEqual(proxy.post(ask(prompt)).status, 200)
            self.assert_calls(calls)
        self.assertEqual(desk.post(ask("one")).body, main.post(ask("one")).body)

    def test_a_tool_is_no_better_than_the_model_calls_within_it(self) -> None:
        desk, rogue = nodes = [self.home / name for name in ("desk", "rogue")]
        self.evalmesh("join", "--data", rogue, stdin=self.evalmesh("invite", "--data", desk))
        self.wait_for_all(nodes)
        (self.home / "agent.py").write_text(AGENT)

        def runs(node: Path, *words: str) -> bool:
            command = ("tape", "--", sys.executable, "-B", "agent.py", *words)
            return "ran" in self.evalmesh(*command, EVALMESH_DATA=str(node), PYTHONPATH=str(CLIENT))

        cases = [(prompt, form) for prompt in ("one", "two") for form in ("stream", "whole")]
        for case in cases:
            self.assertTrue(runs(rogue, *case, "fail"))
            self.assertTrue(runs(desk, *case, "members"))
            self.assertFalse(runs(desk, *case, "members"))
        self.assert_calls(4)
        self.assertTrue(all(runs(desk, *case, "own") for case in cases[:2]))
        self.assert_calls(6)
        self.assertFalse(any(runs(desk, *case, "own") for case in cases[:2]))
        rogue_id = json.loads(self.evalmesh("status", "--format", "json", "--data", rogue))["node"]
        self.evalmesh("peers", "expel", rogue_id, "--data", desk)
        self.assertTrue(all(runs(desk, *case, "members") for case in cases[2:]))
        self.assert_calls(8)

    def wait_for_all(self, nodes: list[Path]) -> None:
        deadline = time.monotonic() + PATIENCE
        for node in nodes:
            while self.alive_peers(node) < len(nodes) - 1:
                self.assertLess(time.monotonic(), deadline, "the nodes do not find each other")
                time.sleep(0.1)

    def alive_peers(self, node: object) -> int:
        peers = json.loads(self.evalmesh("status", "--format", "json", "--data", node))["peers"]
        return sum(peer["state"].lower() == "alive" for peer in peers)
