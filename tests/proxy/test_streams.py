"""Streams, shared calls, and upstreams that fail."""

import hashlib
import json
import time
from typing import Any

from harness import CHAT, KEY, MESSAGES, RESPONSES, Case, after, ask, finish, pausing, status
from upstream import Behaviour, Handler, event

OF_OTHER_INDEX = event({"choices": [{"index": 1, "delta": {"content": "x"}}]}, False)


def edited(edit: Any) -> Behaviour:
    """Streams the pieces that `edit` makes of the events."""
    return lambda handler, body: handler.send_stream(edit(handler.generate(body)[1]))


class Streams(Case):
    def test_a_stream_arrives_while_it_is_recorded_and_replays_exactly(self) -> None:
        proxy = self.standing()
        for path in [CHAT, RESPONSES, MESSAGES]:
            self.gate.clear()
            self.upstream.streamed.clear()
            self.upstream.script = [pausing(self.gate)]
            readers = [proxy.send(ask(stream=True), path).getresponse() for _ in range(2)]
            starts = [reader.readline() for reader in readers]
            self.gate.set()
            bodies = [start + finish(it).body for start, it in zip(starts, readers, strict=True)]
            hit = proxy.post(ask(stream=True), path)
            self.assertEqual([*bodies, hit.body], [self.upstream.streamed] * 3)
            self.assertEqual((hit.cache, hit.headers["content-type"]), ("hit", "text/event-stream"))
        self.assert_calls(3)

    def test_any_framing_is_kept(self) -> None:
        def bytewise(events: list[bytes], newline: bytes) -> list[bytes]:
            return [bytes([it]) for it in b"".join(events).replace(b"\n", newline)]

        image = event({"choices": [], "image": "é\x01" * 600_000}, False)
        edits = [
            lambda events: bytewise(events, b"\n"),
            lambda events: bytewise(events, b"\r\n"),
            lambda events: bytewise(events, b"\r"),
            lambda events: [b"".join(events)[:-1]],
            lambda events: [b": keep-alive\n\n", b"\n", image, *events],
            lambda events: events[-3:],
        ]
        for options in [[], ["--file", self.tape]]:
            proxy = self.standing(*options)
            for number, edit in enumerate(edits):
                self.upstream.streamed.clear()
                self.upstream.script = [edited(edit)]
                replies = [proxy.post(ask(str(number), stream=True)) for _ in range(2)]
                self.assertEqual([it.cache for it in replies], ["miss", "hit"], number)
                self.assertTrue(replies[0].body == replies[1].body == self.upstream.streamed)

    def test_a_caller_that_leaves_costs_no_second_call(self) -> None:
        for options in [[], ["--file", self.tape]]:
            self.gate.clear()
            self.upstream.streamed.clear()
            self.upstream.seen.clear()
            self.upstream.script = [pausing(self.gate)]
            with self.run_of(*options) as proxy:
                with proxy.send(ask(stream=True)).getresponse() as response:
                    response.readline()
                self.process.stdin.close()
                self.gate.set()
            with self.run_of(*options) as proxy:
                self.assertEqual(proxy.post(ask(stream=True)).body, self.upstream.streamed)
            self.assert_calls(1)

    def test_a_retry_joins_the_call_that_timed_out(self) -> None:
        for options in [[], ["--file", self.tape]]:
            self.gate.clear()
            self.upstream.seen.clear()
            self.upstream.script = [after(self.gate)]
            with self.run_of(*options) as proxy:
                first = proxy.send(ask())
                self.upstream.wait_for_calls(1)
                # The proxy has noticed once it closes its side.
                first.sock.shutdown(1)
                self.assertEqual(first.sock.recv(1), b"")
                first.close()
                retry = proxy.send(ask())
                self.gate.set()
                reply = finish(retry.getresponse())
            self.assertEqual((reply.cache, reply.headers["x-evalmesh-sample"]), ("hit", "0"))
            self.assert_calls(1)

    def test_no_caller_gets_the_error_of_another(self) -> None:
        proxy = self.standing()
        for code in [401, 403, 429, 500, 529]:
            self.gate.clear()
            self.upstream.seen.clear()
            self.upstream.script = [after(self.gate, status(code, retry_after="7"))]
            first = proxy.send(ask(str(code)), authorization="Bearer wrong")
            self.upstream.wait_for_calls(1)
            others = [proxy.send(ask(str(code))) for _ in range(20)]
            # Time to join; the result is the same without it.
            time.sleep(0.2)
            self.gate.set()
            refused = finish(first.getresponse())
            self.assertEqual((refused.status, refused.headers["retry-after"]), (code, "7"))
            replies = [finish(it.getresponse()) for it in others]
            self.assertEqual({(it.status, it.body) for it in replies}, {(200, replies[0].body)})
            self.assertEqual(self.upstream.seen[1].headers["authorization"], f"Bearer {KEY}")
            self.assert_calls(2)


