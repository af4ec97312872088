#!/usr/bin/env python3
"""Checks that the command line still offers all that was released, as listed in cli.txt.

    tests/compat/cli.py                  checks $EVALMESH, or target/debug/evalmesh
    tests/compat/cli.py record BINARY    adds what a released binary offers; removes nothing

The lines of the list:

    accepts WORD..       the parser takes this subcommand or flag, even if --help hides it
    variable NAME WORD.. the subcommand's help names this environment variable
    documents CODE       --help explains this exit code
    exit CODE: CASE      the real command ends with this code
    json CASE: PATH TYPE the real command prints this field; no type if it was null
"""

import json
import re
import signal
import socket
import sys
import tempfile
from pathlib import Path

from harness import GUESTS, HERE, SHADER, Mesh, binary_under_test, driver_variables, wait_for

LIST = HERE / "cli.txt"
UNKNOWN_ID = "1" * 64
# A valid value for each placeholder of --help. All others take a word.
SAMPLES = {
    "TIME": "1s", "SIZE": "64MiB", "WHOSE": "own", "IP:PORT": "127.0.0.1:0", "ADDR": "127.0.0.1:1",
    "KIND": "shape", "BINDING": "0=out:256", "X[,Y[,Z]]": "1,1,1", "CLASS": "portable",
    "all|node=N": "node=1", "N,..": "2,5", "BUG": "skip-sync", "NODE": "58" + "66" * 31,
    **dict.fromkeys(["N", "PERCENT", "PORT", "LINES", "SEQ", "SEED", "SEEDS"], "1"),
    **dict.fromkeys(["NODES", "JOBS", "TOLERANCE"], "1"),
}
HIDDEN = ["up --background"]
# A WASI command whose `_start` is `unreachable`.
TRAP = (b"\0asm\1\0\0\0\1\4\1\x60\0\0\3\2\1\0\5\3\1\0\1"
        b"\7\x13\2\6_start\0\0\6memory\2\0\x0a\5\1\3\0\0\x0b")


def help_pages(mesh, words=()):
    page = mesh.text(*words, "-h")
    yield words, page
    # Subcommands come before the options, under one heading or several.
    for name in re.findall(r"^  ([a-z]\S*)", page.partition("\nOptions:")[0], re.MULTILINE):
        if name != "help":
            yield from help_pages(mesh, (*words, name))


def offered(words, page):
    """The command lines that a help page promises, one for each flag and possible value."""
    yield " ".join(words)
    for entry in re.split(r"\n(?= {2,6}[-<\[]-?\w)", page)[1:]:
        flag = re.match(r" +(?:(-\w), )?(--[\w-]+)(?: <(\S+)>)?", entry)
        choices = re.search(r"\[possible values: (.*?)\]", " ".join(entry.split()))
        values = choices[1].split(", ") if choices else []
        if not flag:
            yield from (" ".join([*words, value]) for value in values)
            continue
        for name in filter(None, flag.group(1, 2)):
            tails = [f"={value}" for value in values or [SAMPLES.get(flag[3], "word")]]
            yield from (" ".join([*words, name + tail]) for tail in (tails if flag[3] else [""]))


def parser_facts(mesh, lines):
    """Asks the parser about these command lines, and about all that the help promises."""
    lines = {*lines, *HIDDEN}
    for words, page in help_pages(mesh):
        lines.update(offered(words, page))
        for name in re.findall(r"\[env:\s+(\w+)=", page):
            yield " ".join(["variable", name, *words])
    for line in filter(None, lines):
        # The parser stops at the first word that it does not know, before it comes to --help.
        if mesh.attempt(*line.split(), "--help").returncode == 0:
            yield f"accepts {line}"
        else:
            print(f"refused: evalmesh {line}", file=sys.stderr)
    table = mesh.text("--help").partition("Exit codes:")[2]
    yield from (f"documents {code}" for code in re.findall(r"\b\d+\b", table))


def fields(value, path=""):
    if path:
        yield path
    if value is not None:
        kinds = {dict: "object", list: "array", str: "string", bool: "boolean"}
        yield f"{path or '.'} {kinds.get(type(value), 'number')}"
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from fields(inner, f"{path}[]")


class Cases:
    """Runs real commands, and collects their exit codes and JSON fields."""

    def __init__(self, mesh):
        self.mesh, self.facts = mesh, set()

    def exit(self, case, *args, **options):
        done = self.mesh.attempt(*args, **options)
        self.facts.add(f"exit {done.returncode}: {case}")
        return done

    def json(self, case, *args, **options):
        done = self.exit(case, *args, **options)
        rest, value = done.stdout.decode().strip(), None
        if not rest:
            print(f"{case} printed nothing: {done.stderr.decode()}", file=sys.stderr)
        while rest:
            value, end = json.JSONDecoder().raw_decode(rest)
            rest = rest[end:].lstrip()
            # An entry of the ledger has the fields of its kind.
            name = f"{case}, {value['kind']}" if args[:2] == ("ledger", "export") else case
            self.facts.update(f"json {name}: {field}" for field in fields(value))
        return value

    def formatted(self, case, *args, **options):
        return self.json(case, *args, "--format", "json", **options)

    def write(self, name, content):
        (self.mesh.project / name).write_bytes(content)
        return name


