"""Reduces the output of a command to what is the same in every run on equal files."""

import re
from dataclasses import dataclass

from checkouts import Checkout
from process import Finished

# Lines that report work which a tool does only when its own caches are cold.
PROGRESS = re.compile(
    r"\s*(Compiling|Checking|Locking|Adding|Updating|Blocking) "  # cargo
    r"|cc "  # make
    r"|\S+: (install_deps|install_requires\w*|install_package_deps|freeze)>"  # tox
)
MASKS = [(re.compile(pattern), mask) for pattern, mask in [
    (r", estimated \d+ s| \(\d+(\.\d+)? ?m?s\)", ""),  # Shown only for slow tests.
    (r"\(cached\)|\b\d+(\.\d+)? ?(ms|s|secs?|seconds)\b|(?<=duration_ms):? [\d.]+", "TIME"),
    (r"(?<=setup\[)[\d.]+\]\+cmd\[[\d.]+|\b\d\d:\d\d:\d\d\b", "TIME"),
    (r"\b0x[0-9a-f]{6,}|\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "ID"),
    (r"(?<=-)[0-9a-f]{16}\b|(?<=pid=)\d+|(?<=' \()\d+(?=\) panicked)", "ID"),
    (r"(?<=\.tmp/package/)\d+", "ID"),
    (r"\( *\d+/\d+\)", ""),  # nextest counts tests in the order in which they end.
    (r" +\[ *\d+%\]\n(?=[.sxF]+ )| +\[ *\d+%\]", ""),  # pytest wraps at the terminal's width.
    (r"([-=_─⎯])\1+", r"\1"),
    (r"[ \t]+", " "),
]]
CONTROL = re.compile(r"(\x1b\[[0-?]*[ -/]*[@-~]|\x1b\].*?(?:\x07|\x1b\\)|\x1b\(B|[\r\n])")


@dataclass(frozen=True)
class Answer:
    status: int
    lines: tuple[str, ...]


def answer_of(finished: Finished, checkout: Checkout) -> Answer:
    """Only the checkout's own paths are masked, so a replay that names another one is wrong."""
    lines = []
    for stream, output in (("out", finished.stdout), ("err", finished.stderr)):
        text = "\n".join(line for line in screen(output) if not is_own(line)) + "\n"
        text = text.replace(str(checkout.folder), "CHECKOUT")
        text = text.replace(str(checkout.user.home), "HOME")
        for pattern, mask in MASKS:
            text = pattern.sub(mask, text)
        lines += [
            f"{stream}: {line.strip()}"
            for line in text.splitlines()
            if line.strip() and not PROGRESS.match(line)
        ]
    return Answer(finished.status, tuple(sorted(lines) if checkout.user.pair.unordered else lines))


def last_report(finished: Finished) -> str:
    """The last line that evalmesh itself printed."""
    own = [line for line in screen(finished.stdout + "\n" + finished.stderr) if is_own(line)]
    return own[-1] if own else "(evalmesh printed nothing)"


def is_own(line: str) -> bool:
    return line.startswith("evalmesh: ")


def screen(output: str) -> list[str]:
    """The lines that remain on a terminal, without colours and erased progress bars."""
    lines, row, column = [""], 0, 0
    for part in CONTROL.split(output.replace("\x0f", "")):  # Part of tmux's colour reset.
        if part == "\n":
            row, column = row + 1, 0
            lines += [""] * (row + 1 - len(lines))
        elif part in ("\r", "\x1b[G", "\x1b[0G", "\x1b[1G", "\x1b[999D"):
            column = 0
        elif part in ("\x1b[K", "\x1b[0K"):
            lines[row] = lines[row][:column]
        elif part == "\x1b[2K":
            lines[row] = ""
        elif part in ("\x1b[J", "\x1b[0J"):
            lines[row:] = [lines[row][:column]]
        elif up := re.fullmatch(r"\x1b\[(\d*)A", part):
            row = max(0, row - int(up[1] or 1))
        elif not part.startswith("\x1b"):
            lines[row] = lines[row][:column].ljust(column) + part + lines[row][column + len(part):]
            column += len(part)
    return lines
