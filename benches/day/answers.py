"""Reduces the output of a command to what is the same in every run on equal files."""

import re
from dataclasses import dataclass

from checkouts import Checkout
from process import Finished
from terminal import screen

# Lines that report work which a tool does only when its own caches are cold.
PROGRESS = re.compile(
    r"\s*(Compiling|Checking|Locking|Adding|Updating|Blocking) "  # cargo
    r"|cc "  # make
    r"|\S+: (install_deps|install_requires\w*|install_package_deps|freeze)>"  # tox
)
MASKS = [(re.compile(pattern), mask) for pattern, mask in [
    (r", estimated \d+ s| \(\d+(\.\d+)? ?m?s\)", ""),  # Shown only for slow tests.
    (r"\(cached\)|\b\d+(\.\d+)? ?(ms|s|secs?|seconds)\b|(?<=duration_ms):? [\d.]+", "TIME"),
    (r"[\d.]+=setup\[\S+ seconds|\b\d\d:\d\d:\d\d\b", "TIME"),
    (r"\b0x[0-9a-f]{6,}|\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "ID"),
    (r"(?<=-)[0-9a-f]{16}\b|(?<=pid=)\d+|(?<=' \()\d+(?=\) panicked)", "ID"),
    (r"(?<=\.tmp/package/)\d+", "ID"),
    (r"\( *\d+/\d+\)", ""),  # nextest counts tests in the order in which they end.
    (r" +\[ *\d+%\]\n(?=[.sxF]+ )| +\[ *\d+%\]", ""),  # pytest wraps at the terminal's width.
    (r"([-=_─⎯])\1+", r"\1"),
    (r"[ \t]+", " "),
]]


@dataclass(frozen=True)
class Answer:
    status: int
    lines: tuple[str, ...]


def answer_of(finished: Finished, checkout: Checkout) -> Answer:
    """Only the checkout's own paths are masked, so a replay that names another one is wrong."""
    lines = []
    for stream, output in (("out", finished.stdout), ("err", finished.stderr)):
        text = "\n".join(line for line in screen(output, finished.width) if not is_own(line)) + "\n"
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
    lines = screen(finished.stdout + "\n" + finished.stderr, finished.width)
    own = [line for line in lines if is_own(line)]
    return own[-1] if own else "(evalmesh printed nothing)"


def is_own(line: str) -> bool:
    return line.startswith("evalmesh: ")