class Failures(Case):
    def test_a_stream_that_dies_fails_all_of_its_readers(self) -> None:
        proxy = self.standing()
        self.upstream.script = [pausing(self.gate, dies=True)]
        readers = [proxy.send(ask(stream=True)).getresponse() for _ in range(3)]
        self.gate.set()
        for reply in map(finish, readers):
            self.assertTrue(reply.is_cut)
            self.assertIn(b"event: error", reply.body)
            self.assertNotIn(b"[DONE]", reply.body)
        self.assert_calls(1)
        again = proxy.post(ask(stream=True))
        self.assertEqual((again.cache, again.body[-8:]), ("miss", b"[DONE]\n\n"))

    def test_a_piece_with_another_index_does_not_spoil_a_stream(self) -> None:
        self.upstream.script = [edited(lambda events: [events[0], OF_OTHER_INDEX, *events[1:]])]
        proxy = self.standing()
        self.assertEqual([proxy.post(ask(stream=True)).cache for _ in range(2)], ["miss", "hit"])

    def test_what_is_no_complete_answer_is_passed_on_and_not_kept(self) -> None:
        def inserted(piece: bytes) -> Behaviour:
            return edited(lambda events: [events[0], piece, *events[1:]])

        def plain(value: Any) -> Behaviour:
            return lambda handler, _: handler.send_json(200, value)

        error = {"type": "error", "error": {"type": "overloaded_error"}}
        usage = event({"choices": [{"index": 0}], "usage": {"completion_tokens": 3}}, False)
        with self.run_of("--file", self.tape) as proxy:
            for path, behaviour in [
                *((it, edited(lambda events: events[:-1])) for it in [RESPONSES, MESSAGES]),
                (CHAT, edited(lambda events: events[:-3])),
                (CHAT, edited(lambda events: [*events[:-3], events[-1]])),
                (CHAT, edited(lambda events: events[-1:])),
                (CHAT, edited(lambda events: [*events[:-1], OF_OTHER_INDEX, events[-1]])),
                (CHAT, edited(lambda events: [*events[:-2], OF_OTHER_INDEX, usage, events[-1]])),
                (CHAT, edited(lambda events: [events[0], events[1][:20]])),
                (CHAT, inserted(event({"error": {"message": "no"}}, False))),
                (CHAT, inserted(b"data: {broken\n\n")),
                (CHAT, inserted(b"data: \xff\n\n")),
                (CHAT, inserted(event({"choices": [], "echo": KEY}, False))),
                (MESSAGES, inserted(event(error))),
                (RESPONSES, inserted(event({"type": "response.failed"}))),
            ]:
                self.upstream.streamed.clear()
                self.upstream.script = [behaviour]
                reply = proxy.post(ask(stream=True), path)
                self.assertEqual((reply.body, reply.is_cut), (self.upstream.streamed, False))
            for path, value in [
                (CHAT, error),
                (CHAT, "a login page"),
                (CHAT, {"choices": [{"finish_reason": "error"}]}),
                (CHAT, {"choices": [], "echo": KEY}),
                (RESPONSES, {"output": [], "status": "queued"}),
            ]:
                self.upstream.script = [plain(value)]
                self.assertEqual(json.loads(proxy.post(ask(), path).body), value)
            self.upstream.script = [status(307, location=f"{self.upstream.url}/elsewhere")]
            self.assertEqual(proxy.post(ask()).status, 307)
        self.assertFalse(self.tape.exists())

    def test_an_upstream_that_is_silent_cut_or_gone(self) -> None:
        def cut(handler: Handler, _: bytes) -> None:
            handler.start(200, "application/json", content_length="100", connection="close")
            handler.wfile.write(b'{"choices": []}')

        with self.run_of("--file", self.tape, "--timeout", "1s") as proxy:
            self.upstream.script = [after(self.gate), pausing(self.gate), cut]
            self.assertEqual(proxy.post(ask()).status, 504)
            self.assertTrue(proxy.post(ask(stream=True)).is_cut)
            self.assertEqual(proxy.post(ask()).status, 502)
            self.upstream.shutdown()
            self.upstream.server_close()
            gone = proxy.post(ask())
            self.assertEqual(gone.status, 502)
            self.assertIn(f"no response from 127.0.0.1:{self.upstream.server_port}", gone.error)
        self.assertFalse(self.tape.exists())

    def test_malformed_and_large_bodies(self) -> None:
        proxy = self.standing()
        for body in [b"", b"{", b"[]", b"\xff", b"[" * 100_000, json.dumps(ask()).encode() + b"x"]:
            reply = proxy.post(body)
            self.assertEqual((reply.cache, self.upstream.seen[-1].body), ("bypass", body))
            self.assertEqual(reply.error, "the stand-in cannot parse this")
        self.assertIn("not JSON", self.standing("--policy", "replay").post(b"{").error)
        self.assertEqual([proxy.post(ask("x" * 10**6)).cache for _ in range(2)], ["miss", "hit"])
        huge = b"x" * 10**8
        refused = proxy.post(huge)
        self.assertEqual(refused.status, 413)
        self.assertIn("64 MiB", refused.error)
        uploaded = json.loads(proxy.post(huge, "/files").body)
        self.assertEqual(uploaded["sha256"], hashlib.sha256(huge).hexdigest())
