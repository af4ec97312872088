#!/usr/bin/env python3
"""Real build tools with the settings that `evalmesh cache TOOL` prints. Each builds a small project
through one node. The same build through another node, with another port, must come from the cache,
also after the first node was stopped. It must succeed when its node cannot write, or is down.

    tests/operations/build_tools.py                 all tools; installs 300 MB from npm
    tests/operations/build_tools.py bazel ccache    only these

The program is $EVALMESH, or target/debug/evalmesh.

Tools that are not installed are left out. Exit status 1 if a build did not end as expected.
"""

import contextlib
import json
import os
import pathlib
import re
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parents[2]
EVALMESH = os.environ.get("EVALMESH", str(ROOT / "target/debug/evalmesh"))
FROM_NPM = ROOT / "target" / "build_tools"
PACKAGES = {"moon": "@moonrepo/cli@2.5.5", "nx": "nx@21", "turbo": "turbo@2"}

BUILD = "mkdir -p dist && tr a-z A-Z < in > dist/out && echo built"
PACKAGE = json.dumps({"name": "a", "version": "1.0.0", "scripts": {"build": BUILD}})
SOURCE = {"a.c": "int f(void) { return 1; }\n"}
# The files of a project, the command that builds it, and what that says after a hit. $FRESH is an
# empty directory.
TOOLS = {
    "bazel": (
        {
            "WORKSPACE": "",
            "BUILD": 'load(":a.bzl", "a")\na(name = "a")\n',
            "a.bzl": """def _a(ctx):
    out = ctx.actions.declare_file("out")
    ctx.actions.run_shell(outputs = [out], command = "echo built > " + out.path)
    return [DefaultInfo(files = depset([out]))]
a = rule(_a)
""",
        },
        'bazel --batch --output_user_root="$HOME/bazel" --output_base="$FRESH" build //:a',
        "1 remote cache hit",
    ),
    "ccache": (
        SOURCE,
        'export CCACHE_DIR="$FRESH"; ccache cc -c a.c; ccache --print-stats',
        r"remote_storage_hit\s+[1-9]",
    ),
    "gradle": (
        {
            "settings.gradle": "",
            "gradle.properties": "org.gradle.caching=true\n",
            "build.gradle": """tasks.register('a') {
    def out = file('a/dist/out')
    outputs.file(out)
    outputs.cacheIf { true }
    doLast { out.text = 'built' }
}
""",
        },
        "rm -rf ~/.gradle/caches/build-cache-1; gradle -g ~/.gradle --no-daemon --console=plain a",
        "FROM-CACHE",
    ),
    "moon": (
        {
            ".gitignore": ".moon/cache\n",
            ".moon/workspace.yml": "projects: ['a']\n",
            "a/in": "a\n",
            "a/moon.yml": f"tasks:\n  build:\n    script: '{BUILD}'\n"
            "    inputs: ['in']\n    outputs: ['dist']\n",
        },
        "moon run a:build",
        "cached from remote",
    ),
    "nx": (
        {
            "package.json": '{"name": "root", "private": true, "workspaces": ["packages/*"]}',
            "nx.json": '{"targetDefaults": {"build": {"cache": true, '
            '"outputs": ["{projectRoot}/dist"]}}}',
            "packages/a/package.json": PACKAGE,
            "packages/a/in": "a\n",
        },
        "nx run a:build",
        "remote cache",
    ),
    "sccache": (
        SOURCE,
        'export SCCACHE_DIR="$FRESH"; sccache cc -c a.c; sccache --stop-server',
        r"Cache hits\s+1",
    ),
    "turbo": (
        {
            "package.json": '{"name": "root", "private": true, "packageManager": "npm@10.0.0", '
            '"workspaces": ["packages/*"]}',
            "package-lock.json": '{"name": "root", "lockfileVersion": 3, "packages": {}}',
            "turbo.json": '{"tasks": {"build": {"outputs": ["dist/**"]}}}',
            "packages/a/package.json": PACKAGE,
            "packages/a/in": "a\n",
        },
        "turbo run build --cache=remote:rw",
        "1 cached",
    ),
}
# Where tools keep what they built, beside the cache of the fleet.
LOCAL = (
    ".gradle",
    ".moon/cache",
    ".nx",
    ".turbo",
    "a/dist",
    "packages/a/dist",
    "node_modules/.cache",
    "packages/a/.turbo",
)
QUIET = {
    "CI": "1",
    "DO_NOT_TRACK": "1",
    "MOON_TELEMETRY": "false",
    "NX_DAEMON": "false",
    "PROTO_OFFLINE": "1",
    "TURBO_NO_UPDATE_NOTIFIER": "1",
}


def ran(*command: object, check: bool = False, **more: Any) -> subprocess.CompletedProcess[str]:
    words = [str(part) for part in command]
    return subprocess.run(words, check=check, capture_output=True, text=True, **more)


