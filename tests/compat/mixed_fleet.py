#!/usr/bin/env python3
"""Runs nodes and clients of releases together with those of a new version.

    tests/compat/mixed_fleet.py NEW_BINARY NEW_TOOL RELEASE BINARY TOOL [RELEASE BINARY TOOL]..

Each release is tried with the new version, and then all versions in one fleet. Name the oldest
first. The tools are `tests/compat/tool.rs`, built against each version. `tests/release.sh fleet`
builds all of them. The nodes run without mDNS, in a network namespace.
"""

import contextlib
import http.client
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from harness import GUESTS, PATIENCE, enter_namespaces

WASM = GUESTS / "rot13.wasm"
ENV = {name: value for name, value in os.environ.items() if not name.startswith("EVALMESH_")}


class Failed(Exception):
    pass


def expect(what, found, expected):
    if found != expected:
        raise Failed(f"{what}: expected {expected!r}, found {found!r}")


def run(command, folder, stdin=""):
    done = subprocess.run(command, cwd=folder, env=ENV, input=stdin, text=True,
                          capture_output=True, timeout=PATIENCE, check=False)
    if done.returncode:
        raise Failed(f"{' '.join(map(str, command))}: status {done.returncode}: {done.stderr}")
    return done.stdout


def eventually(attempt):
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return attempt()
        except Failed:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


class Version:
    """The command line and the embedding program of one version."""

    def __init__(self, name, binary, tool, work, built):
        self.name, self.tool = name, Path(tool).resolve()
        # A background node makes way for an executable with a later modification time.
        self.binary = shutil.copy(binary, work / f"evalmesh-{name}")
        os.utime(self.binary, (built, built))

    def cli(self, node, verb, *args, stdin=""):
        return run([self.binary, verb, "--data", node.data, *args], node.folder, stdin)

    def status(self, node):
        return json.loads(self.cli(node, "status", "--format", "json"))

    def wasm(self, node, text, *flags):
        return self.cli(node, "run", *flags, WASM, stdin=text)

    def count_words(self, node, text):
        """The lines that the tool prints for a file with this text."""
        (node.folder / "words.txt").write_text(text)
        return run([self.tool, node.data, "words.txt"], node.folder).split()

    def build_cache(self, node, method, key, body=None):
        address, token = self.cli(node, "cache").split()[1::2]
        server = http.client.HTTPConnection(address.removeprefix("http://"), timeout=PATIENCE)
        with contextlib.closing(server):
            server.request(method, f"/v1/cache/{key}", body, {"Authorization": f"Bearer {token}"})
            response = server.getresponse()
            if response.status >= 300:
                raise Failed(f"{method} {key} on {node.name}: status {response.status}")
            return response.read()


class Node:
    """A node in the foreground, where no client replaces it."""

    def __init__(self, name, version, work):
        self.name, self.version = name, version
        self.data, self.folder, self.log = (work / f"{name}.{end}" for end in ("d", "w", "log"))
        self.folder.mkdir()
        up = [version.binary, "up", "--data", self.data, "--listen", "127.0.0.1:0", "--no-mdns",
              "--no-gpu", "--patience", "30s", *(["--keep"] if version.name != "c804c23" else [])]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(up, env=ENV, stdin=subprocess.DEVNULL, stdout=log,
                                            stderr=log)

    def stop(self):
        self.process.terminate()
        try:
            self.process.wait(PATIENCE)
        finally:
            self.process.kill()
        # A client may have started another node in the background.
        self.version.cli(self, "stop")

    def peers(self):
        return sum(peer["state"] == "alive" for peer in self.version.status(self)["peers"])


def form_fleet(nodes):
    """Each node invites the next one."""
    for host, guest in itertools.pairwise(nodes):
        guest.version.cli(guest, "join", stdin=host.version.cli(host, "invite"))
    for node in nodes:
        eventually(lambda node=node: expect(f"peers of {node.name}", node.peers(), len(nodes) - 1))