def programs(cases):
    mesh, words = cases.mesh, GUESTS / "wordfreq.wasm"
    good = cases.json("run wasm", "run", "--json", words, "2", stdin=b"a b a")["id"]
    cases.json("get", "get", "--json", good)
    cases.json("run wasm with files", "run", "--json", GUESTS / "compress.wasm", "pack", "out",
               stdin=b"aaaa")
    cases.json("run wasm that fails", "run", "--json", GUESTS / "compress.wasm")
    trap = cases.json("run wasm that traps", "run", "--json", cases.write("trap.wasm", TRAP))["id"]
    cases.exit("get of a trap", "get", trap)
    cases.exit("get of an unknown id", "get", UNKNOWN_ID)
    cases.exit("run --cached-only without an answer", "run", "--cached-only", words, "3")
    cases.exit("run of a missing wasm file", "run", "missing.wasm")
    cases.exit("run of a malformed program", "run", cases.write("bad.wasm", b"\0asm\1\0\0\0\xff"))
    nested = cases.json("run wasm that asks", "run", "--json", "--capability", "eval",
                        GUESTS / "lattice.wasm", "2", "2")["id"]
    used = cases.formatted("explain of a program that asks", "explain", nested)["upstream"][0]
    cases.formatted("explain of an answer that was used", "explain", used)
    cases.formatted("inspect", "inspect", words)
    cases.formatted("inspect of a function", "inspect", GUESTS / "queens.wasm")
    cases.exit("inspect of a malformed program", "inspect", "bad.wasm")
    cases.exit("publish", "publish", words, "--to", "published", "--source", "here")
    for name in ["pin", "unpin"]:
        cases.exit(name, name, good)
    cases.exit("pins", "pins")
    cases.exit("forget", "forget", trap)
    cases.formatted("devices", "devices")
    cases.json("run shader", "run", "--json", "--bind", "0=out:256", "--groups", "1",
               cases.write("squares.wgsl", SHADER.encode()))
    wait_for("the ledger", lambda: any(entry["kind"] == "retracted" for entry in mesh.export()))


def slots(cases):
    shape = ["slot", "set", "rot", GUESTS / "rot13.wasm", "--kind", "shape"]
    cases.exit("slot set with a missing probe", *shape, "--probe", "missing")
    cases.exit("slot set beyond a limit", *shape, "--output", "1B",
               "--probe", cases.write("probe", b"many bytes"))
    cases.exit("slot set", *shape, "--timeout", "1m", "--cpu", "1m", "--memory", "64MiB",
               "--output", "1MiB")
    cases.formatted("slot list", "slot", "list")
    cases.json("call", "call", "--json", "rot", stdin=b"abc")
    cases.exit("slot remove", "slot", "remove", "rot")
    cases.exit("call of a missing slot", "call", "rot")


def commands(cases):
    show = ["cat", cases.write("input", b"one\n")]
    cases.json("ran, never", "ran", "--json", *show)
    cases.exit("run command", "run", *show)
    output = cases.json("ran, green", "ran", "--json", *show).get("output")
    cases.json("get of a command's output", "get", "--json", str(output))
    cases.formatted("explain of a command's output", "explain", str(output))
    cases.write("input", b"two\n")
    cases.json("ran, changed", "ran", "--json", *show)
    cases.exit("run --explain", "run", "--explain", *show)
    for _ in range(2):
        cases.exit("run command that fails", "run", "sh", "-c", "exit 7")
    cases.json("ran, red", "ran", "--json", "sh", "-c", "exit 7")
    cases.exit("run command beyond --timeout", "run", "--timeout", "100ms", "sleep", "600")
    cases.exit("run of a missing command", "run", "no-such-command")
    cases.exit("run of a file that is not executable", "run", "./input")
    cases.exit("forget --path", "forget", "--path", "input")
    for line in ["saved", "flaky", "wrap cat", "wrap --list", "wrap --remove cat"]:
        cases.exit(line, *line.split())


