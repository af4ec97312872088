"""What a replay covers: other variables and providers, refusals, and what stays off a tape."""

import json
from typing import Any

from harness import CHAT, KEY, MESSAGES, RESPONSES, Case, ask, finish, send, status
from upstream import Behaviour, Handler, event

TOKEN = "ghp_" + "madeUp0123456789" * 2


def whole(value: Any, code: int = 200) -> Behaviour:
    return lambda handler, _: handler.send_json(code, value)


def streamed(*events: Any) -> Behaviour:
    return lambda handler, _: handler.send_stream([event(it, False) for it in events])


def delta(text: str, index: int = 0, reason: str | None = None) -> Any:
    return {"choices": [{"index": index, "delta": {"content": text}, "finish_reason": reason}]}


def post(url: str, body: Any, **options: str) -> Any:
    return finish(send(url, body, **options).getresponse())


class Upstreams(Case):
    def test_the_variables_of_frameworks_lead_to_their_own_upstreams(self) -> None:
        aliases = {
            "OPENAI_API_BASE": f"{self.upstream.url}/other",
            "ANTHROPIC_API_BASE": "http://a",
        }
        with self.run_of("--file", self.tape, OPENAI_BASE_URL="", **aliases) as proxy:
            post(proxy.env["OPENAI_API_BASE"] + CHAT, ask())
            proxy.post(ask("b"))
            self.assertNotIn("ANTHROPIC_API_URL", proxy.env)
        self.assertEqual([it.path for it in self.upstream.seen], [f"/other{CHAT}"] * 2)
        self.assertIn("go to the server of OPENAI_API_BASE too", self.stderr)
        with self.run_of("--file", self.tape, "--policy", "replay", **aliases) as proxy:
            for name, path in zip(aliases, [CHAT, MESSAGES], strict=True):
                self.assertEqual(post(proxy.env[name] + path, ask()).status, 412)
        self.assert_calls(2)

    def test_a_dotenv_file_names_the_upstream_and_ci_needs_none(self) -> None:
        del self.env["OPENAI_BASE_URL"]
        dotenv = self.home / ".env"
        dotenv.write_text(f'export OPENAI_BASE_URL="{self.upstream.url}/v1" # private\n')
        (self.home / ".env.example").write_text("OPENAI_BASE_URL=http://example.test\n")
        with self.run_of("--file", self.tape) as proxy:
            first = proxy.post(ask()).body
        self.assertIn(f"OPENAI_BASE_URL is taken from {dotenv}", self.stderr)
        dotenv.rename(self.home / ".env.staging")
        with self.run_of("--file", self.tape) as proxy:
            self.assertIn("set OPENAI_BASE_URL", proxy.post(ask()).error)
        (self.home / ".env.staging").unlink()
        with self.run_of("--file", self.tape, "--policy", "replay") as proxy:
            self.assertEqual(proxy.post(ask()).body, first)
        self.assertEqual(self.stderr, "evalmesh: 1 hit, 0 misses, 14 tokens saved\n")
        self.assert_calls(1)

    def test_the_url_in_a_subdirectory_or_in_code_is_not_overridden(self) -> None:
        def refusal() -> str:
            with self.run_of("--file", self.tape) as proxy:
                self.assertIn("set OPENAI_BASE_URL", proxy.post(ask()).error)
            return self.stderr

        url, app = self.env.pop("OPENAI_BASE_URL"), self.home / "app"
        app.mkdir()
        (app / "main.py").write_text(f'os.environ.setdefault("OPENAI_BASE_URL", "{url}")')
        self.assertIn("main.py has a default for OPENAI_BASE_URL", refusal())
        (self.home / ".env").write_text(f"openai_base_url={url}")
        self.assertIn(f"cannot tell what {self.home}/.env makes", refusal())
        (self.home / ".secrets").mkdir()
        (self.home / ".env").rename(self.home / ".secrets/app.env")
        (app / "main.py").write_text('load_dotenv(ROOT / ".secrets" / "app.env")')
        self.assertIn(".secrets/app.env makes", refusal())
        (app / "main.py").write_text("")
        (app / ".env").write_text(f"OPENAI_BASE_URL={url}")
        self.assertIn(f"cannot tell what {app}/.env makes", refusal())
        for module in ["app.main", "app.main:api"]:
            done = self.attempt("tape", "--file", self.tape, "true", module)
            self.assertIn(f"is taken from {app}/.env", done.stderr)

    def test_a_default_in_a_test_does_not_concern_a_script(self) -> None:
        del self.env["OPENAI_BASE_URL"]
        (self.home / "tests").mkdir()
        (self.home / "tests/a.py").write_text('lambda: getenv("OPENAI_BASE_URL", "http://a/v1")')
        (self.home / "agent.py").touch()
        for command, is_refused in [("agent.py", False), ("tests/a.py", True), ("-V", True)]:
            done = self.attempt("tape", "--file", self.tape, "python3", command)
            self.assertEqual("a.py has a default" in done.stderr, is_refused, command)

    def test_a_replay_without_the_variable_finds_azure_and_names_a_redacted_upstream(self) -> None:
        azure, path = "AZURE_OPENAI_ENDPOINT", f"/openai/deployments/d{CHAT}"
        self.upstream.script = [whole({"choices": []})] * 2
        env = {azure: self.upstream.url, "OPENAI_BASE_URL": f"{self.upstream.url}/{'0a' * 16}"}
        with self.run_of("--file", self.tape, **env) as proxy:
            post(proxy.env[azure] + path, ask())
            proxy.post(ask())
        with self.run_of("--file", self.tape, "--policy", "replay", OPENAI_BASE_URL="") as proxy:
            self.assertEqual(post(proxy.env[azure] + path, ask()).cache, "hit")
            self.assertIn("redacted on the tape", proxy.post(ask()).error)

    def test_gemini_azure_and_ollama(self) -> None:
        def lines(handler: Handler, _: bytes) -> None:
            body = b'{"done":false}\n{"done":true,"prompt_eval_count":5,"eval_count":2}\n'
            handler.start(200, "application/x-ndjson", content_length=str(len(body)))
            handler.wfile.write(body)

        usage = {"promptTokenCount": 20, "candidatesTokenCount": 10}
        last = {"candidates": [{"finishReason": "STOP"}], "usageMetadata": usage}
        gemini, azure, ollama = "GOOGLE_GEMINI_BASE_URL", "AZURE_OPENAI_ENDPOINT", "OLLAMA_HOST"
        model = "/v1beta/models/g"
        calls = [
            (gemini, f"{model}:generateContent", {}, whole(last)),
            (gemini, f"{model}:streamGenerateContent?alt=sse", {}, streamed({}, last)),
            (azure, f"/openai/deployments/d{CHAT}?api-version=1", {}, whole({"choices": []})),
            (ollama, "/api/chat", {}, lines),
            (ollama, "/api/chat", {"stream": False}, whole({"done": True})),
        ]
        self.env |= dict.fromkeys([gemini, azure], self.upstream.url)
        self.env[ollama] = self.upstream.url.removeprefix("http://")
        self.upstream.script = [it[3] for it in calls]
        runs = []
        for policy, order in [("normal", 1), ("replay", -1)]:
            with self.run_of("--file", self.tape, "--policy", policy) as proxy:
                sent = (post(proxy.env[it[0]] + it[1], it[2], api_key=KEY) for it in calls[::order])
                replies = list(sent)[::order]
            runs.append([(it.body, it.headers["content-type"].split(";")[0]) for it in replies])
        self.assertEqual(runs[0], runs[1])
        self.assertEqual([it.path for it in self.upstream.seen], [it[1] for it in calls])
        self.assertLessEqual({"GEMINI_API_KEY", "AZURE_OPENAI_API_KEY"}, proxy.env.keys())
        self.assertIn("5 hits, 0 misses, 67 tokens saved", self.stderr)


