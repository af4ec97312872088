"""The official SDKs, unchanged."""

import json
import os
from pathlib import Path
from typing import Any

from harness import KEY, Case, pausing, status
from upstream import Handler

SDKS = Path(os.environ["SDKS"])
PYTHON = [SDKS / "venv/bin/python", Path(__file__).with_name("agent.py")]
NODE = ["node", SDKS / "agent.mjs"]
KEYS = {"OPENAI_API_KEY": KEY, "ANTHROPIC_API_KEY": KEY}
CALLS = 7


class Sdks(Case):
    def agent(self, program: list[Any], *options: Any, prompt: str = "weather?", **env: str) -> Any:
        return json.loads(self.evalmesh("tape", *options, "--", *program, prompt, **env))

    def test_node_replays_what_python_has_recorded(self) -> None:
        first = self.agent(PYTHON, **KEYS)
        self.assert_calls(CALLS)
        arguments = '{"city": "Zürich"}'
        self.assertEqual(first["chat"][1::2], [[arguments] * 2, arguments * 2])
        self.assertEqual(first["responses"][1::2], [arguments] * 2)
        self.assertEqual(first["messages"][1::2], [{"city": "Zürich"}] * 2)
        self.assertEqual(len(first["embeddings"]), 4)
        for name in ["chat", "responses", "messages"]:
            for text in first[name][::2]:
                self.assertRegex(text, r"^Grüezi \w{8} 🙂$")
        for seen in self.upstream.seen:
            self.assertIn(KEY, seen.headers.get("x-api-key") or seen.headers["authorization"])

        self.assertEqual(self.agent(NODE, **KEYS), first)
        self.assert_calls(CALLS)
        counts = {"claude": (2, 22, 6), "embed": (1, 11, 0), "gpt": (4, 44, 12)}
        models = json.loads(self.evalmesh("saved", "--json"))["models"]
        for side in ["spent", "avoided"]:
            fields = ["calls", "input_tokens", "output_tokens"]
            found = {it["model"]: tuple(it[side][name] for name in fields) for it in models}
            self.assertEqual(found, counts)
        self.assertRegex(self.evalmesh("saved"), r"\n +4 +44 +12 +4 +44 +12 +gpt\n")
        self.assertEqual(self.files_with(KEY) + self.files_with("weather?"), [])

    def test_python_replays_the_tape_of_node_without_a_key(self) -> None:
        first = self.agent(NODE, "--file", self.tape, prompt=f"weather? {KEY}", **KEYS)
        before = self.tape.read_bytes(), self.tape.stat().st_mtime_ns
        replay = ["--file", self.tape, "--policy", "replay"]
        self.assertEqual(self.agent(PYTHON, *replay, prompt=f"weather? {KEY}"), first)
        self.assert_calls(CALLS)
        self.assertEqual((self.tape.read_bytes(), self.tape.stat().st_mtime_ns), before)
        self.assertEqual([path.name for path in self.home.iterdir()], ["tape.jsonl"])
        self.assertEqual(self.files_with("weather?"), ["tape.jsonl"])
        self.assertEqual(self.files_with(KEY), [])

        for program in [PYTHON, NODE]:
            missed = self.agent(program, *replay, prompt="whether?")
            self.assertEqual([it["status"] for it in missed.values()], [412] * 4)
            self.assertIn("body.messages[0].content", missed["chat"]["error"])
            self.assertIn("weather?", missed["messages"]["error"])
        self.assert_calls(CALLS)

    def test_a_retry_succeeds_and_a_broken_stream_raises(self) -> None:
        self.gate.set()
        for program in [PYTHON, NODE]:
            self.tape.unlink(missing_ok=True)
            self.upstream.script = [status(429, retry_after_ms="1")]
            self.upstream.script += [Handler.answer, pausing(self.gate, dies=True)] * 3
            results = self.agent(program, "--file", self.tape, **KEYS)
            for name in ["chat", "responses", "messages"]:
                self.assertIn("broke off", results[name]["error"], (program, name))
            entries = [json.loads(line) for line in self.tape.read_text().splitlines()[1:]]
            kept = [(it["value"]["stream"], it.get("sample", 0)) for it in entries]
            self.assertEqual(kept, [(False, 0)] * 4)
