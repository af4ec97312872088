"""Runs the `console` blocks of a page in one shell, as a reader would type them.

The shell starts in a copy of the repository. It has a home directory of its own, and thus its own
node. It also has its own network and process namespaces, so nothing gets out or keeps running.
"""

import os
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from pages import EVALMESH, ROOT, Block, Page

TIMEOUT = 600
MARK = "\x1e"
# Ids and durations differ from run to run.
VARYING = re.compile(r"\b[0-9a-f]{10,}\b|\b\d+(?:\.\d+)? ?(?:[num]?s|m)(?: \d+[num]?s)*\b")


@dataclass
class Step:
    line: int
    command: str
    expected: list[str] = field(default_factory=list)

    def status(self) -> int:
        found = re.search(r"#.*\bexit status (\d+)", self.command)
        return int(found[1]) if found else 0

    def is_unfinished(self) -> bool:
        here = re.search(r"(?<!<)<< ?['\"]?(\w+)", self.command)
        return self.command.endswith("\\") or bool(here and here[1] not in self.command.split("\n"))

    def accepts(self, output: str) -> bool:
        pattern = ""
        for line in self.expected:
            parts = re.split(r"\.\.\.|…", normalized(line))
            is_gap = parts == ["", ""]
            pattern += r"(?:.*\n)*" if is_gap else ".*".join(map(re.escape, parts)) + "\n"
        lines = [normalized(line) + "\n" for line in output.splitlines() if line.strip()]
        return not pattern or bool(re.fullmatch(pattern, "".join(lines)))


def normalized(line: str) -> str:
    return " ".join(VARYING.sub("#", line).split())


def steps_of(block: Block) -> Iterator[Step]:
    if name := re.search(r" file:(\S+)", block.info):
        yield Step(block.line, f"printf %s {shlex.quote(block.text)} > {shlex.quote(name[1])}")
    elif block.info == "console":
        steps: list[Step] = []
        for number, line in enumerate(block.text.splitlines(), block.line):
            if steps and steps[-1].is_unfinished():
                steps[-1].command += "\n" + line
            elif line.startswith("$ "):
                steps.append(Step(number, line[2:]))
            elif not steps:
                steps.append(Step(number, "echo 'the block must begin with `$ `'; false"))
            elif line.strip():
                steps[-1].expected.append(line)
        yield from steps


def environment(work: Path, needs_gpu: bool) -> dict[str, str]:
    (work / "home").mkdir()
    (work / "bin").mkdir()
    (work / "bin/evalmesh").symlink_to(EVALMESH)
    variables = {"HOME": str(work / "home"), "PATH": f"{work}/bin:{os.environ['PATH']}",
                 "LANG": "C.UTF-8", "SHELL": "/bin/bash"}
    for name, default in [("CARGO_HOME", ".cargo"), ("RUSTUP_HOME", ".rustup")]:
        variables[name] = os.environ.get(name, str(Path.home() / default))
    if needs_gpu:
        lines = subprocess.check_output([ROOT / "tests/drivers.sh", "env"], text=True)
        variables.update(re.findall(r"^export (\w+)='([^']*)'", lines, re.MULTILINE))
    return variables


def transcript(steps: list[Step], files: list[str], work: Path) -> str:
    """What the steps print. Each one's exit status follows its output, between two marks."""
    clone = work / "evalmesh"
    for name in files:
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, clone / name)
    subprocess.run(["git", "init", "--quiet", clone], check=True)
    # The last part keeps `$?` for the next command.
    report = f"status_=$?; printf '{MARK}%s{MARK}' $status_; (exit $status_)"
    lines = ["ip link set lo up || exit", *(f"{step.command}\n{report}" for step in steps)]
    (work / "script").write_text("\n".join(lines) + "\n")
    needs_gpu = any(re.search(r"\bdevices\b|gpu|\.wgsl", step.command) for step in steps)
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    shell = ["unshare", *as_root, "--net", "--pid", "--kill-child", "--mount-proc", "bash"]
    try:
        output = subprocess.run(
            [*shell, work / "script"], cwd=clone, env=environment(work, needs_gpu), check=False,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            timeout=TIMEOUT, start_new_session=True).stdout
    except subprocess.TimeoutExpired as timeout:
        output = timeout.stdout or b""
    return output.decode(errors="replace")


def run(page: Page, files: list[str]) -> list[str]:
    steps = [step for block in page.blocks for step in steps_of(block)]
    if not steps:
        return []
    with tempfile.TemporaryDirectory(prefix="evalmesh-docs-") as work:
        parts = re.split(rf"{MARK}(\d+){MARK}", transcript(steps, files, Path(work).resolve()))
    problems = []
    for index, step in enumerate(steps):
        place, output = f"{page.name}:{step.line}: $ {step.command}", parts[2 * index]
        if 2 * index + 1 == len(parts):
            return [*problems, f"{place}\n{output}(did not finish)\n"]
        status = int(parts[2 * index + 1])
        is_shown = any(it.command.startswith("echo $?") for it in steps[index + 1:index + 2])
        if status != step.status() and not is_shown:
            problems.append(f"{place}\n{output}(exit status {status})\n")
        elif not step.accepts(output):
            problems.append(f"{place}\n{output}(but the page shows)\n" + "\n".join(step.expected))
    print(f"{page.name}: {len(steps)} commands", flush=True)
    return problems