@contextlib.contextmanager
def node(folder: pathlib.Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a node. Like Python, it ignores the signal for a file that grows too large."""
    up = [EVALMESH, "up", "--data", str(folder), "--listen", "127.0.0.1:0", "--no-mdns"]
    with subprocess.Popen(up, stderr=subprocess.DEVNULL, restore_signals=False) as process:
        try:
            while ran(EVALMESH, "status", "--data", folder).returncode:
                assert process.poll() is None, "the node has ended"
            yield process
        finally:
            process.terminate()


def settings_of(tool: str, data: pathlib.Path) -> str:
    return ran(EVALMESH, "cache", tool, "--data", data, "--no-daemon", check=True).stdout


def build(tool: str, folder: pathlib.Path, settings: str) -> tuple[str, str]:
    """Applies the settings as a user would, and builds. Returns the outcome and the output."""
    _, command, hit = TOOLS[tool]
    home = folder.parent / "home"
    if file := re.match(r"(?:#|//) ~/([^;\s]+)", settings):
        (home / file[1]).parent.mkdir(parents=True, exist_ok=True)
        (home / file[1]).write_text(settings)
    else:
        command = settings + command
    for place in LOCAL:
        shutil.rmtree(folder / place, ignore_errors=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    with tempfile.TemporaryDirectory() as fresh:
        path = f"{FROM_NPM}/node_modules/.bin:{os.environ['PATH']}"
        own = {"PATH": path, "HOME": str(home), "FRESH": fresh, "SCCACHE_SERVER_PORT": port}
        done = ran("sh", "-ec", command, cwd=folder, env={**os.environ, **QUIET, **own})
        # Bazel leaves folders in which nothing may be deleted.
        ran("chmod", "-R", "u+w", fresh)
    said = done.stdout + done.stderr
    return "failed" if done.returncode else "hit" if re.search(hit, said) else "miss", said


def make_project(tool: str, folder: pathlib.Path) -> None:
    for name, text in TOOLS[tool][0].items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    # Nx looks for itself in the project, and moon for a first commit.
    (folder / "node_modules").symlink_to(FROM_NPM / "node_modules")
    ran("git", "init", "-q", folder)
    me = ["-c", "user.name=me", "-c", "user.email=me@localhost"]
    ran("git", *me, "commit", "-q", "--allow-empty", "-m", "first", cwd=folder, check=True)


def check(tool: str, temporary: pathlib.Path) -> bool:
    """Whether all builds of a tool end as expected."""
    folder, first, second, full = (temporary / name for name in (tool, "first", "second", "full"))
    (temporary / "home").mkdir()
    make_project(tool, folder)
    wrong = []

    def expect(expected: str, when: str, settings: str) -> None:
        outcome, said = build(tool, folder, settings)
        if outcome != expected:
            wrong.append(f"{when}: {outcome} instead of {expected}\n{said}")

    with node(second):
        with node(first):
            invite = ran(EVALMESH, "invite", "--data", first, check=True)
            ran(EVALMESH, "join", "--data", second, input=invite.stdout, check=True)
            expect("miss", "the first build", settings_of(tool, first))
            settings = settings_of(tool, second)
            expect("hit", "through the second node", settings)
        expect("hit", "without the first node", settings)
    expect("miss", "with the node down", settings)
    with node(full) as process:
        settings = settings_of(tool, full)
        if sys.platform == "linux":
            resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (0, 0))
        expect("miss", "with a node that cannot write", settings)
    stats = ran(EVALMESH, "cache", "--stats", "--json", "--data", second, check=True).stdout
    counts = json.loads(stats)["tools"].get(tool, {})
    if counts.get("hits", 0) < 2 or not counts["read_bytes"]:
        wrong.append(f"the hits were not counted: {stats}")
    print(f"{'WRONG' if wrong else 'ok   '} {tool} {counts}", *wrong, sep="\n---\n", flush=True)
    return not wrong


def main() -> None:
    wanted = sys.argv[1:] or list(TOOLS)
    absent = [tool for tool in wanted if not (FROM_NPM / "node_modules/.bin" / tool).exists()]
    if packages := [PACKAGES[tool] for tool in absent if tool in PACKAGES]:
        FROM_NPM.mkdir(parents=True, exist_ok=True)
        ran(
            "npm", "install", "--no-audit", "--no-fund", "--prefix", FROM_NPM, *packages, check=True
        )
    failed = []
    for tool in wanted:
        if tool not in PACKAGES and not shutil.which(tool):
            print(f"{tool} is not installed, so it is left out")
            if os.environ.get("EVALMESH_NO_SKIP"):
                failed.append(tool)
            continue
        with tempfile.TemporaryDirectory() as temporary:
            if not check(tool, pathlib.Path(temporary)):
                failed.append(tool)
    sys.exit(f"failed: {failed}" if failed else 0)


if __name__ == "__main__":
    main()
