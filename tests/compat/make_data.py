#!/usr/bin/env python3
"""Lets a release write data directories, and packs them as data/RELEASE.tar.gz for data.py.

    tests/compat/make_data.py RELEASE BINARY EXAMPLE

To get the two programs, unpack the release with `git archive`, copy data/RELEASE.rs to
examples/released.rs there, and run `cargo build --bin evalmesh --example released`. The programs
in data/RELEASE use the clients of this checkout, or those in $EVALMESH_TEST_CLIENTS.

An archive holds the directories, the programs and inputs in `project`, and `expected.json`: what
the release itself read back. Its keys and tokens protect nothing. An archive is made once; a
version that cannot read it has a bug.
"""

import json
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import time
from pathlib import Path

from harness import (
    GUESTS,
    HERE,
    PROGRAMS,
    SHADER,
    Mesh,
    ask_cache,
    driver_variables,
    enter_namespaces,
    outcome,
    upstream,
    wait_for,
)

# Paths and the host name end up in the data, so they are the same on every machine.
FOLDER = Path("/tmp/evalmesh-fixture")
HOST = "fixture"
# Program with options, arguments, and the file on standard input.
QUESTIONS = [
    (["wordfreq.wasm"], ["2"], "input"),
    (["rot13.wasm"], [], "large"),
    (["compress.wasm"], ["pack", "packed"], "input"),
    (["--bind", "0=out:256", "--groups", "1", "squares.wgsl"], [], "empty"),
]
# `up` adds its options to this.
CONFIG = """name = "desk" # a comment
keep = true
memory = "32MiB"
disk_budget = "1GiB"
shared_jobs = 0
"""


def fill_project(project):
    for name in ["wordfreq", "rot13", "compress"]:
        shutil.copy(GUESTS / f"{name}.wasm", project)
    (project / "squares.wgsl").write_text(SHADER)
    (project / "input").write_text("one line\n")
    (project / "empty").write_text("")
    # A blob with an outboard, which packs well.
    (project / "large").write_text("".join(f"line {line:<994}\n" for line in range(1200)))


def ask_questions(mesh, release):
    for program, args, file in QUESTIONS:
        if release == "da30a29":
            stdin = [] if file == "empty" else ["--input", file]
            done = mesh.run("eval", *program, *(f"--arg={arg}" for arg in args), *stdin)
        else:
            done = mesh.run("run", *program, *args, stdin=(mesh.project / file).read_bytes())
        yield {"run": [*program, *args], "stdin": file, "outcome": outcome(done)}


def ask_peer(mesh, data, top):
    """Has a peer compute an answer, and node `a` fetch it."""
    asked = mesh.text("run", "--json", "wordfreq.wasm", top, data=data, stdin=b"of a peer")
    question = json.loads(asked)["id"]
    wait_for("a holder", lambda: mesh.attempt("holders", question).returncode == 0)
    mesh.run("get", question)
    return question


def add_features_of_c804c23(mesh):
    wrong = json.loads(mesh.text("run", "--json", "wordfreq.wasm", "1", stdin=b"retracted"))
    mesh.run("forget", wrong["id"])
    mesh.run("run", "cat", "input")
    command = json.loads(mesh.text("ran", "--json", "cat", "input"))["output"]
    with mesh.up("b", "--no-gpu", port=7002), mesh.up("c", "--no-gpu", port=7003):
        member, expelled = mesh.join("b"), mesh.join("c")
        ask_peer(mesh, "b", "3")
        ask_peer(mesh, "c", "4")
        mesh.run("peers", "expel", expelled)
    values = []
    for scope, value in [("main", "input"), ("pr-1", "large")]:
        port, token = mesh.cache("--port", "7118", "--scope", scope)
        status, _ = ask_cache(port, token, "PUT", "/0a/key", (mesh.project / value).read_bytes())
        assert status == 200, status
        values.append({"port": port, "token": token, "path": "/0a/key", "value": value})
    return {"command": command, "cache": values, "fleet": {"member": member, "expelled": expelled}}


def run_clients(mesh, release):
    """Records the programs in data/RELEASE on the node and on tapes, and returns their output."""
    shutil.copytree(HERE / "data" / release, mesh.project, dirs_exist_ok=True)
    # For a minute after an expulsion, a node trusts no answer that has used another one.
    time.sleep(61)
    printed = {"node": {}, "tape": {}}
    with upstream():
        for program in PROGRAMS:
            for place, outputs in printed.items():
                mesh.program(program, place, "normal")
                outputs[program] = mesh.program(program, place, "replay")
        mesh.pytest("--record-mode=once")
    return printed


