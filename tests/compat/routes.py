"""Observes the HTTP routes of node `a` for facts.py: the JSON API, the model proxy and metrics."""

import contextlib
import json
import re

from harness import GUESTS, UPSTREAM, request

# The values of other labels are ids, names, versions and bounds of buckets.
LABELS_WITH_FIXED_VALUES = ["kind", "source", "reason", "state"]
PROXY_HEADERS = ["x-evalmesh-cache", "x-evalmesh-sample"]


class Client:
    """Sends real requests below one URL, and collects what the responses show."""

    def __init__(self, cases, url, token=None):
        self.cases, self.url, self.token = cases, url, token

    @contextlib.contextmanager
    def open(self, case, path, body=None, headers=None):
        method = "GET" if body is None else "POST"
        with request(method, self.url + path, body, self.token, headers) as response:
            self.cases.facts.add(f"status {response.status}: {case}")
            for name in filter(response.getheader, PROXY_HEADERS):
                self.says(case, f"header {name}={response.getheader(name)}")
            yield response

    def says(self, case, what):
        self.cases.facts.add(f"says {what}: {case}")

    def json(self, case, path, body=None):
        with self.open(case, path, body) as response:
            value = json.loads(response.read() or "{}")
        self.cases.fields(case, value)
        if "error" in value:
            self.says(case, f"error {value['error'].get('kind')}")
        return value

    def read(self, case, path, body=None, headers=None):
        with self.open(case, path, body, headers) as response:
            return response.read().decode()

    def events(self, case, path, body):
        """Yields the name and the data of each server-sent event."""
        with self.open(case, path, body) as response:
            for line in response:
                field, _, rest = line.decode().strip().partition(": ")
                if field == "event":
                    name = rest
                    self.says(case, f"event {name}")
                elif field == "data":
                    data = json.loads(rest)
                    self.cases.fields(f"{case}, {name}", data)
                    if name == "error":
                        self.says(case, f"error {data.get('kind')}")
                    yield name, data

    def call(self, case, body, compute=lambda claim: None):
        """Calls a tool. If it gets the claim, it runs `compute`, and commits."""
        for name, data in self.events(case, "/v1/calls", body):
            if name == "claim":
                compute(data["claim"])
                # An accepted commit ends the call. After any other, nothing more would come.
                if self.json("commit", f"/v1/claims/{data['claim']}/commit", {"value": "result"}):
                    return


def connect(cases):
    door = cases.mesh.json("api")
    return Client(cases, door["url"], door["token"])


def api(cases):
    client = connect(cases)
    client.json("GET /v1/status", "/v1/status")
    client.json("an unknown route", "/v1/no-such-route")
    Client(cases, client.url, "wrong").json("a wrong token", "/v1/status")
    cases.facts.update(described(json.loads(client.read("GET /v1/openapi.json",
                                                        "/v1/openapi.json"))))
    tools(client)

    least = {"module": str(GUESTS / "rot13.wasm")}
    most = {"module": str(GUESTS / "wordfreq.wasm"), "entry": "", "args": ["1"], "env": {"A": "b"},
            "stdin": {"$bytes": "aGk="}, "timeout": 600}
    inputs = [{"args": ["2"], "stdin": "a b"}, {}]
    trap = {"module": str(cases.mesh.project / "trap.wasm")}
    for case, path, body in [
        ("a program with the required fields", "/v1/programs", least),
        ("a program with all fields", "/v1/programs", most),
        ("a program that traps", "/v1/programs", trap),
        ("a malformed program", "/v1/programs", {"module": {"$bytes": "aGk="}}),
        ("a map with all fields", "/v1/map", {**most, "args": [], "inputs": inputs}),
        ("a map of a malformed program", "/v1/map", {"module": {"$bytes": "aGk="}, "inputs": [{}]}),
    ]:
        list(client.events(case, path, body))


