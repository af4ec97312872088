"""What the SDKs of Azure, Gemini and Ollama need, and those of Node that read no variable."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from harness import CHAT, KEY, Case, ask
from test_replay import post, whole
from upstream import Handler

SDKS = Path(os.environ["SDKS"])
AZURE, GEMINI, OLLAMA = "AZURE_OPENAI_ENDPOINT", "GOOGLE_GEMINI_BASE_URL", "OLLAMA_HOST"
DEPLOYED = f"/openai/deployments/GPT4oProduction{CHAT}?api-version=1"
REPLAY = ("--policy", "replay")
# `ask` returns the status and the body of the answer to a request.
PRELUDE = """
const body = JSON.stringify({ model: "gpt", messages: [] });
const ask = async (url, init = { method: "POST", body }) => {
  const response = await fetch(url, init);
  return `${response.status} ${await response.text()}`;
};
"""


class Node(Case):
    def node(self, code: str, *options: str, **env: str) -> list[str]:
        script = f"{PRELUDE} (async () => {{ {code} }})()"
        words = ["tape", "--file", self.tape, *options, "--", "node", "-e", script]
        return self.evalmesh(*words, NODE_PATH=str(SDKS / "node_modules"), **env).splitlines()

    def azure(self, fields: str, *options: str, **env: str) -> list[str]:
        code = f"""
        const client = new (require("openai").AzureOpenAI)({{ apiVersion: "1", {fields} }});
        const call = client.chat.completions.create({{ model: "GPT4oProduction", messages: [] }});
        console.log(await call.then((it) => it.id, (error) => error.message));
        """
        self.upstream.script = [whole({"id": "answer", "choices": []})]
        return self.node(code, *options, OPENAI_BASE_URL="", **env)

    def test_the_client_for_azure_reaches_azure_or_nothing(self) -> None:
        env = {"AZURE_OPENAI_API_KEY": KEY, "OPENAI_API_BASE": f"{self.upstream.url}/other"}
        self.assertIn(f"set {AZURE}", self.azure("", **env)[0])
        self.assertEqual(self.azure("", **env, **{AZURE: self.upstream.url}), ["answer"])
        # CI has neither the endpoint nor the key, and the path is redacted on the tape.
        for fields in ["", f"baseURL: null, endpoint: process.env.{AZURE}"]:
            self.assertEqual(self.azure(fields, *REPLAY), ["answer"])
        self.assertEqual([it.path for it in self.upstream.seen], [DEPLOYED])

    def test_a_token_provider_gets_no_placeholder_key(self) -> None:
        fields = "azureADTokenProvider: async () => 'made0up0token'"
        self.assertEqual(self.azure(fields, **{AZURE: self.upstream.url}), ["answer"])
        self.assertEqual(self.azure(fields, *REPLAY), ["answer"])

    def test_fetch_reaches_a_named_upstream_through_the_proxy(self) -> None:
        url = f"{self.upstream.url}/v1{CHAT}"
        code = f"""
        console.log(await ask("{url}"));
        console.log(await ask(new Request("{url}", {{ method: "POST", body }}), {{}}));
        console.log(await ask("{self.upstream.url}/health", {{}}), process.title);
        """
        first = self.node(code, NODE_OPTIONS="--title=own")
        self.assertEqual(self.node(code, *REPLAY, NODE_OPTIONS="--title=own"), first)
        self.assertRegex(first[2], "^200 .* own$")
        self.assertEqual([it.path for it in self.upstream.seen[2:]], ["/health"] * 2)

    def test_no_call_of_a_model_leaves_a_replay(self) -> None:
        cases = {
            "http://localhost:11434/api/chat": "is not recorded",
            "https://generativelanguage.googleapis.com/v1/models/g:countTokens": "is not recorded",
            f"https://made-up.openai.azure.com{DEPLOYED}": "is not recorded",
            f"https://model.test/v1{CHAT}": "model.test is no upstream",
            "https://model.test/v1/responses": "model.test is no upstream",
        }
        code = f"for (const url of {json.dumps(list(cases))}) console.log((await ask(url)).trim())"
        for line, why in zip(self.node(code, *REPLAY), cases.values(), strict=True):
            self.assertRegex(line, f"^412 .*{why}")

    def test_a_process_that_outlives_a_recording_still_works(self) -> None:
        with self.run_of("--file", self.tape) as proxy:
            pass
        code = f'{PRELUDE} ask("{self.upstream.url}/v1{CHAT}").then(console.log)'
        self.assertRegex(subprocess.check_output(["node", "-e", code], env=proxy.env), b"^200")

    def test_equal_requests_keep_their_order(self) -> None:
        code = f"""
        const url = process.env.OPENAI_BASE_URL + "{CHAT}";
        const all = Array.from({{ length: 16 }}, () => fetch(url, {{ method: "POST", body }}));
        for (const it of await Promise.all(all)) console.log(it.headers.get("x-evalmesh-sample"));
        """
        for options in [(), REPLAY]:
            self.assertEqual(self.node(code, *options), [str(it) for it in range(16)])


class Providers(Case):
    def setUp(self) -> None:
        super().setUp()
        self.env |= dict.fromkeys([AZURE, GEMINI, OLLAMA], self.upstream.url)

    def test_a_redirect_by_the_python_client_keeps_the_key_of_azure(self) -> None:
        code = f"""if True:
        import os, openai
        from evalmesh import _models
        _models.redirect = lambda url: url.replace("https://a.test", os.environ["{AZURE}"])
        _models.install()
        client = openai.AzureOpenAI(azure_endpoint="https://a.test", api_version="1")
        client.chat.completions.create(model="d", messages=[])
        """
        source = Path(__file__).parents[2] / "clients/python/src"
        words = ["tape", "--file", self.tape, SDKS / "venv/bin/python", "-Bc", code]
        self.evalmesh(*words, PYTHONPATH=str(source), AZURE_OPENAI_API_KEY=KEY)
        self.assertEqual(self.upstream.seen[0].headers["api-key"], KEY)

    def test_lists_change_and_operations_are_polled(self) -> None:
        def polls(url: str, count: int) -> list[Any]:
            return [json.loads(post(url, None, method="GET").body)["n"] for _ in range(count)]

        self.upstream.script = [whole({"n": it}) for it in range(4)]
        with self.run_of("--file", self.tape) as proxy:
            self.assertEqual(polls(f"{proxy.env[OLLAMA]}/api/tags", 2), [0, 1])
            self.assertEqual(polls(f"{proxy.env[GEMINI]}/v1beta/models/v/operations/1", 2), [2, 3])
        self.assertNotIn("operations", self.tape.read_text())
        with self.run_of("--file", self.tape, *REPLAY) as proxy:
            self.assertEqual(polls(f"{proxy.env[OLLAMA]}/api/tags", 4), [0, 1, 1, 1])

    def test_an_exported_key_stays_off_the_tape(self) -> None:
        with self.run_of("--file", self.tape, SEARCH_KEY="made0up0search0key") as proxy:
            proxy.post(ask("use made0up0search0key"))
        self.assertIn("use <secret>", self.tape.read_text())

    def test_a_context_with_the_tokens_of_a_secret_is_not_recorded(self) -> None:
        self.upstream.script = [whole({"done": True, "context": [it]}) for it in range(3)]
        with self.run_of("--file", self.tape, DB_PASSWORD="made-up-9") as proxy:
            url = f"{proxy.env[OLLAMA]}/api/generate"
            for fields in [{"prompt": "log in with made-up-9"}, {"context": [0]}, {"prompt": "hi"}]:
                self.assertEqual(post(url, {"stream": False, **fields}).status, 200)
        self.assertEqual(len(self.tape.read_text().splitlines()[1:]), 1)
        self.assertIn("`context` has the tokens of a secret, the value of DB_PASSWORD", self.stderr)

    def test_an_upload_goes_on_through_the_proxy(self) -> None:
        path = "/upload/v1beta/files?upload_id=1"

        def start(handler: Handler, _: bytes) -> None:
            handler.send_json(200, {}, x_goog_upload_url=self.upstream.url + path)

        self.upstream.script = [start]
        with self.run_of("--file", self.tape) as proxy:
            reply = post(f"{proxy.env[GEMINI]}/upload/v1beta/files", {})
        self.assertEqual(reply.headers["x-goog-upload-url"], proxy.env[GEMINI] + path)

    def test_a_trailing_slash_is_kept(self) -> None:
        self.upstream.script = [whole({"choices": []})] * 2
        with self.run_of("--file", self.tape, **{AZURE: f"{self.upstream.url}/"}) as proxy:
            for path in [DEPLOYED, DEPLOYED[1:]]:
                self.assertEqual(post(proxy.env[AZURE] + path, ask()).cache, "miss")
        self.assertEqual([it.path for it in self.upstream.seen], [DEPLOYED] * 2)

    def test_the_api_of_openai_at_other_providers(self) -> None:
        self.upstream.script = [whole({"choices": []})] * 2
        with self.run_of("--file", self.tape) as proxy:
            for name, prefix in [(GEMINI, "/v1beta/openai"), ("ANTHROPIC_BASE_URL", "/v1")]:
                self.assertEqual(post(proxy.env[name] + prefix + CHAT, ask()).cache, "miss")

    def test_other_forms_of_a_line_in_a_dotenv_file(self) -> None:
        url = self.env.pop("OPENAI_BASE_URL")
        for start in ["OPENAI_BASE_URL: ", "export\tOPENAI_BASE_URL=", "'OPENAI_BASE_URL'="]:
            (self.home / ".env").write_text(start + url)
            done = self.attempt("tape", "--file", self.tape, "true")
            self.assertIn("OPENAI_BASE_URL is taken from", done.stderr, start)
