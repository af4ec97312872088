"""The pytest plugin and the example, with the SDKs of model providers."""

import subprocess
import sys
from pathlib import Path

import pytest
from support import PROGRAM, ROOT, evalmesh_command, python

import evalmesh

TOOLS = """
import os, pytest, evalmesh

@evalmesh.tool(observed=True)
def ask(prompt):
    with open("runs", "a") as runs:
        runs.write(".")
    return {"prompt": prompt, "number": len(open("runs").read())}

@pytest.mark.tape
@pytest.mark.parametrize("name", ["a/b", "a:b"])
def test_ask(name):
    for prompt in os.environ["PROMPTS"].split():
        assert ask(prompt)["prompt"] == prompt

def test_unmarked():
    assert "EVALMESH_TAPE" not in os.environ
"""

MODELS = """
import pytest, anthropic, openai

@pytest.mark.tape("models.jsonl", upstreams={"openai": "%(url)s/v1", "anthropic": "%(url)s"})
def test_models():
    ask = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}
    for number in (1, 2):
        completion = openai.OpenAI().chat.completions.create(**ask)
        assert completion.choices[0].message.content == f"answer {number}: hi"
    message = anthropic.Anthropic().messages.create(max_tokens=9, **ask)
    assert message.content[0].text == "answer 3: hi"
"""


def test_record_modes(pytester, monkeypatch):
    def run(mode: str | None, prompts: str, passes: bool, runs: int) -> pytest.RunResult:
        monkeypatch.setenv("PROMPTS", prompts)
        Path("runs").write_text("")
        result = pytester.runpytest_subprocess(*[f"--record-mode={mode}"] * bool(mode))
        result.assert_outcomes(passed=3 if passes else 1, failed=0 if passes else 2)
        assert len(Path("runs").read_text()) == runs
        return result

    def tapes() -> dict[Path, str]:
        return {path: path.read_text() for path in Path("tapes/test_it").glob("*")}

    pytester.makepyfile(test_it=TOOLS)
    run(None, "one", False, 0).stdout.fnmatch_lines(["*--record-mode=new_episodes*"])
    assert not tapes()
    run("once", "one", True, 2)
    recorded = tapes()
    assert len(recorded) == 2
    run("none", "one", True, 0)
    run("once", "one two", False, 0)
    assert tapes() == recorded
    run("new_episodes", "one two", True, 2)
    run("all", "one", True, 2)
    assert all('"two"' in text for text in tapes().values())
    run("rewrite", "one", True, 2)
    monkeypatch.setenv("EVALMESH_TAPE_POLICY", "replay")
    run("new_episodes", "one two", False, 0)
    assert tapes() == recorded


def test_once_decides_anew_for_each_process_of_a_background_node(data, monkeypatch):
    source = """
import os
@evalmesh.tool(observed=True, policy="once", tape="tape.jsonl", key=None)
def ask(prompt): return prompt
for prompt in os.environ["PROMPTS"].split():
    try:
        print(ask.answer(prompt).origin == "computed")
    except evalmesh.Missing:
        print("missing")
"""

    def run(prompts: str) -> list[str]:
        monkeypatch.setenv("PROMPTS", prompts)
        return python(source).split()

    assert run("a b") == ["True", "True"]
    assert run("a c") == ["False", "missing"]
    Path("tape.jsonl").unlink()
    assert run("a c") == ["True", "True"]


def test_model_calls_are_replayed_without_a_key(pytester, monkeypatch, model):
    pytester.makepyfile(MODELS % {"url": model.url})
    with monkeypatch.context() as patch:
        patch.setenv("OPENAI_API_KEY", "sk-planted-0123456789")
        patch.setenv("ANTHROPIC_API_KEY", "sk-planted-0123456789")
        pytester.runpytest_subprocess("--record-mode=once").assert_outcomes(passed=1)
    assert "planted" not in Path("models.jsonl").read_text()
    pytester.runpytest_subprocess().assert_outcomes(passed=1)
    assert len(model.requests) == 3