def share(giver, taker):
    gives, takes, text = giver.version, taker.version, f"{giver.name} to {taker.name}"
    value = os.urandom(3 << 20)
    expect("the first call of the tool", gives.count_words(giver, text), ["ran", "3"])
    gives.build_cache(giver, "PUT", giver.name + taker.name, value)
    output = gives.wasm(giver, text)
    # A node announces its answers in order, so whoever knows of the last one knows of all.
    expect("wasm", eventually(lambda: takes.wasm(taker, text, "--cached-only")), output)
    expect("the tool on the other node", takes.count_words(taker, text), ["3"])
    found = takes.build_cache(taker, "GET", giver.name + taker.name)
    expect("the build cache has the same bytes", found == value, True)


def withdraw(signer: Node, producer: Node, holder: Node) -> None:
    """Producer and holder drop an answer that the producer or an administrator retracts."""
    text = f"{signer.name} withdraws from {holder.name}"
    answer = json.loads(producer.version.wasm(producer, text, "--json"))["id"]
    for verb in ("get", "explain"):
        eventually(lambda verb=verb: holder.version.cli(holder, verb, answer))
    eventually(lambda: signer.version.cli(signer, "get", answer))
    expect("forget", signer.version.cli(signer, "forget", answer), "1 answer retracted\n")

    def is_served(node: Node) -> bool:
        try:
            return bool(node.version.cli(node, "get", answer))
        except Failed as error:
            return "status 13" not in str(error)

    for node in (producer, holder):
        eventually(lambda node=node: expect(f"{node.name} serves it", is_served(node), False))


def place(asker, worker):
    worker_id = worker.version.status(worker)["node"]
    (asker.folder / "job").write_text(f"a job of {asker.name}")
    line = asker.version.cli(asker, "map", "--json", "--on", worker_id, "--stdin", "{}", WASM,
                             ":::", "job")
    expect("the node that ran it", json.loads(line)["node"], worker_id)


def refuse_later_abi(asker, worker):
    """The jobs of a map that an old node refuses run elsewhere."""
    cli, program = asker.version.cli, GUESTS / "crc32c.wasm"
    (asker.folder / "mounted").mkdir()
    names = [f"mounted/{number}" for number in range(16)]
    for name in names:
        (asker.folder / name).write_text(name)
    expect_refusal("ABI 3", cli, asker, "run", "--on", worker.version.status(worker)["node"],
                   "--dir-ro", "mounted", program, names[0])
    lines = cli(asker, "map", "--dir-ro", "mounted", program, ":::", *names).splitlines()
    expect("the files of the map", [line.split()[-1] for line in lines], names)


def use(client, node):
    """A client of the other version has its answers recorded, and the node's own finds them."""
    own, text = node.version, f"{client.name} client of {node.name}"
    expect("status", client.status(node)["pid"], node.process.pid)
    large = text * 10_000
    for stdin in (text, large):
        output = client.wasm(node, stdin)
        expect("wasm", own.wasm(node, stdin, "--cached-only") == output, True)
    expect("the first call of the tool", client.count_words(node, text), ["ran", "4"])
    expect("the tool of the other version", own.count_words(node, text), ["4"])
    client.build_cache(node, "PUT", client.name, b"value")
    expect("the build cache", own.build_cache(node, "GET", client.name), b"value")
    # The versions do not share answers of system commands, but each finds its own on any node.
    if sys.platform == "linux":
        for flags in ([], ["--cached-only"]):
            expect("a command", client.cli(node, "run", *flags, "cat", "words.txt"), text)
    client.cli(node, "peers")


def commit_of(version):
    text = run([version.binary, "--version"], "/")
    found = re.fullmatch(r"evalmesh \S+ \(commit (\w+)\)\n", text)
    if not found:
        raise Failed(f"no commit in {text!r}")
    return found[1]


def show_commits(new, old_node, new_node):
    commit = commit_of(new)
    expect("the commit of the new node", new.status(new_node)["commit"] or "unknown", commit)
    old = old_node.version
    if old.name == "c804c23":
        expect("the commit of the old node", new.status(old_node)["commit"], None)
        old_commit = "needs a newer node"
    else:
        old_commit = commit_of(old)
        found = new.status(old_node)["commit"] or "unknown"
        expect("the commit of the old node", found, old_commit)
    for node, start in ((new_node, commit), (old_node, old_commit)):
        line = re.search(r"^commit +(.*)", new.cli(node, "status", "-v"), re.MULTILINE)
        expect(f"the status of {node.name}", line and line[1][:len(start)], start)