def fleet(cases):
    mesh, question = cases.mesh, ["run", "--json", GUESTS / "wordfreq.wasm", "5"]
    with mesh.up("b", "--no-gpu"):
        cases.exit("peers expel without a fleet", "peers", "expel", "abcdef", data="b")
        mesh.join("b")
        with mesh.up("c", "--no-gpu"):
            reader = mesh.join("c", "--reader")
            cases.exit("invite by a reader", "invite", data="c")
        theirs = json.loads(mesh.text(*question, data="b", stdin=b"of a peer"))["id"]
        wait_for("a holder", lambda: mesh.rows("holders", theirs))
        cases.json("run wasm that a peer holds", *question, stdin=b"of a peer")
        cases.formatted("holders", "holders", theirs)
        cases.formatted("peers", "peers")
        cases.exit("cache", "cache")
        cases.formatted("status", "status")
        cases.exit("cache --off", "cache", "--off")
        cases.exit("stop without a node", "stop", data="c")
        wait_for("an absent node", lambda: any(
            peer["state"] == "away" for peer in mesh.rows("peers", "--all")))
        cases.formatted("peers --all", "peers", "--all")
        cases.exit("peers expel", "peers", "expel", reader)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        cases.exit("up on an address in use", "up", "--no-mdns", "--listen", address, data="b")
    (mesh.folder / "b/fleet").write_bytes(b"damaged")
    cases.exit("up with a damaged fleet file", "up", "--no-mdns", "--listen", "127.0.0.1:0",
               data="b")
    cases.exit("up on a directory in use", "up", "--no-mdns", "--listen", "127.0.0.1:0")
    cases.exit("ledger compact while a node runs", "ledger", "compact")


def ledger(cases):
    for line in ["verify", "tail -n 1", "show 1", "compact"]:
        cases.exit(f"ledger {line}", "ledger", *line.split())
    cases.formatted("ledger stats", "ledger", "stats")
    cases.json("ledger export", "ledger", "export")
    segment = min((cases.mesh.folder / "a").rglob("*.seg"))
    segment.write_bytes(segment.read_bytes().replace(b"2 a\n", b"3 a\n"))
    cases.exit("ledger verify of a damaged ledger", "ledger", "verify")
    cases.exit("status without a node", "status")
    cases.exit("an unknown subcommand", "no-such-subcommand")
    cases.exit("a data directory that is a file", "get", UNKNOWN_ID,
               data="project/" + cases.write("file", b""))


def simulator(cases):
    one = ["calm", "--seeds", "1"]
    cases.formatted("sim list", "sim", "list")
    cases.formatted("sim run", "sim", "run", *one)
    cases.formatted("sim replay", "sim", "replay", "0", "--scenario", "calm")
    cases.formatted("sim run that is unsafe", "sim", "run", *one, "--plant", "swap-replies")
    cases.exit("sim run that is stuck", "sim", "run", *one, "--plant", "stay-apart")
    cases.exit("sim run of an unknown scenario", "sim", "run", "no-such-scenario")
    cases.exit("sim shrink", "sim", "shrink", "0", "--scenario", "calm", "--plant", "swap-replies")
    compare = ["sim", "compare", *one, "--baseline", "baseline.json"]
    cases.write("baseline.json", b"{}")
    now = cases.formatted("sim compare", *compare)
    cases.write("baseline.json", re.sub(r"\b\d{3,}\b", "1", json.dumps(now)).encode())
    cases.exit("sim compare with a better baseline", *compare)
    with cases.mesh.start("sim", "compare", "calm", "--seeds", "100000", "--jobs", "1") as process:
        wait_for("a handler of Ctrl-C", lambda: catches_interrupt(process.pid))
        process.send_signal(signal.SIGINT)
        cases.facts.add(f"exit {process.wait()}: sim compare after Ctrl-C")


def catches_interrupt(pid):
    caught = re.search(r"SigCgt:\s+(\w+)", Path(f"/proc/{pid}/status").read_text())[1]
    return int(caught, 16) >> (signal.SIGINT - 1) & 1


def observe(binary, listed):
    with tempfile.TemporaryDirectory() as folder:
        cases = Cases(Mesh(binary, folder, driver_variables()))
        lines = [fact.removeprefix("accepts ") for fact in listed if fact.startswith("accepts ")]
        cases.facts.update(parser_facts(cases.mesh, lines))
        with cases.mesh.up("a", "--grant", "eval"):
            for step in [programs, slots, commands, fleet]:
                step(cases)
        ledger(cases)
        simulator(cases)
        return cases.facts


def main():
    listed = set(LIST.read_text().splitlines())
    match sys.argv[1:]:
        case ["record", binary]:
            facts = listed | observe(binary, listed)
            # A field with a type needs no line without one.
            facts -= {fact.rpartition(" ")[0] for fact in facts if fact.startswith("json ")}
            LIST.write_text("".join(f"{fact}\n" for fact in sorted(facts)))
        case []:
            facts = observe(binary_under_test(), listed)
            for fact in sorted(listed - facts):
                case = fact.partition(":")[2]
                now = [f" (now {it})" for it in facts if case and it.endswith(f":{case}")
                       and fact.startswith("exit ")]
                print(f"no longer true: {fact}{''.join(now)}")
            print(f"{len(listed & facts)} of {len(listed)} released facts hold")
            sys.exit(not listed <= facts)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