def tools(client):
    project = client.cases.mesh.project
    least = {"name": "least", "identity": "example.com/tool", "dir": str(project)}
    tagged = [{"$bytes": "aGk="}, {"$float": "inf"}, {"$int": "9007199254740993"},
              {"$map": [[1, "a"]]}, {"$set": [1, 2]}]
    # An outer call hits only if its client describes the inner tool. 490660e6 ignores that.
    inner = {"name": "least", "identity": least["identity"], "class": "pure"}
    described = {"=tool least": json.dumps([inner])}
    most = {**least, "name": "most", "version": 1, "keys": [1], "class": "observed", "sample": 1,
            "policy": "normal", "run": "run", "max_age": 86400, "scope": "scope",
            "accept": "members", "strict": True, "env": {"MODE": "fast", **described},
            "stream": True, "arguments": tagged}

    def compute(claim):
        path = f"/v1/claims/{claim}"
        for kind, name in [("file", "probe"), ("list", "home"), ("glob", "pro*"), ("exists", "a")]:
            client.json(f"read of the kind {kind}", f"{path}/read", {"kind": kind, "path": name})
        client.json("read of a missing file", f"{path}/read", {"kind": "file", "path": "missing"})
        client.json("read of a variable", f"{path}/read",
                    {"kind": "env", "name": "MODE", "value": "fast"})
        client.json("items", f"{path}/items", {"items": [tagged]})
        env = {**described, "=variant": json.dumps(inner)}
        client.call("a nested call", {**least, "class": "pure", "parent": claim, "env": env})

    def read_the_clock(claim):
        client.json("read of the clock", f"/v1/claims/{claim}/read", {"kind": "volatile"})

    (project / "home").mkdir()
    (project / "home/file").touch()
    client.call("a call with the required fields", least, read_the_clock)
    client.call("a call with all fields", most, compute)
    client.call("a call that hits", most)
    client.call("a call that needs variables", {**most, "env": {}})
    client.json("forget that needs variables", "/v1/forget", {**most, "env": {}})
    client.json("forget", "/v1/forget", most)
    client.call("a miss under replay", {**most, "policy": "replay"})
    client.call("a call with a tape", {**most, "tape": str(project / "api.jsonl")})
    for name in ["tracked", "pure", "observed", "volatile", "effectful"]:
        client.call(f"a call of the class {name}", {**least, "name": name, "class": name})
    for name in ["read-only", "write-only", "disabled", "once"]:
        client.call(f"a call with the policy {name}", {**least, "name": name, "policy": name})
    client.json("a call with a damaged tape", "/v1/calls", {**most, "tape": str(project / "probe")})
    client.json("a call without a name", "/v1/calls", {})
    client.json("a claim that has ended", "/v1/claims/0/commit", {"value": 1})


def described(document):
    """What an OpenAPI document says. Only routes and fields count, not the names of components."""

    def walk(place, item):
        while "$ref" in item:
            steps, item = item["$ref"].split("/")[1:], document
            for step in steps:
                item = item[step]
        yield place
        types = item.get("type", [])
        for name in [types] if isinstance(types, str) else types:
            yield f"{place} is {name}"
        for value in [*item.get("enum", []), *([item["const"]] if "const" in item else [])]:
            yield f"{place} may be {value}"
        if "default" in item:
            yield f"{place} defaults to {item['default']}"
        for media, content in item.get("content", {}).items():
            yield from walk(f"{place} {media} body", content["schema"])
        for name, inner in item.get("properties", {}).items():
            yield from walk(f"{place}.{name}", inner)
        for inner in item.get("oneOf", []):
            yield from walk(place, inner)
        if "items" in item:
            yield from walk(f"{place}[]", item["items"])

    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"openapi {method.upper()} {path}"
            yield f"{route} is named {operation['operationId']}"
            if "requestBody" in operation:
                yield from walk(f"{route} request", operation["requestBody"])
            for status, response in operation["responses"].items():
                # All routes have the same errors.
                place = "openapi error" if status == "default" else f"{route} {status}"
                yield from walk(place, response)


def proxy(cases):
    def session(case, **options):
        body = {"upstreams": {"openai": UPSTREAM, "anthropic": UPSTREAM}, **options}
        urls = connect(cases).json(case, "/proxy/sessions", body)["env"]
        return Client(cases, urls["OPENAI_BASE_URL"]), Client(cases, urls["ANTHROPIC_BASE_URL"])

    connect(cases).json("a proxy session without fields", "/proxy/sessions", {})
    asked, chat = {"model": "small"}, "/chat/completions"
    for turn, policy in [("new", "normal"), ("recorded", "replay")]:
        openai, anthropic = session("a proxy session", policy=policy, timeout=600)
        for client, path in [(openai, chat), (openai, "/responses"), (openai, "/embeddings"),
                             (anthropic, "/v1/messages")]:
            client.read(f"a {turn} model call to {path}", path, asked)
        openai.read(f"a {turn} stream of a model", chat, {**asked, "stream": True})
        openai.read(f"a {turn} sample of a model", chat, asked, {"x-evalmesh-sample": "7"})
    openai.read("a model call with another key", chat, asked,
                {"x-evalmesh-key": "other", "x-evalmesh-sample": "0"})
    openai.json("a model call that misses under replay", chat, {"model": "large"})

    openai, _ = session("a proxy session")
    openai.read("a model call to another path", "/moderations", asked)
    connect(cases).json("a proxy session with a damaged tape", "/proxy/sessions",
                        {"tape": str(cases.mesh.project / "probe")})
    openai, _ = session("a proxy session", upstreams={"openai": "http://127.0.0.1:1"})
    openai.json("a model call without an upstream", chat, asked)


def metrics(cases):
    token = re.search(r"credentials: '(\w+)'", cases.mesh.text("metrics", "--scrape-config"))[1]
    url = connect(cases).url
    for path in ["/health", "/dashboard/", "/metrics"]:
        Client(cases, url).read(f"GET {path} without a token", path)
    for line in Client(cases, url, token).read("GET /metrics", "/metrics").splitlines():
        if declared := re.fullmatch(r"# TYPE (\S+) (\S+)", line):
            cases.facts.add(f"metric {declared[1]} has the type {declared[2]}")
        elif series := re.match(r"\w+", line):
            cases.facts.add(f"metric {series[0]}")
            for label, value in re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', line):
                fixed = f"={value}" if label in LABELS_WITH_FIXED_VALUES else ""
                cases.facts.add(f"metric {series[0]} has {label}{fixed}")
