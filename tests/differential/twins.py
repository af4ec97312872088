"""Twin trees: commands run bare in one, and under evalmesh in the other.

A twin is renamed to one common path while it is in use. So paths in output and in files are equal
in both, and nothing has to be rewritten before a comparison.
"""

import collections
import contextlib
import dataclasses
import os
import pathlib
import re
import stat
import subprocess
import tempfile

import process
from process import USUAL, Wrong

BARE, OBSERVED = "bare", "observed"
HIT, KEPT, NOT_KEPT, NO_REPORT = "hit", "cached", "not cached", "without a report"
PART_HIT = "cached part"

# The lines of `run --verbose`, and what each says about the run. Any other line is a failure.
REPORTS = [
    (rb"same inputs", HIT),
    (rb"ran, [^,]*, cached", KEPT),
    (rb"ran, .*not cached", NOT_KEPT),
    (rb"(looking for the answer|waiting for|parts: |part not cached|(part )?not replayed)", None),
]
OWN_LINE = re.compile(rb"evalmesh: ([^\n]*)\n")


@dataclasses.dataclass(frozen=True)
class Setting:
    """What all trials have in common."""

    evalmesh: str
    environment: dict[str, str]
    # Folders for trees, by kind: "disk", "tmp" and "shm".
    places: dict[str, str]


class Twins:
    """The trees of one trial, and a log of what was done in them."""

    def __init__(self, setting, place):
        self.evalmesh = setting.evalmesh
        self.top = pathlib.Path(tempfile.mkdtemp(dir=setting.places[place]))
        self.root = self.top / "tree"
        self.environment = {
            **setting.environment,
            "HOME": str(self.root / "home"),
            "TMPDIR": str(self.root / "tmp"),
            "TREE": str(self.root),
            "EVALMESH": setting.evalmesh,
            # Part of every key, so that a trial plays alone as it does among others.
            "LC_TRIAL": self.top.name,
        }
        self.folder = self.root
        self.log = [f"# TREE is a new folder in {self.top.parent}; HOME and TMPDIR are in it"]
        self.counts = collections.Counter()
        for twin in (BARE, OBSERVED):
            for name in ("home", "tmp"):
                (self.top / twin / name).mkdir(parents=True)

    def remove(self):
        if subprocess.run(
            ["rm", "-rf", self.top], stderr=subprocess.DEVNULL, check=False
        ).returncode:
            subprocess.run(["chmod", "-R", "u+rwx", self.top], check=True)
            subprocess.run(["rm", "-rf", self.top], check=True)

    @contextlib.contextmanager
    def using(self, twin):
        (self.top / twin).rename(self.root)
        try:
            yield
        finally:
            self.root.rename(self.top / twin)

    def copy(self, source, twin):
        """Makes `twin` a copy of the twin `source`, with the times of its files."""
        script = '[ ! -e "$2" ] || { chmod -R u+rwx "$2"; rm -rf "$2"; }; cp -a "$1" "$2"'
        subprocess.run(["sh", "-c", script, "sh", source, twin], cwd=self.top, check=True)

    def enter(self, folder):
        """Goes to a folder of the tree, and makes it if it is missing."""
        self.log.append(f'mkdir -p "$TREE/{folder}"; cd "$TREE/{folder}"')
        self.folder = self.root / folder
        for twin in (BARE, OBSERVED):
            (self.top / twin / folder).mkdir(parents=True, exist_ok=True)

    def edit(self, script):
        """Runs a shell script in both twins. It may fail: it then does so in both."""
        self.log.append(script)
        for twin in (BARE, OBSERVED):
            self.bare(["sh", "-c", script], twin=twin)

    def bare(self, argv, conditions=USUAL, twin=BARE):
        with self.using(twin):
            return process.run(argv, self.folder, self.environment, conditions)

    def observed(self, argv, conditions=USUAL):
        """The outcome without the lines of evalmesh, and what these lines report."""
        outcome = self.bare([self.evalmesh, "run", "--verbose", *argv], conditions, OBSERVED)
        both = outcome.stdout + outcome.stderr
        lines = OWN_LINE.findall(both)
        said = b"; ".join(lines).decode(errors="replace")
        self.log.append(f"evalmesh run COMMAND  # {conditions or 'as usual'} -> {said}")
        if b"panicked at" in both:
            raise Wrong("panic", both[-1000:].decode(errors="replace"))
        source = NO_REPORT
        for line in lines:
            meanings = [meaning for start, meaning in REPORTS if re.match(start, line)]
            if not meanings and conditions.stdout not in process.BROKEN_OUTPUTS:
                raise Wrong("unexpected message", line.decode(errors="replace"))
            source = next(filter(None, meanings), source)
        self.counts[source] += 1
        self.counts[PART_HIT] += sum(map(int, re.findall(r"parts: \d+ ran, (\d+) cached", said)))
        outcome.stdout = OWN_LINE.sub(b"", outcome.stdout)
        outcome.stderr = OWN_LINE.sub(b"", outcome.stderr)
        return outcome, source

    def is_green(self, argv, conditions=USUAL):
        """What `evalmesh ran` says."""
        outcome = self.bare([self.evalmesh, "ran", *argv], conditions, OBSERVED)
        said = (outcome.stdout + outcome.stderr).decode(errors="replace").strip()
        self.log.append(f"evalmesh ran COMMAND  # {conditions or 'as usual'} -> {said[:70]}")
        if outcome.status not in (0, 1) or "panicked at" in said:
            raise Wrong("ran fails", f"status {outcome.status}: {said}")
        return outcome.status == 0

    def compare_files(self, source):
        bare, observed = (dict(files(self.top / twin)) for twin in (BARE, OBSERVED))
        for name in sorted(bare.keys() | observed.keys()):
            expect_equal(f"files ({source})", bare.get(name), observed.get(name), name)


def files(folder, prefix=""):
    """The name and the state of everything below a folder, without times and owners."""
    for entry in os.scandir(folder):
        status = entry.stat(follow_symlinks=False)
        state = {"mode": stat.filemode(status.st_mode)}
        if entry.is_symlink():
            state["target"] = os.readlink(entry)
        else:
            names = [name for name in os.listxattr(entry) if name.startswith("user.")]
            state.update({name: os.getxattr(entry, name) for name in names})
        if stat.S_ISREG(status.st_mode):
            state["links"] = status.st_nlink
            state["is sparse"] = status.st_blocks * 512 + 500_000 < status.st_size
            state["content"] = pathlib.Path(entry).read_bytes()
        yield prefix + entry.name, state
        if stat.S_ISDIR(status.st_mode):
            yield from files(entry, f"{prefix}{entry.name}/")


def expect_equal(kind, bare, observed, what=""):
    """Fails with the neighbourhood of the first difference."""
    if bare == observed:
        return
    bare, observed = repr(bare), repr(observed)
    start = max(0, len(os.path.commonprefix([bare, observed])) - 100)
    shown = slice(start, start + 300)
    raise Wrong(kind, f"{what}\n    bare:     {bare[shown]}\n    observed: {observed[shown]}")
