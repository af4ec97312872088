#!/usr/bin/env python3
"""Build tools that use the fleet as their cache: each builds a small project through one node. The
same build through another node must come from the cache, also after the first node was stopped.

    tests/build_tools.py                 all tools; installs 300 MB from npm into target/build_tools
    tests/build_tools.py bazel ccache    only these
    EVALMESH=path tests/build_tools.py   with this executable instead of target/debug/evalmesh

Tools that are not installed are left out. Exit status 1 if a build did not come from the cache.
"""

import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile

ROOT = pathlib.Path(__file__).resolve().parent.parent
EVALMESH = os.environ.get("EVALMESH", str(ROOT / "target/debug/evalmesh"))
FROM_NPM = ROOT / "target" / "build_tools"
PACKAGES = {"moon": "@moonrepo/cli@2.5.5", "nx": "nx@21", "turbo": "turbo@2"}

BUILD = "mkdir -p dist && tr a-z A-Z < in > dist/out && echo built"
PACKAGE = '{"name": "a", "version": "1.0.0", "scripts": {"build": "%s"}}' % BUILD
# The files of a project, what builds it without what the last build left, and what it says when
# nothing was built.
TOOLS = {
    "bazel": (
        {"WORKSPACE": "", "BUILD": 'genrule(name = "a", outs = ["o"], cmd = "echo built > $@")\n'},
        ["bazel", "--batch", "--output_base={fresh}", "build", "//:a"],
        "1 remote cache hit",
    ),
    "ccache": (
        {"a.c": "int f(void) { return 1; }\n"},
        [
            "sh",
            "-c",
            "CCACHE_DIR={fresh} ccache cc -c a.c && CCACHE_DIR={fresh} ccache --print-stats",
        ],
        r"remote_storage_hit\s+[1-9]",
    ),
    "moon": (
        {
            ".gitignore": ".moon/cache\n",
            "a/in": "a\n",
            "a/moon.yml": "tasks:\n  build:\n    script: '%s'\n"
            "    inputs: ['in']\n    outputs: ['dist']\n"
            % BUILD,
        },
        ["moon", "run", "a:build"],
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
        ["nx", "run", "a:build"],
        "remote cache",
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
        ["turbo", "run", "build", "--cache=remote:rw"],
        "1 cached",
    ),
}
# Where tools keep what they built, beside the cache of the fleet.
LOCAL = (
    ".moon/cache",
    ".nx",
    ".turbo",
    "a/dist",
    "packages/a/dist",
    "node_modules/.cache",
    "packages/a/.turbo",
)


def ran(*command, **more):
    return subprocess.run([str(part) for part in command], capture_output=True, text=True, **more)


def node(folder):
    """Starts a node."""
    up = [EVALMESH, "up", "--data", folder, "--listen", "127.0.0.1:0", "--no-mdns"]
    process = subprocess.Popen(up, stderr=subprocess.DEVNULL)
    while ran(EVALMESH, "status", "--data", folder).returncode:
        pass
    return process


def configure(tool, folder, settings):
    """Applies the settings that evalmesh prints, as a user would. Returns the variables."""
    if tool == "bazel":
        (folder / ".bazelrc").write_text(settings)
    if tool == "moon":
        (folder / ".moon").mkdir(exist_ok=True)
        (folder / ".moon/workspace.yml").write_text(
            "projects: ['a']\n" + re.sub("#.*\n", "", settings)
        )
    return dict(re.findall(r"export (\w+)='?([^'\n]*)'?", settings))


def build(tool, folder, data, port):
    """Builds the project through the node on a data directory."""
    _, command, _ = TOOLS[tool]
    settings = ran(EVALMESH, "cache", tool, "--data", data, "--port", port, check=True).stdout
    variables = configure(tool, folder, settings)
    for place in LOCAL:
        shutil.rmtree(folder / place, ignore_errors=True)
    with tempfile.TemporaryDirectory() as fresh:
        command = [part.replace("{fresh}", fresh) for part in command]
        path = f"{FROM_NPM}/node_modules/.bin:{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, "NX_DAEMON": "false", "CI": "1", **variables}
        done = ran(*command, cwd=folder, env=environment)
        # Bazel leaves folders in which nothing may be deleted.
        ran("chmod", "-R", "u+w", fresh)
    return done.stdout + done.stderr


def main():
    wanted = sys.argv[1:] or list(TOOLS)
    packages = [PACKAGES[tool] for tool in wanted if tool in PACKAGES]
    if packages:
        FROM_NPM.mkdir(parents=True, exist_ok=True)
        ran(
            "npm", "install", "--no-audit", "--no-fund", "--prefix", FROM_NPM, *packages, check=True
        )
    with socket.socket() as free, socket.socket() as other:
        free.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.1", 0))
        port, other_port = free.getsockname()[1], other.getsockname()[1]
    failed = []
    with tempfile.TemporaryDirectory() as temporary:
        temporary = pathlib.Path(temporary)
        data = [temporary / "first", temporary / "second"]
        nodes = [node(folder) for folder in data]
        invite = ran(EVALMESH, "invite", "--data", data[0], check=True)
        ran(EVALMESH, "join", "--data", data[1], input=invite.stdout, check=True)
        there = []
        for tool in wanted:
            if tool not in PACKAGES and not shutil.which(tool):
                print(f"{tool} is not installed, so it is left out")
                if os.environ.get("EVALMESH_NO_SKIP"):
                    failed.append(tool)
                continue
            folder = temporary / tool
            for name, text in TOOLS[tool][0].items():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                (folder / name).write_text(text)
            # Nx looks for itself in the project, and moon for a first commit.
            (folder / "node_modules").symlink_to(FROM_NPM / "node_modules")
            ran("git", "init", "-q", folder)
            me = ["-c", "user.name=me", "-c", "user.email=me@localhost"]
            ran("git", *me, "commit", "-q", "--allow-empty", "-m", "first", cwd=folder, check=True)
            there.append((tool, folder, build(tool, folder, data[0], port)))
        # For some tools the address is part of the question.
        ran(EVALMESH, "cache", "--data", data[0], "--port", other_port, check=True)
        second = [build(tool, folder, data[1], port) for tool, folder, _ in there]
        nodes[0].terminate()
        nodes[0].wait()
        third = [build(tool, folder, data[1], port) for tool, folder, _ in there]
        for (tool, _, first), *later in zip(there, second, third):
            is_hit = [bool(re.search(TOOLS[tool][2], said)) for said in (first, *later)]
            is_right = is_hit == [False, True, True]
            print(f"{'ok   ' if is_right else 'WRONG'} {tool}")
            if not is_right:
                failed.append(tool)
                print("\n---\n".join([first, *later]))
        nodes[1].terminate()
        nodes[1].wait()
    sys.exit(f"not from the cache: {failed}" if failed else 0)


if __name__ == "__main__":
    main()
