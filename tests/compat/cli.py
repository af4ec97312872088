"""Observes the command line for facts.py: its parser, exit codes and JSON fields."""

import json
import re
import signal
import socket
from pathlib import Path

from harness import GUESTS, SHADER, Mesh, ask_cache, wait_for

UNKNOWN_ID = "1" * 64
# A valid value for each placeholder of --help. All others take a word.
SAMPLES = {
    "TIME": "1s", "SIZE": "64MiB", "WHOSE": "own", "IP:PORT": "127.0.0.1:0", "ADDR": "127.0.0.1:1",
    "KIND": "shape", "BINDING": "0=out:256", "X[,Y[,Z]]": "1,1,1", "CLASS": "portable",
    "all|node=N": "node=1", "N,..": "2,5", "BUG": "skip-sync", "NODE": "58" + "66" * 31,
    **dict.fromkeys(["N", "PERCENT", "PORT", "LINES", "SEQ", "SEED", "SEEDS"], "1"),
    **dict.fromkeys(["NODES", "JOBS", "TOLERANCE"], "1"),
    "DURATION": "1s", "IP": "127.0.0.1", "POLICY": "replay", "URL": "http://127.0.0.1:1",
    "WHERE": "here",
}
HIDDEN = ["up --background", "man-pages"]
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


def is_accepted(mesh, *words):
    # The parser stops at the first word that it does not know, before it comes to --help.
    return mesh.attempt(*words, "--help").returncode == 0


def parser(mesh, lines):
    """Asks the parser about these command lines, and about all that the help promises."""
    lines = {*lines, *HIDDEN}
    for words, page in help_pages(mesh):
        promised = set(filter(None, offered(words, page)))
        for name in re.findall(r"\[env:\s+(\w+)=", page):
            yield " ".join(["variable", name, *words])

        # The help is made from the parser, so only the sample values need a test. A process for
        # each line would double the time of all checks, so one tries a value of every long flag.
        flags = [re.search(r"(--[\w-]+)=.*", line) for line in sorted(promised)]
        if is_accepted(mesh, *words, *{flag[1]: flag[0] for flag in flags if flag}.values()):
            yield from (f"accepts {line}" for line in promised)
            lines -= promised
        else:
            lines |= promised
    yield from (f"accepts {line}" for line in lines if is_accepted(mesh, *line.split()))
    table = mesh.text("--help").partition("Exit codes:")[2]
    yield from (f"documents {code}" for code in re.findall(r"\b\d+\b", table))


def programs(cases):
    mesh, words = cases.mesh, GUESTS / "wordfreq.wasm"
    good = cases.json("run wasm", "run", "--json", words, "2", stdin=b"a b a")["id"]
    cases.json("get", "get", "--json", good)
    cases.json("run wasm with files", "run", "--json", GUESTS / "compress.wasm", "pack", "out",
               stdin=b"aaaa")
    cases.json("run wasm that fails", "run", "--json", GUESTS / "compress.wasm")
    trap = cases.json("run wasm that traps", "run", "--json", cases.write("trap.wasm", TRAP))["id"]
    cases.exit("get of a trap", "get", trap)
    cases.exit("follow", "follow", good)
    cases.exit("follow of a trap", "follow", trap)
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
    cases.exit("pin of an unknown id", "pin", UNKNOWN_ID)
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
    every_key = (f'[[slot]]\nname = "rot"\nprogram = "{GUESTS}/rot13.wasm"\nkind = "shape"\n'
                 'probe = "probe"\ntimeout = "1m"\ncpu = "1m"\nmemory = "64MiB"\noutput = "1MiB"\n')
    cases.exit("slot reconcile", "slot", "reconcile", cases.write("slots.toml", every_key.encode()))
    cases.exit("slot reconcile of an empty file", "slot", "reconcile", cases.write("none", b""))