class Recordings(Case):
    def test_lists_and_lasting_refusals_go_only_on_tapes(self) -> None:
        def calls(proxy: Any) -> list[tuple[int, str]]:
            self.upstream.script = [status(400), Handler.answer, whole({"input_tokens": 3})]
            replies = [proxy.post(ask()), proxy.post(None, "/models", method="GET")]
            replies.append(proxy.post(ask(), f"{MESSAGES}/count_tokens"))
            return [(it.status, it.cache) for it in replies]

        for options, second in [([], ["miss", "bypass"]), (["--file", self.tape], ["hit", "hit"])]:
            proxy = self.standing(*options)
            calls(proxy)
            self.assertEqual(calls(proxy), list(zip([400, 200, 200], [*second, "hit"])))
        before = self.tape.read_text()
        wrong_key = whole({"error": {"message": "API key not valid"}}, 400)
        with self.run_of("--file", self.tape) as proxy:
            for behaviour in [wrong_key, *map(status, [401, 403, 408, 429, 500])]:
                self.upstream.script = [behaviour]
                proxy.post(ask("other"))
        self.assertEqual(self.tape.read_text(), before)
        self.assertIn("1 not recorded: the upstream answered with status 429", self.stderr)

    def test_a_stream_without_done_is_complete_when_all_choices_are(self) -> None:
        one, other = delta("a", 0, "stop"), delta("b", 1, "stop")
        proxy = self.standing("--file", self.tape)
        self.upstream.script = [streamed(one), streamed(one, delta("b", 1)), streamed(one, other)]
        replies = [proxy.post(ask(stream=True, n=2)) for _ in range(4)]
        self.assertEqual([it.cache for it in replies], ["miss", "miss", "miss", "hit"])
        self.assertEqual(replies[3].body, replies[2].body)

    def test_a_stream_without_done_needs_its_usage_and_the_choice_of_each_prompt(self) -> None:
        one, other = delta("a", 0, "stop"), delta("b", 1, "stop")
        usage = {"choices": [], "usage": {"completion_tokens": 1}}
        proxy = self.standing("--file", self.tape)
        for fields, path, rest in [
            ({"stream_options": {"include_usage": True}}, CHAT, [usage]),
            ({"prompt": ["x", "y"]}, "/completions", [other]),
        ]:
            early = delta("") | {"usage": {"completion_tokens": 1}}
            self.upstream.script = [streamed(early, one), streamed(one, *rest)]
            replies = [proxy.post(ask(stream=True) | fields, path) for _ in range(3)]
            self.assertEqual([it.cache for it in replies], ["miss", "miss", "hit"], fields)
        self.upstream.script = [streamed(one)]
        tokens = ask(stream=True) | {"prompt": [7, 8]}
        replies = [proxy.post(tokens, "/completions") for _ in range(2)]
        self.assertEqual([it.cache for it in replies], ["miss", "hit"])

    def test_an_answer_that_the_server_has_aborted_is_not_recorded(self) -> None:
        proxy = self.standing("--file", self.tape)
        reasons = ["abort", "network_error", "stop"]
        self.upstream.script = [whole(delta("a", 0, reason)) for reason in reasons]
        self.assertEqual([proxy.post(ask()).cache for _ in range(4)], ["miss"] * 3 + ["hit"])
        self.upstream.script = [
            streamed({"type": "response.completed", "response": {"status": it, "output": []}})
            for it in ["cancelled", "completed"]
        ]
        replies = [proxy.post({"input": "a", "stream": True}, RESPONSES) for _ in range(3)]
        self.assertEqual([it.cache for it in replies], ["miss", "miss", "hit"])

    def test_a_response_repeats_its_own_request_and_the_tape_has_no_secret(self) -> None:
        def echo(handler: Handler, body: bytes) -> None:
            response = {**json.loads(body), "output": []}
            events = [{"type": f"response.{it}", "response": response} for it in ["a", "completed"]]
            (streamed(*events) if response["stream"] else whole(response))(handler, body)

        proxy = self.standing("--file", self.tape)
        self.upstream.script = [echo, echo]
        for stream, count in [(False, 1), (True, 2)]:
            for user, cache in [("alice", "miss"), ("bob", "hit")]:
                fields = {"user": user, "metadata": {"of": user}, "stream": stream}
                body = {"instructions": f"Use {TOKEN}.", "input": "long " * 30_000, **fields}
                reply = proxy.post(body, RESPONSES)
                found = [reply.body.count(it.encode()) for it in [user, TOKEN]]
                self.assertEqual((reply.cache, found), (cache, [2 * count, count]))
        self.assertEqual(self.files_with(TOKEN), [])

    def test_a_hit_keeps_what_the_provider_has_added_to_repeated_tools(self) -> None:
        schema = {"properties": {"page_token": {"type": "string"}}}
        tool = {"parameters": schema, "description": f"Use {TOKEN}."}
        response = {"output": [], "tools": [{**tool, "strict": True}]}
        self.upstream.script = [whole({**response, "prompt_cache_retention": "24h"})]
        proxy = self.standing("--file", self.tape)
        for retention in ["24h", "in_memory"]:
            own = {"prompt_cache_retention": retention}
            reply = proxy.post({"tools": [tool], **own}, RESPONSES)
            self.assertEqual(json.loads(reply.body), response | own)
        self.assertEqual(self.files_with(TOKEN), [])

    def test_once_is_decided_for_each_session_of_a_node(self) -> None:
        def statuses(prompts: str) -> list[int]:
            proxy = self.standing("--file", self.tape, "--policy", "once")
            return [proxy.post(ask(it)).status for it in prompts]

        self.assertEqual([statuses("ab"), statuses("ac")], [[200, 200], [200, 412]])
        self.tape.unlink()
        self.assertEqual(statuses("c"), [200])

    def test_a_tool_finds_the_answers_of_a_tape_that_names_no_tools(self) -> None:
        first = self.standing("--file", self.tape).post(ask()).body
        replay = self.standing("--file", self.tape, "--policy", "replay")
        self.assertEqual(replay.post(ask(), x_evalmesh_call="1").body, first)

    def test_a_secret_in_an_answer_is_not_recorded_and_that_is_said(self) -> None:
        def spelled(text: str) -> Behaviour:
            pieces = [text[at : at + 3] for at in range(0, len(text), 3)]
            deltas = [it for piece in pieces for it in [delta(piece), delta("x", 1, "stop")]]
            return streamed(*deltas, delta("", 0, "stop"))

        (self.home / ".env").write_text("SEARCH_API_KEY=loaded-by-the-program\n")
        with self.run_of("--file", self.tape, POSTGRES_PASSWORD="postgres") as proxy:
            for secret in [KEY, TOKEN, "loaded-by-the-program", "hunter2hunter2"]:
                self.upstream.script = [spelled(secret)]
                proxy.post(ask("password: hunter2hunter2", stream=True))
            self.assertFalse(self.tape.exists())
            self.upstream.script = [spelled("Use postgres.")]
            proxy.post(ask(stream=True))
            self.assertTrue(self.tape.exists())
        self.assertEqual(self.stderr.splitlines()[-1].count("1 not recorded"), 4)
        self.assertIn("the value of SEARCH_API_KEY", self.stderr)
        proxy = self.standing()
        for key in [KEY, "short-key1"]:
            self.upstream.script = [spelled(key)]
            replies = [proxy.post(ask(key, stream=True), x_api_key=key) for _ in range(2)]
            self.assertEqual([it.cache for it in replies], ["miss"] * 2)

    def test_a_refresh_replaces_the_answer_except_in_a_replay(self) -> None:
        proxy = self.standing("--file", self.tape)
        first, second = proxy.post(ask()).body, proxy.post(ask(), x_evalmesh_refresh="1").body
        replay = self.standing("--file", self.tape, "--policy", "replay")
        self.assertNotEqual(first, second)
        self.assertEqual(replay.post(ask(), x_evalmesh_refresh="1").body, second)

    def test_a_run_without_requests_and_a_reformatted_tape_are_named(self) -> None:
        self.assertIn("no request came", self.attempt("tape", "--file", self.tape, "true").stderr)
        for text, cause in [
            ('# ours\n{"evalmesh_tape":1}\n', "has a comment in line 1"),
            ('{\n  "evalmesh_tape": 1\n}\n', "was pretty-printed"),
        ]:
            self.tape.write_text(text)
            self.assertIn(cause, self.attempt("tape", "--file", self.tape, "true").stderr)