def upgrade(old, new, node):
    """An old node in the background makes way for a new one, which the old client then uses."""
    node.stop()
    # The background node keeps the options of `up`.
    output = old.wasm(node, "before the upgrade")
    before = old.status(node)["pid"]
    expect("the old answer", new.wasm(node, "before the upgrade", "--cached-only"), output)
    after = new.status(node)
    expect("the node was replaced", after["pid"] != before, True)
    expect("its commit", after["commit"] or "unknown", commit_of(new))
    old.wasm(node, "after the upgrade")
    expect("the node of the old client", old.status(node)["pid"], after["pid"])
    old.cli(node, "stop")


def administer(founders, administrators, start):
    """A founder of one version promotes a node of the other, and obeys its ban."""
    founder = start(f"founder-{founders.name}", founders)
    administrator = start(f"administrator-{administrators.name}", administrators)
    victim = start(f"victim-{founders.name}", founders)
    nodes = [founder, administrator, victim]
    for guest in nodes[1:]:
        guest.version.cli(guest, "join", stdin=founders.cli(founder, "invite"))
    ids = {node: node.version.status(node)["node"] for node in nodes}
    eventually(lambda: expect("peers of the founder", founder.peers(), 2))

    def peers(node, *args):
        return run([node.version.binary, "peers", *args, "--data", node.data], node.folder)

    peers(founder, "promote", ids[administrator])
    eventually(lambda: peers(administrator, "expel", ids[victim]))
    eventually(lambda: expect("the victim is listed", ids[victim][:10] in peers(founder, "--all"),
                              False))
    for node in nodes:
        node.stop()


def forward_ban(old, new, start):
    """New nodes get the notes of others through an old one, which is listed as too old."""
    founder, administrator, victim = (start(name, new) for name in ("f", "a", "v"))
    relay = start("relay", old)
    nodes = [founder, administrator, victim, relay]
    for guest in nodes[1:]:
        guest.version.cli(guest, "join", stdin=new.cli(founder, "invite"))
    for node in nodes:
        eventually(lambda node=node: expect(f"peers of {node.name}", node.peers(), 3))
    ids = {node: node.version.status(node)["node"] for node in nodes}

    def peers(*args, on):
        done = subprocess.run([new.binary, "peers", *args, "--data", on.data], env=ENV, text=True,
                              capture_output=True, timeout=PATIENCE, check=False)
        expect(f"the status of peers {args}: {done.stderr}", done.returncode, 0)
        return done.stdout + done.stderr

    peers("promote", ids[administrator], on=founder)
    told = eventually(lambda: peers("expel", "--dry-run", ids[victim], on=administrator))
    expect(f"who is too old in {told!r}", ids[relay][:10] in told.partition("too old")[2], True)
    founder.stop()
    peers("expel", ids[victim], on=administrator)
    # The old node has the ban once it lists a machine that joined later.
    late = start("late", new)
    new.cli(late, "join", stdin=new.cli(administrator, "invite"))
    eventually(lambda: expect("peers of the old node", relay.peers(), 3))
    for node in (administrator, late):
        node.stop()
    new.wasm(founder, "starts it")
    eventually(lambda: expect("the victim is listed",
                              ids[victim][:10] in peers("--all", on=founder), False))


def expect_refusal(words, function, *args, **options):
    try:
        function(*args, **options)
    except Failed as error:
        expect(f"{words!r} in {error}", words in str(error), True)
    else:
        raise Failed(f"expected a refusal with {words!r}")


def with_labels(old, new, start):
    """An old node gets no label and takes none in `accept`, but stays in a fleet that has some."""
    nodes = founder, runner, desk = start("lf", new), start("runner", new), start("desk", old)
    labelled = new.cli(founder, "invite", "--label", "ci")
    expect_refusal("the invitation is unknown", old.cli, desk, "join", stdin=labelled)
    new.cli(runner, "join", stdin=labelled)
    old.cli(desk, "join", stdin=new.cli(founder, "invite"))
    for node in nodes:
        eventually(lambda node=node: expect(f"peers of {node.name}", node.peers(), 2))
    share(runner, desk)
    old.wasm(desk, "unlabelled")
    eventually(lambda: new.wasm(founder, "unlabelled", "--cached-only"))
    expect_refusal("status 125", new.wasm, runner, "unlabelled", "--cached-only")
    expect_refusal("label:ci", old.wasm, desk, "unlabelled", "--accept", "label:ci")
    expect_refusal("too old for labels", new.wasm, desk, "unlabelled", "--accept", "label:ci")
    with mock.patch.dict(ENV, EVALMESH_ACCEPT="label:ci"):
        expect_refusal("the running node accepts more", new.cli, desk, "api")

    # A refutation passes through the fleet, and the old node goes on sharing.
    (founder.folder / "evalmesh.toml").write_text("ignore = ['state']")
    (founder.folder / "state").write_text("0")
    test = ["run", "--fresh", "sh", "-c", "exit $(cat state)"]
    new.cli(founder, *test)
    (founder.folder / "state").write_text("1")
    expect_refusal("status 1:", new.cli, founder, *test)
    eventually(lambda: expect("it is listed", "evalmesh get" in new.cli(runner, "flaky"), True))
    share(desk, founder)
    for node in nodes:
        node.stop()