def commands(cases):
    show = ["cat", cases.write("input", b"one\n")]
    cases.json("ran, never", "ran", "--json", *show)
    cases.exit("run command", "run", *show)
    output = cases.json("ran, green", "ran", "--json", *show).get("output")
    cases.json("get of a command's output", "get", "--json", str(output))
    cases.formatted("explain of a command's output", "explain", str(output))
    cases.exit("run --explain of a hit", "run", "--explain", *show)
    cases.exit("run command that is cached", "run", "--cached-only", *show)
    cases.formatted("saved", "saved")
    cases.write("input", b"two\n")
    cases.json("ran, changed", "ran", "--json", *show)
    cases.exit("run --explain", "run", "--explain", *show)
    for _ in range(2):
        cases.exit("run command that fails", "run", "sh", "-c", "exit 7")
    cases.json("ran, red", "ran", "--json", "sh", "-c", "exit 7")
    cases.exit("run command beyond --timeout", "run", "--timeout", "100ms", "sleep", "600")
    cases.exit("run of a missing command", "run", "no-such-command")
    cases.exit("run of a file that is not executable", "run", "./input")
    cases.exit("run --forget", "run", "--forget", "sh", "-c", "exit 7")
    cases.exit("forget --path", "forget", "--path", "input")
    for line in ["saved", "flaky", "wrap cat", "wrap --list", "wrap --remove cat"]:
        cases.exit(line, *line.split())


def maps(cases):
    words, files = GUESTS / "wordfreq.wasm", [":::", "input", "probe"]
    cases.json("map wasm", "map", "--json", "--stdin", "{}", words, "2", *files)
    cases.json("map wasm without an answer", "map", "--json", "--cached-only", words, ":::", "77")
    cases.json("map command", "map", "--json", "cat", *files)
    cases.json("map command that fails", "map", "--json", "--halt", "cat", ":::", "missing")
    cases.exit("map of lines", "map", "cat", stdin=b"input\n")
    cases.exit("map of a missing wasm file", "map", "missing.wasm", *files)
    cases.exit("map on an unknown machine", "map", "--on", "nobody", words, ":::", "78")


def tapes(cases):
    tape = ["tape", "--file", "tape.jsonl", "--policy", "replay"]
    for line in cases.exit("tape", *tape, "env").stdout.decode().splitlines():
        if (name := line.partition("=")[0]) not in cases.mesh.options("a")["env"]:
            cases.facts.add(f"sets {name}: tape")
    cases.exit("tape of a command that fails", *tape, "--", "sh", "-c", "exit 7")
    cases.exit("tape of a missing command", *tape, "no-such-command")
    cases.exit("tape of a file that is not executable", *tape, "./input")
    cases.exit("tape with an unknown policy", "tape", "--policy", "no-such-policy", "true")
    cases.formatted("tape without a command", "tape")
    cases.formatted("api", "api")
    for name in ["tape", "api"]:
        for variable in re.findall(r"^export (\w+)=", cases.mesh.text(name), re.MULTILINE):
            cases.facts.add(f"sets {variable}: eval of {name}")
    cases.formatted("api --memory", "api", "--memory")


def operation(cases):
    cases.formatted("dashboard", "dashboard")
    cases.exit("doctor", "doctor")
    cases.formatted("config", "config")
    for line in ["config --default", "completions bash", "man-pages man", "metrics", "api --off"]:
        cases.exit(line, *line.split())
    (cases.mesh.folder / "broken").mkdir(0o700)
    (cases.mesh.folder / "broken/config.toml").write_text("no_such_key = 1\n")
    cases.formatted("doctor with a fault", "doctor", data="broken")
    for name in ["config", "up"]:
        cases.exit(f"{name} with an unknown key", name, data="broken")
    cases.exit("metrics without a node", "metrics", data="unused")


def init(cases):
    cases.exit("init", "init")
    cases.exit("init of a project with settings", "init")
    (cases.mesh.project / "evalmesh.toml").unlink(missing_ok=True)


def service(cases):
    """The PATH has only stand-ins, so that no real service manager is told anything."""
    programs = cases.mesh.folder / "managers"
    programs.mkdir()

    def run(case, *args, status=0):
        for name in ["systemctl", "launchctl"]:
            (programs / name).write_text(f"#!/bin/sh\nexit {status}\n")
            (programs / name).chmod(0o755)
        mesh = Mesh(cases.mesh.binary, cases.mesh.folder, {"PATH": str(programs)})
        done = mesh.attempt("service", *args, data="service")
        cases.facts.add(f"exit {done.returncode}: {case}")

    home = cases.mesh.folder / "home"
    for manager, directory in [("systemd", ".config"), ("launchd", "Library/LaunchAgents")]:
        run(f"service install for {manager}", "install", "--manager", manager)
        # A later `uninstall` must find the file of an earlier `install`.
        for file in filter(Path.is_file, (home / directory).rglob("*")):
            cases.facts.add(f"writes ~/{file.relative_to(home)}: service install")
        run(f"service uninstall for {manager}", "uninstall", "--manager", manager)
    run("service install --print", "install", "--print")
    run("service install that the manager refuses", "install", status=1)
    run("service uninstall without a service", "uninstall")


