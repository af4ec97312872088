"""Which requests are equal, samples, and policies."""

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness import CHAT, KEY, MESSAGES, RESPONSES, Case, Proxy, after, ask, finish, send, status
from upstream import Json


class Keys(Case):
    def test_what_does_not_change_the_answer_is_not_in_the_key(self) -> None:
        def blocks(**extra: Any) -> Json:
            block = {"type": "text", "text": "hi", **extra}
            message = {"role": "user", "content": [block]}
            return ask(messages=[message], system=[block], tools=[{"name": "t", **extra}])

        proxy = self.standing()
        first = proxy.post(ask(temperature=1))
        self.assertEqual((first.cache, first.headers["x-request-id"]), ("miss", "r1"))
        self.assertEqual(self.upstream.seen[0].body, json.dumps(ask(temperature=1)).encode())
        for reply in [
            proxy.post(json.dumps(ask(temperature=1.0), sort_keys=True, indent=1)),
            proxy.post(ask(temperature=1, user="u", metadata={"a": "b"}, stream=False)),
            proxy.post(ask(temperature=1), authorization="Bearer other", x_stainless_os="Linux"),
            proxy.post(ask(temperature=1), f"{CHAT}?api-key={KEY}"),
        ]:
            self.assertEqual((reply.cache, reply.body), ("hit", first.body))
        proxy.post(blocks(), MESSAGES, anthropic_beta="a,b")
        cached = blocks(cache_control={"type": "ephemeral"})
        self.assertEqual(proxy.post(cached, MESSAGES, anthropic_beta="b, a").cache, "hit")

    def test_everything_else_is(self) -> None:
        def schema(**properties: Any) -> Json:
            return ask(response_format={"schema": {"properties": properties}})

        def mcp(token: str) -> Json:
            return ask(tools=[{"type": "mcp", "authorization": token}])

        with self.run_of("--file", self.tape) as proxy:
            bodies = [ask(), ask("hello "), ask(model="other"), ask(stream=True), ask(seed=2**63)]
            bodies += [ask(seed=2**63 + 1), ask(temperature=0.5), ask(unknown_field=1)]
            bodies += [schema(a={}, b={}), schema(b={}, a={}), schema(a={}, b={}, cache_control={})]
            bodies += [schema(user={}), schema(), mcp("token of one"), mcp("token of another")]
            replies = [proxy.post(body) for body in bodies]
            replies += [proxy.post(ask(), it) for it in [RESPONSES, MESSAGES, f"{CHAT}?v=2"]]
            for name in ["anthropic_version", "anthropic_beta", "openai_beta", "x_evalmesh_key"]:
                replies.append(proxy.post(ask(), **{name: "1"}))
        with self.run_of("--file", self.tape, "--openai", self.upstream.url + "/v2") as proxy:
            replies.append(proxy.post(ask()))
        found = {(it.cache, it.headers["x-evalmesh-sample"]) for it in replies}
        self.assertEqual(found, {("miss", "0")})
        self.assertEqual(self.files_with("token of"), [])

    def test_other_requests_are_passed_on(self) -> None:
        proxy = self.standing()
        for _ in range(2):
            for reply in [
                proxy.post(None, "/models?limit=1", method="GET"),
                proxy.post(None, "/files/f", method="DELETE"),
                proxy.post(None, "/batches/b/cancel"),
                proxy.post(iter([b"a", b"b"]), "/files"),
                proxy.post(ask(), f"{MESSAGES}/batches"),
                proxy.post(ask(background=True), RESPONSES),
                proxy.post(ask(conversation="c"), RESPONSES),
            ]:
                self.assertEqual((reply.status, reply.cache), (200, "bypass"))
        self.assert_calls(14)
        get, delete, cancel, upload, *_ = self.upstream.seen
        self.assertEqual((get.path, delete.method), ("/v1/models?limit=1", "DELETE"))
        self.assertEqual((cancel.body, upload.body), (b"", b"ab"))
        self.assertEqual(get.headers["host"], self.upstream.url.removeprefix("http://"))
        refused = self.standing("--policy", "replay").post(None, "/models", method="GET")
        self.assertEqual(refused.status, 412)
        self.assert_calls(14)