def add_features_of_490660e6(mesh, fleet):
    with mesh.up("b", "--no-gpu", port=7002):
        mesh.run("peers", "promote", fleet["member"])
        wrong = ask_peer(mesh, "b", "5")
    # Node `b` is away, so it can only learn of this from the file `retractions` of node `a`.
    mesh.run("forget", wrong)
    # Such terms make it version 2 of the file `fleet`.
    invitation = mesh.text("invite", "--member-for", "7d", "--uses", "2", "--expires", "50years")
    revoked = mesh.text("invite", "--uses", "2", "--expires", "50years")
    mesh.run("invite", "revoke", revoked.strip())
    assert (mesh.folder / "a/fleet").read_bytes()[0] == 2

    for _ in range(2):
        mesh.run("run", "sleep", "1")
    ask_cache(*mesh.cache("--scope", "main"), "GET", "/0a/key")
    scraper = re.search(r"credentials: '(\w+)'", mesh.text("metrics", "--scrape-config"))[1]
    return {"retracted": wrong, "invitation": invitation, "revoked": revoked,
            "invitations": mesh.rows("invite", "list"), "api": mesh.json("api"), "scraper": scraper}


def write(mesh, release):
    if release not in ["da30a29", "c804c23"]:
        (mesh.folder / "a").mkdir(0o700)
        (mesh.folder / "a/config.toml").write_text(CONFIG)
    with mesh.up("a", port=7001):
        # Only the node needs the drivers. A command's answer would name their folder.
        mesh = Mesh(mesh.binary, mesh.folder)
        expected = {"questions": list(ask_questions(mesh, release))}
        mesh.run("slot", "set", "rot", "rot13.wasm", "--kind", "shape")
        if release != "da30a29":
            expected |= add_features_of_c804c23(mesh)
        if release not in ["da30a29", "c804c23"]:
            expected |= add_features_of_490660e6(mesh, expected["fleet"])
            expected["programs"] = run_clients(mesh, release)
    return expected


def read_back(mesh, release):
    entries = mesh.export()
    ids = [entry["record"]["request"] for entry in entries if "record" in entry]
    pins = [entry["record"]["request"] for entry in entries
            if ((entry.get("record") or {}).get("stdout") or {}).get("bytes", 0) > 1_000_000][:1]
    mesh.run("pin", *pins)
    with mesh.up("a", "--no-gpu", port=7001):
        found = {
            "node": mesh.json("status")["node"],
            "answers": {it: outcome(mesh.attempt("get", it)) for it in ids},
            "slots": mesh.json("slot", "list"),
        }
    if release not in ["da30a29", "c804c23"]:
        config = [row for row in mesh.rows("config") if row["origin"] != "default"]
        found |= {"config": config, "saved": mesh.json("saved"),
                  "cache_stats": mesh.json("cache", "--stats")}
        with mesh.up("a", "--no-gpu", port=7001):
            found["saved_fleet"] = mesh.json("saved", "--fleet")
    return found | {"pins": pins, "entries": mesh.export()}


def pack(release):
    def anonymous(member):
        # Compiled wasm code is a cache for one kind of CPU, and that of shaders for one driver.
        if member.name.endswith((".aot", "/gpu/cache", "/__pycache__")):
            return None
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return member

    with tarfile.open(HERE / f"data/{release}.tar.gz", "w:gz") as archive:
        for path in sorted(FOLDER.iterdir()):
            if path.name not in ["home", "node_modules"]:
                archive.add(path, path.name, filter=anonymous)


def main():
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    release, binary, example = sys.argv[1:]
    enter_namespaces("--uts")
    socket.sethostname(HOST)
    FOLDER.mkdir()
    try:
        mesh = Mesh(binary, FOLDER, driver_variables())
        fill_project(mesh.project)
        expected = write(mesh, release)
        subprocess.run([Path(example).resolve(), FOLDER / "a"], check=True, **mesh.options("a"))
        expected |= read_back(mesh, release)
        (FOLDER / "expected.json").write_text(json.dumps(expected, indent=1))
        pack(release)
    finally:
        shutil.rmtree(FOLDER)


if __name__ == "__main__":
    main()