def administration(cases, member):
    """Node `a` is the founder, and node `b` the member."""
    mesh = cases.mesh
    mesh.run("invite", "--reader")
    invitation = mesh.text("invite", "--member-for", "1h", "--uses", "2").strip()
    cases.formatted("invite list", "invite", "list")
    cases.exit("invite revoke", "invite", "revoke", invitation)
    cases.exit("invite revoke of an unknown id", "invite", "revoke", "abcdef")
    cases.exit("peers promote by a member", "peers", "promote", member, data="b")
    cases.exit("peers expel --dry-run", "peers", "expel", "--dry-run", member)
    cases.exit("leave by the only administrator", "leave")
    for verb in ["promote", "demote"]:
        cases.exit(f"peers {verb}", "peers", verb, member)
    cases.formatted("saved --fleet", "saved", "--fleet")
    cases.json("map wasm on a peer", "map", "--json", "--on", member, "--stdin", "input",
               GUESTS / "wordfreq.wasm", ":::", "79")


def fleet(cases):
    mesh, question = cases.mesh, ["run", "--json", GUESTS / "wordfreq.wasm", "5"]
    with mesh.up("b", "--no-gpu"):
        cases.exit("peers expel without a fleet", "peers", "expel", "abcdef", data="b")
        cases.exit("leave without a fleet", "leave", data="b")
        member = mesh.join("b")
        with mesh.up("c", "--no-gpu"):
            reader = mesh.join("c", "--reader")
            cases.exit("invite by a reader", "invite", data="c")
            wait_for("the names of both peers",
                     lambda: sum(bool(peer["name"]) for peer in mesh.rows("peers")) == 2)
        theirs = json.loads(mesh.text(*question, data="b", stdin=b"of a peer"))["id"]
        wait_for("a holder", lambda: mesh.attempt("holders", theirs).returncode == 0)
        cases.json("run wasm that a peer holds", *question, stdin=b"of a peer")
        cases.formatted("holders", "holders", theirs)
        cases.formatted("peers", "peers")
        cases.exit("cache", "cache")
        cases.formatted("status", "status")
        cases.facts.discard("json status: .commit string")  # a build without git has none
        administration(cases, member)
        for method, body in [("GET", None), ("PUT", b"value"), ("GET", None)]:
            ask_cache(*mesh.cache(), method, "/key", body)
        wait_for("the counts", lambda: "hits" in mesh.text("cache", "--stats", "--json"))
        cases.formatted("cache --stats", "cache", "--stats")
        cases.exit("cache --off", "cache", "--off")
        cases.exit("stop without a node", "stop", data="c")
        wait_for("an absent node", lambda: any(
            peer["state"] == "away" for peer in mesh.rows("peers", "--all")))
        cases.formatted("peers --all", "peers", "--all")
        cases.exit("peers expel", "peers", "expel", reader)
        with mesh.up("d", "--no-gpu"):
            mesh.join("d")
            cases.exit("leave", "leave", data="d")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        cases.exit("up on an address in use", "up", "--no-mdns", "--listen", address, data="b")
    (mesh.folder / "b/fleet").write_bytes(b"damaged")
    cases.exit("up with a damaged fleet file", "up", "--no-mdns", "--listen", "127.0.0.1:0",
               data="b")
    cases.exit("up on a directory in use", "up", "--no-mdns", "--listen", "127.0.0.1:0")
    cases.exit("ledger compact while a node runs", "ledger", "compact")


def ledger(cases):
    for line in ["verify", "tail -n 1", "show 1", "compact", "repair"]:
        cases.exit(f"ledger {line}", "ledger", *line.split())
    cases.formatted("ledger stats", "ledger", "stats")
    cases.json("ledger export", "ledger", "export")
    segment = min((cases.mesh.folder / "a").rglob("*.seg"))
    segment.write_bytes(segment.read_bytes().replace(b"2 a\n", b"3 a\n"))
    cases.exit("ledger verify of a damaged ledger", "ledger", "verify")
    cases.exit("ledger repair of a damaged ledger", "ledger", "repair")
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