class Samples(Case):
    def test_five_repeats_give_five_answers_and_the_next_run_the_same(self) -> None:
        for options in [[], ["--file", self.tape]]:
            runs = []
            for _ in range(2):
                with self.run_of(*options) as proxy:
                    runs.append([proxy.post(ask()).body for _ in range(5)])
            self.assertEqual((len(set(runs[0])), runs[0]), (5, runs[1]))
            proxy = self.standing(*options)
            self.assertEqual([proxy.post(ask()).body for _ in range(2)], [runs[0][0]] * 2)
            self.assertEqual(proxy.post(ask(), x_evalmesh_sample="3").body, runs[0][3])
        self.assertEqual(proxy.post(ask(), x_evalmesh_sample="-1").status, 400)
        self.assert_calls(10)

    def test_concurrent_repeats_do_not_share(self) -> None:
        self.upstream.script = [after(self.gate)] * 5
        with self.run_of() as proxy, ThreadPoolExecutor(5) as pool:
            replies = pool.map(proxy.post, [ask()] * 5)
            self.upstream.wait_for_calls(5)
            self.gate.set()
            self.assertEqual(len({reply.body for reply in replies}), 5)

    def test_a_failure_uses_no_number(self) -> None:
        self.upstream.script = [status(500)]
        with self.run_of() as proxy:
            replies = [proxy.post(ask()) for _ in range(3)]
        found = [(it.status, it.headers["x-evalmesh-sample"]) for it in replies]
        self.assertEqual(found, [(500, "0"), (200, "0"), (200, "1")])

    def test_each_session_counts_from_zero(self) -> None:
        with self.run_of("--openai", f"{self.upstream.url}/v1", OPENAI_BASE_URL="") as outer:
            url, token = outer.env["EVALMESH_API_URL"], outer.env["EVALMESH_API_TOKEN"]

            def post(body: Json, token: str = token) -> Any:
                sent = send(f"{url}/proxy/sessions", body, authorization=f"Bearer {token}")
                return finish(sent.getresponse())

            runs = []
            for upstreams in [{}, {"openai": outer.env["OPENAI_BASE_URL"]}]:
                reply = post({"tape": str(self.tape), "upstreams": upstreams})
                proxy = Proxy(json.loads(reply.body)["env"])
                runs.append([proxy.post(ask()).body for _ in range(2)])
            self.assertEqual((len(set(runs[0])), runs[0]), (2, runs[1]))
            self.assert_calls(2)
            self.assertEqual(post({}, "0" * 64).status, 401)
            for bad in [{"tape": "t"}, {"policy": "x"}, {"timeout": -1}, {"tapes": "/t"}]:
                self.assertEqual(post(bad).status, 400, bad)
            self.tape.write_text("<<<<<<< ours\n")
            self.assertIn("merge conflict", post({"tape": str(self.tape)}).error)


class Policies(Case):
    def test_each_policy(self) -> None:
        for store in [[], ["--file", self.tape]]:

            def post(policy: str, prompt: str = "hello", store: list[Any] = store) -> Any:
                return self.standing("--policy", policy, *store).post(ask(prompt))

            first = post("normal").body
            self.assertEqual(post("read-only").body, first)
            self.assertEqual([post("read-only", "new").cache for _ in range(2)], ["miss"] * 2)
            self.assertNotEqual(post("disabled").body, first)
            self.assertEqual(post("replay").body, first)
            second = post("write-only").body
            self.assertNotEqual(second, first)
            self.assertEqual(post("replay").body, second)
            miss = post("replay", "new")
            self.assertEqual((miss.status, miss.headers["x-should-retry"]), (412, "false"))

    def test_once_records_the_first_run(self) -> None:
        with self.run_of("--file", self.tape, "--policy", "once") as proxy:
            self.assertNotIn("OPENAI_API_KEY", proxy.env)
            self.assertEqual([proxy.post(ask(it)).status for it in "ab"], [200, 200])
        with self.run_of(EVALMESH_TAPE="tape.jsonl", EVALMESH_TAPE_POLICY="once") as proxy:
            self.assertEqual(proxy.env["EVALMESH_TAPE"], str(self.tape))
            self.assertEqual([proxy.post(ask(it)).status for it in "ac"], [200, 412])
        self.assert_calls(2)

    def test_a_miss_on_a_node_names_the_first_difference(self) -> None:
        def talk(*texts: Any, **fields: Any) -> Json:
            return ask(messages=[{"role": "user", "content": str(it)} for it in texts], **fields)

        record, replay = self.standing(), self.standing("--policy", "replay")
        record.post(talk("a", "b", "c", max_tokens=5))
        for body, difference in [
            (talk("a", "x", "c", max_tokens=5), "`messages[1]`"),
            (talk("a", "b", max_tokens=5), "`messages[2]`"),
            (talk("a", "b", "c", "d", max_tokens=5), "`messages[3]`"),
            (talk("a", "b", "c", max_tokens=6), "`max_tokens`"),
            (talk("a", "b", "c"), "`max_tokens`"),
            (talk("a", "b", "c", max_tokens=5, seed=1), "`seed`"),
        ]:
            self.assertIn(f"the first difference is {difference}", replay.post(body).error)
        other = replay.post(talk("a", "b", "c", max_tokens=5), x_evalmesh_sample="1")
        self.assertIn("is the number of the sample", other.error)
        record.post(talk(*range(200)))
        self.assertIn("`messages[50]`", replay.post(talk(*range(50), *range(150))).error)
        self.assertIn("a later message", replay.post(talk(*range(199))).error)