def step(title, function, *args):
    print(title, flush=True)
    function(*args)


@contextlib.contextmanager
def machines(work):
    """Gives a function that starts a node. Stops them all, and shows their logs after a failure."""
    work, nodes = Path(tempfile.mkdtemp(dir=work)), []

    def start(name, version):
        nodes.append(Node(name, version, work))
        stack.callback(nodes[-1].stop)
        eventually(nodes[-1].peers)
        return nodes[-1]

    with contextlib.ExitStack() as stack:
        try:
            yield start
        except (Failed, subprocess.TimeoutExpired) as error:
            for node in nodes:
                print(f"-- the log of {node.name}\n{node.log.read_text()}", file=sys.stderr)
            sys.exit(f"failed: {error}")


def share_answers(giver, taker):
    step(f"wasm, tool and build-cache answers go from {giver.name} to {taker.name}", share, giver,
         taker)


def with_one_release(old, new, start):
    nodes = old1, new1, old2 = start("old1", old), start("new1", new), start("old2", old)
    step("old1 invites new1, which invites old2", form_fleet, nodes)
    for giver, taker in ((old1, new1), (new1, old1), (new1, old2), (old2, new1)):
        share_answers(giver, taker)
    for pair in ((new1, old2), (old2, new1)):
        step(f"{pair[0].name} withdraws an answer", withdraw, pair[0], pair[0], pair[1])
    step("an old client uses a new node", use, old, new1)
    step("a new client uses an old node", use, new, old1)
    step("status shows the commit, or says why not", show_commits, new, old1, new1)
    if old.name == "c804c23":
        step("an old node forwards an administrator's ban", forward_ban, old, new, start)
    else:
        for asker, worker in ((old1, new1), (new1, old2)):
            step(f"{asker.name} runs a program on {worker.name}", place, asker, worker)
        step("an old node refuses wasm ABI 3", refuse_later_abi, new1, old2)
        step("an old founder withdraws a new node's answer", withdraw, old1, new1, old2)
        step("a new founder has an old administrator", administer, new, old, start)
        step("an old founder has a new administrator", administer, old, new, start)
    step("an old node among labels and refutations", with_labels, old, new, start)
    step("an old background node makes way", upgrade, old, new, old2)


def with_all_versions(new, releases, start):
    founder, *others = nodes = [start(it.name, it) for it in [new, *releases]]
    step(" invites ".join(node.name for node in nodes), form_fleet, nodes)
    for giver, taker in itertools.permutations(nodes, 2):
        share_answers(giver, taker)
    for holder in others:
        step(f"{holder.name} obeys the founder's retraction", withdraw, founder, founder, holder)


def main():
    words = ["new", *sys.argv[1:]]
    given = list(zip(words[::3], words[1::3], words[2::3], strict=False))
    if len(words) % 3 or len(given) < 2 or not all(
            Path(path).is_file() for _, *paths in given for path in paths):
        sys.exit(__doc__)
    enter_namespaces()
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder).resolve()
        new = Version(*given[0], work, time.time() - 60)
        releases = [Version(*it, work, time.time() - 120) for it in given[1:]]
        for old in releases:
            print(f"-- {old.name} and the new version")
            with machines(work) as start:
                with_one_release(old, new, start)
        print("-- all versions")
        with machines(work) as start:
            with_all_versions(new, releases, start)
    print("ok")


if __name__ == "__main__":
    main()