def test_the_example_calls_nothing_on_a_second_node(fleet, model, monkeypatch):
    def run(data: str, checkout: str, text: str) -> tuple[str, int, int]:
        """The agent's answer, and how often it called the model and its tools."""
        Path(checkout).mkdir()
        Path(checkout, "notes.txt").write_text(text)
        monkeypatch.setenv("EVALMESH_DATA", data)
        agent = [sys.executable, ROOT / "examples/python_agent.py", "m", "What is noted?"]
        before = len(model.requests)
        done = subprocess.run(
            [PROGRAM, "tape", "--", *agent],
            cwd=checkout,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        tools = [line for line in done.stderr.splitlines() if line.startswith("ran ")]
        return done.stdout, len(model.requests) - before, len(tools)

    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    assert run(fleet[0], "first", "milk") == ('answer 3: "milk"\n', 3, 2)
    assert run(fleet[1], "second", "milk") == ('answer 3: "milk"\n', 0, 0)
    assert run(fleet[1], "edited", "eggs") == ('answer 4: "eggs"\n', 1, 1)


ASK = """
import json, os, urllib.request

def ask(text, base=None):
    body = json.dumps({"model": "m", "messages": [{"role": "user", "content": text}]}).encode()
    url = (base or os.environ["OPENAI_BASE_URL"]) + "/chat/completions"
    return json.load(urllib.request.urlopen(url, body))["choices"][0]["message"]["content"]
"""

CLIENTS = """
import functools, os, subprocess, sys, openai, pytest
from ask import ask

at_import = openai.OpenAI()
on_first_use = functools.cache(lambda: os.environ["OPENAI_BASE_URL"])

def both(text):
    at_import.chat.completions.create(model="m", messages=[{"role": "user", "content": text}])
    ask(text + " again", on_first_use())

@pytest.fixture(scope="session")
def index():
    subprocess.run([sys.executable, "-c", "import ask; ask.ask('child')"], check=True)
    yield ask("set up")
    ask("tear down")

@pytest.mark.tape
def test_one(index):
    both("one")

@pytest.mark.tape
def test_two(index):
    both("two")

def test_unmarked():
    assert "/proxy/" not in os.environ["OPENAI_BASE_URL"]
    both("live")
"""


def test_each_call_is_on_the_tape_of_its_test_or_fixture(pytester, monkeypatch, model):
    pytester.makepyfile(ask=ASK, test_it=CLIENTS)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    result = pytester.runpytest_subprocess("--record-mode", "once")
    result.assert_outcomes(passed=3)
    result.stdout.fnmatch_lines(["evalmesh: 0 hits, 7 misses, 0 tokens saved"])
    calls = {it.stem: it.read_text().count("\n") - 1 for it in Path("tapes/test_it").iterdir()}
    assert calls == {"fixture-index": 3, "test_one": 2, "test_two": 2}
    monkeypatch.delenv("OPENAI_API_KEY")
    pytester.runpytest_subprocess("-k", "two or unmarked").assert_outcomes(passed=2)
    assert [it["messages"][0]["content"] for it in model.requests[9:]] == ["live", "live again"]


def test_an_own_option_and_a_key_that_the_test_has_loaded(pytester, monkeypatch, model):
    pytester.makeconftest('def pytest_addoption(parser): parser.addoption("--record-mode")')
    test = """
        import os, pytest
        from ask import ask

        @pytest.mark.tape
        def test_it():
            os.environ["SEARCH_API_KEY"] = "loaded-meanwhile"
            ask("repeat loaded-meanwhile")
    """
    pytester.makepyfile(ask=ASK, test_it=test)
    Path(".env").write_text(f"OPENAI_BASE_URL={model.url}/v1\n")
    result = pytester.runpytest_subprocess("--record-mode=live", "--evalmesh-record-mode=once")
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*not on the tape*a secret, the value of SEARCH_API_KEY"])
    assert len(model.requests) == 1 and not Path("tapes").exists()


ESCAPES = """
import concurrent.futures, os, subprocess, sys, threading, httpx2, pytest
from ask import ask

URL = os.environ["URL"]
at_import = httpx2.Client(base_url=URL, proxy="http://127.0.0.1:1")
pool, has_ended = concurrent.futures.ThreadPoolExecutor(1), threading.Event()
late = threading.Thread(target=lambda: has_ended.wait() and print(ask("late", URL)))
SERVER = "import sys, ask\\nfor line in sys.stdin: print(ask.ask(line.strip()))"

def test_unmarked_before():
    assert "OPENAI_BASE_URL" not in os.environ

@pytest.mark.tape
def test_loader():
    assert "/proxy/" in os.environ.setdefault("OPENAI_BASE_URL", URL.replace("local", "Local"))
    late.start()
    pool.submit(ask, "pool").result()
    body = {"model": "m", "messages": [{"role": "user", "content": "at import"}]}
    at_import.post("chat/completions", json=body).raise_for_status()

@pytest.fixture
def answer():
    return ask("fixture")

def test_order(answer, evalmesh_tape):
    assert "ANTHROPIC_API_KEY" not in os.environ or os.environ["EVALMESH_TAPE_POLICY"] == "replay"

@pytest.fixture(scope="module")
def app():
    os.environ["OPENAI_BASE_URL"] = URL
    ask("wide")
    assert os.system(f"{sys.executable} -c 'import ask; ask.ask(1)'") == 0
    with subprocess.Popen([sys.executable, "-uc", SERVER], stdin=-1, stdout=-1, text=True) as it:
        yield lambda text: print(text, file=it.stdin, flush=True) or it.stdout.readline()

@pytest.mark.tape
@pytest.mark.parametrize("number", [1, 2])
def test_app(app, number):
    assert app("app") == f"answer {5 + number}: app\\n"

def test_unmarked(app):
    has_ended.set()
    late.join()
    assert app("live") and pool.submit(ask, "live").result()
"""


def test_no_call_escapes_its_tape(pytester, monkeypatch, model):
    pytester.makepyfile(ask=ASK, test_it=ESCAPES)
    monkeypatch.setenv("URL", f"{model.url}/v1".replace("127.0.0.1", "localhost"))
    pytester.runpytest_subprocess("--record-mode=once").assert_outcomes(passed=6)
    calls = {it.stem: it.read_text().count("\n") - 1 for it in Path("tapes/test_it").iterdir()}
    of_app = {"fixture-app": 2, "test_app[1]": 1, "test_app[2]": 1}
    assert calls == {"test_loader": 3, "test_order": 1, **of_app}
    model.requests.clear()
    pytester.runpytest_subprocess("-k", "not 1").assert_outcomes(passed=5)
    assert [it["messages"][0]["content"] for it in model.requests] == ["live", "live"]


def test_an_answer_that_the_last_test_has_left_is_recorded(pytester, monkeypatch):
    test = """
        import http.server, os, threading, time, urllib.request, pytest

        class Slow(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(2)
                self.wfile.write(b"HTTP/1.0 200\\r\\ncontent-type: text/event-stream\\r\\n\\r\\n")
                for data in [b'{"choices": [{"finish_reason": "stop"}]}', b"[DONE]"]:
                    self.wfile.write(b"data: %s\\n\\n" % data)
                    time.sleep(0.3)

        server = http.server.HTTPServer(("127.0.0.1", 0), Slow)
        threading.Thread(target=server.handle_request, daemon=True).start()

        @pytest.mark.tape("tape.jsonl", {"openai": f"http://127.0.0.1:{server.server_port}"})
        def test_it():
            url = os.environ["OPENAI_BASE_URL"] + "/completions"
            with urllib.request.urlopen(url, b"{}") as it:
                it.readline()
    """
    pytester.makepyfile(test)
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    pytester.runpytest_subprocess("--record-mode=once").assert_outcomes(passed=1)
    assert "[DONE]" in Path("tape.jsonl").read_text()


def test_a_hit_of_a_tool_leaves_the_other_answers_as_they_were(data, model, monkeypatch):
    source = """
import concurrent.futures, evalmesh

@evalmesh.tool(observed=True, key=None)
def draft():
    return ask("a"), concurrent.futures.ThreadPoolExecutor().submit(ask, "a").result()

os.environ["SEARCH_API_KEY"] = "set-by-the-program"
if os.environ["EVALMESH_TAPE_POLICY"] == "normal":
    ask("repeat set-by-the-program")
print(draft(), ask("a"))
"""
    Path("draft.py").write_text(ASK + source)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    command = ["tape", "--file", "tape.jsonl", "--policy"]
    runs = {
        evalmesh_command(*command, it, sys.executable, "draft.py") for it in ["normal", "replay"]
    }
    assert [it.strip() for it in runs] == ["('answer 2: a', 'answer 3: a') answer 4: a"]
    assert "set-by" not in Path("tape.jsonl").read_text()


@pytest.mark.parametrize("form", [lambda it: bytes([it]), lambda it: ("token", chr(it))])
def test_a_password_in_bytes_or_tuples_stays_off_the_tape(node, form):
    @evalmesh.tool(observed=True, tape="tape.jsonl", key=None)
    def spell(password):
        yield from map(form, password)

    with pytest.warns(Warning, match="not on the tape.*the value of password"):
        list(spell(b"correct horse"))
    assert not Path("tape.jsonl").exists()


def test_samples_and_a_refresh_reach_the_model(data, model, monkeypatch):
    source = """
import concurrent.futures, sys, evalmesh

@evalmesh.tool(observed=True)
def vote(in_thread):
    if in_thread:
        return concurrent.futures.ThreadPoolExecutor().submit(ask, "b").result()
    return ask("a")

tool = {"first": vote, "sample": vote.sample(1), "refresh": vote.options(policy="write-only")}
print(tool[sys.argv[1]](False), tool[sys.argv[1]](True), sep="\\n")
"""
    Path("vote.py").write_text(ASK + source)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    command = ["tape", "--file", "tape.jsonl", "--", sys.executable, "vote.py"]
    answers = [evalmesh_command(*command, it) for it in ["first", "sample", "refresh"]]
    assert len(set("".join(answers).splitlines())) == 6


def test_secret_parameters_stay_out_of_files(data):
    def query(sql, password, max_tokens, api_key="ignored-and-secret"):
        return {"password": password, "api_key": api_key}.get(sql, 1)

    tool = evalmesh.tool(observed=True, ignore=["api_key"])(query)
    taped = tool.options(tape="tape.jsonl")
    assert tool("select", "horse", 7) == taped("select", "horse", 7) == 1
    for name in ["password", "api_key"]:
        with pytest.warns(Warning, match=f"not on the tape.*the value of {name}"):
            taped(name, "battery staple", 7, "ignored-and-secret")
    for file in [Path("tape.jsonl"), Path(data, "tool-arguments")]:
        assert b'["select","<secret>",7]' in file.read_bytes()
    assert Path("tape.jsonl").read_text().count("\n") == 2


def test_a_replay_needs_no_key_that_a_tool_has_read(node, monkeypatch):
    @evalmesh.tool(observed=True, tape="tape.jsonl")
    def settings(call: evalmesh.Call):
        return [bool(call.env("SEARCH_API_KEY")), call.env("MAX_TOKENS")]

    monkeypatch.setenv("SEARCH_API_KEY", "only-on-this-machine")
    monkeypatch.setenv("MAX_TOKENS", "5")
    settings()
    monkeypatch.delenv("SEARCH_API_KEY")
    monkeypatch.setenv("EVALMESH_TAPE_POLICY", "replay")
    assert settings() == [True, "5"]
    monkeypatch.delenv("MAX_TOKENS")
    with pytest.raises(evalmesh.Missing, match="MAX_TOKENS"):
        settings()


ELSEWHERE = """
import concurrent.futures, os, subprocess, unittest.mock, anthropic, evalmesh, pytest
from ask import ask

POOL, BASE = concurrent.futures.ProcessPoolExecutor(1), os.environ["OPENAI_BASE_URL"]
at_import = anthropic.Anthropic()
paid = evalmesh.tool(observed=True, version=1, name="paid")(lambda: ask("tool", BASE))

@pytest.fixture(scope="module", params=["a", "b"])
def trial():
    return ask("trial")

@pytest.mark.tape
def test_pool(trial):
    POOL.submit(ask, "pool", BASE).result()

def test_unmarked():
    POOL.submit(ask, "live").result()

@pytest.mark.tape
def test_others():
    with unittest.mock.patch.dict(os.environ, clear=True):
        assert paid.answer().id
    body = "{messages: [{role: 'user', content: 'node'}], model: 'm'}"
    request = "{method: 'POST', body: JSON.stringify(%s)}" % body
    subprocess.run(["node", "-e", f"fetch('{BASE}/chat/completions', {request})"], check=True)
    at_import.messages.create(model="m", max_tokens=9, messages=[{"role": "user", "content": "a"}])
"""


def test_workers_children_and_each_set_up_of_a_fixture_have_tapes(pytester, monkeypatch, model):
    pytester.makepyfile(ask=ASK, test_it=ELSEWHERE)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    monkeypatch.setenv("ANTHROPIC_BASE_URL", model.url)
    monkeypatch.setenv("ANTHROPIC_API_KEY", "unused")
    pytester.runpytest_subprocess("--record-mode=once").assert_outcomes(passed=4)
    calls = {it.stem: it.read_text().count("\n") - 1 for it in Path("tapes/test_it").iterdir()}
    once = [f"{name}[{it}]" for name in ("fixture-trial", "test_pool") for it in "ab"]
    assert calls == {**dict.fromkeys(once, 1), "test_others": 4}
    monkeypatch.delenv("ANTHROPIC_API_KEY")
    pytester.runpytest_subprocess().assert_outcomes(passed=4)
    assert [it["messages"][0]["content"] for it in model.requests[8:]] == ["live"]


def test_a_tool_that_has_expired_or_was_forgotten_asks_its_model_again(data, monkeypatch, model):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    source = ASK + "import evalmesh\nnews = evalmesh.tool(observed=True, version=1)(ask)\n"
    steps = ["news('a')", "news.options(max_age=0)('a')", "news.forget('a'), news('a')"]
    for calls, step in enumerate(steps, 1):
        subprocess.run([PROGRAM, "tape", "--", sys.executable, "-c", source + step], check=True)
        assert len(model.requests) == calls
    refresh = "news('b'), news.options(policy='write-only')('b')"
    edited = source.replace("version=1", "version=2") + "assert news('b') == 'answer 5: b'"
    for program in (source + refresh, edited):
        subprocess.run([PROGRAM, "tape", "--", sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("form", ["url", "wide", "lines"])
def test_a_secret_in_another_form_stays_off_the_tape(node, form):
    @evalmesh.tool(observed=True, version=1, key=None, name=form, tape="tape.jsonl")
    def repeat(password):
        lines = [f'data: {{"text": "{it}"}}' for it in (password[:5], password[5:])]
        others = {"url": password.replace("@", "%40"), "wide": password.encode("utf-32-le")}
        yield from lines if form == "lines" else [others[form]]

    with pytest.warns(evalmesh.CacheWarning, match="not on the tape.*secret"):
        list(repeat("Zebra01@horse"))


def test_a_server_that_an_earlier_test_or_a_childs_variable_names(pytester, model):
    test = f"""
        import subprocess, sys, pytest
        from ask import ask

        pytestmark, URL = pytest.mark.tape, "{model.url}/v1"

        def test_child():
            child = [sys.executable, "-c", "import ask; ask.ask('a')"]
            subprocess.run(child, env=dict(OPENAI_BASE_URL=URL), check=True)

        def test_earlier(monkeypatch):
            monkeypatch.setenv("OPENAI_BASE_URL", URL)

        def test_later():
            ask("b", URL)
    """
    pytester.makepyfile(ask=ASK, test_it=test)
    for _ in range(2):
        pytester.runpytest_subprocess("--record-mode=once").assert_outcomes(passed=3)
    pytester.runpytest_subprocess("-k", "later").assert_outcomes(passed=1)
    assert len(model.requests) == 2


def test_all_that_a_wider_fixture_does_is_on_its_tape(pytester, monkeypatch, model):
    test = """
        import threading, pytest
        from ask import ask

        go = threading.Event()
        thread = threading.Thread(target=lambda: go.wait() and ask("thread"))

        @pytest.fixture(scope="module")
        def factory(request):
            ask("set-up"), thread.start()
            return lambda: request.addfinalizer(lambda: ask("finalizer"))

        def test_plain(factory): pass

        @pytest.mark.tape
        def test_taped(request): request.getfixturevalue("factory")()

        def test_unrelated(): go.set(), thread.join()
    """
    pytester.makepyfile(ask=ASK, test_it=test)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    for _ in range(2):
        pytester.runpytest_subprocess("--record-mode=once").assert_outcomes(passed=3)
        assert len(model.requests) == 3


def test_a_key_that_a_tool_loads_or_is_given(node, monkeypatch):
    @evalmesh.tool(observed=True, version=1, key=None, tape="tape.jsonl")
    def loads(api_key):
        monkeypatch.setenv("SEARCH_API_KEY", "loaded-0123456789")
        return None if api_key else "loaded-0123456789"

    with pytest.warns(evalmesh.CacheWarning, match="not on the tape.*SEARCH_API_KEY"):
        loads(None)
    with pytest.warns(evalmesh.CacheWarning, match="needs the same API key"):
        loads("loaded-0123456789")
