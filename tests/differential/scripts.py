"""Trials with random shell scripts. Output, status and files must be the same in both twins.

A script does nothing that `docs/reference/limits.md` lists as not tracked: it uses no clock, no
random numbers, no times or owners of files, and sorts what it lists.
"""

import dataclasses
import re
import shlex
import sys

from process import BROKEN_OUTPUTS, USUAL, Wrong
from twins import BARE, HIT, KEPT, NO_REPORT, OBSERVED, expect_equal

PYTHON = f"{shlex.quote(sys.executable)} -ISc"
FILES = ["a", "b", "c", "d/x", "d/y", "e/f/g", "link", "out/o", "dist/.vite/m", "a/below"]
ODD_FILES = ["'two words'", "./-n", "'\u00fc*'", "\"$(printf 'x\\377')\"", "\"$(printf 'x\\ny')\""]
FOLDERS = ["d", "e", "e/f", "out", "dist/.vite", "a"]
VARIABLES = ["MODE", "USER", "DISPLAY", "SSH_AUTH_SOCK", "AWS_SESSION_TOKEN", "SESSION_ENGINE"]
PROJECTS = ["p", "p", "p", "two words/p", "home/.cache/p", "home/src/p", "tmp/p", "target/p"]
MARKERS = ["mkdir -p .git", "mkdir -p .git", "echo 'gitdir: /nowhere' > .git", ": > evalmesh.toml"]

# In these templates <f> and <g> are files, <d> is a folder, <w> a word and <v> a variable.
READS = [
    "cat <f>",
    "cat <f> <g> | cksum",
    "wc -c < <f>",
    "head -c 2 <f>",
    "cmp <f> <g>",
    "grep -c 1 <f>",
    'read -r line < <f> && echo "$line"',
    "[ -e <f> ]; echo $?",
    "[ -f <f> ] && echo file",
    "[ -d <f> ] && echo folder",
    "[ -s <f> ] || echo empty",
    "[ -x <f> ] && echo executable",
    "[ -L <f> ] && readlink <f>",
    "[ -f <f> ] && stat -L -c '%s %a' <f>",
    "realpath --relative-to=. <f>",
    "ls <d>",
    "ls -AF",
    "echo <d>/*",
    "find <d> -type f | sort",
    "find . -type f -size +0 | sort",
    "(cd <d> && ls && cat ../b)",
    "cat <d>/../b",
    "cat ../lib/n",
    "ls ../lib",
    'cat "$HOME/.settings"',
    'cat "$PWD"/<f>',
    "cat here",
    "pwd",
    "./tool",
    ". ./tool",
    "echo <w> >&2",
    "echo <w> > /dev/stderr",
    "printf '<w>\\0\\377'",
    'echo "${<v>-unset}"',
    '[ -n "$<v>" ] && echo set',
    "umask",
    "[ -t 1 ] && echo terminal",
]
WRITES = [
    "echo <w> > <f>",
    "echo <w> >> <f>",
    ": > <f>",
    "[ -e <f> ] || echo <w> > <f>",
    "(set -C; echo <w> > <f>)",
    "printf <w> 1<> <f>",
    "cp <f> <g>",
    "mkdir -p out && cp <f> out/o",
    "mkdir -p dist/.vite && cat <f> > dist/.vite/m",
    "sort <f> > new && mv new <g>",
    "sed -i s/1/2/ <f>",
    "mv <f> <g>",
    "mv <d> moved",
    "rm <f>",
    "rm -f <f>",
    "rm -rf <d>",
    "rmdir <d>",
    "mkdir <d>",
    "mkdir -p <d>",
    "touch <f>",
    "rm -rf copy; cp -R <d> copy",
    "ln -s b <f>",
    "ln -sfn d link",
    "ln <f> <g>",
    "chmod +x <f>",
    "chmod 700 <f>",
    "truncate -s 3 <f>",
    "truncate -s 1M sparse",
    't=$(mktemp); cat <f> > "$t"; cksum < "$t"; rm "$t"',
    'echo "${<v>-unset}" > <f>',
]
JOBS = [
    'mkdir -p jobs; for f in many/*; do [ -f "$f" ] && { cp "$f" jobs/ & }; done; wait',
    'for f in many/*; do [ -e "$f" ] && echo "$f"; : & done; wait',
    "cat <f> > first 2>&1 & cat <g> > second 2>&1 & wait",
    "(exit 3) & wait $!; echo $?",
    "{ sleep 60 & kill -KILL $!; wait $!; echo $?; } 2> /dev/null",
    "trap 'cat <f>' USR1; kill -USR1 $$",
    "yes | head -n 2",
    'mkfifo fifo; echo <w> > fifo & read -r line < fifo; wait; rm fifo; echo "$line"',
    # This one outlives the script. It holds standard error, so the test waits for it.
    "(exec > /dev/null; sleep 0.02) &",
]
PYTHON_PROGRAMS = [
    'print([(n, os.getxattr(f, n)) for n in os.listxattr(f) if n[:5] == "user."])',
    'os.setxattr(f, "user.k", b"<w>")',
    "import mmap; m = mmap.mmap(os.open(f, os.O_RDWR), 0); m[0] = 48",
    'print(os.stat(f, dir_fd=os.open(".", os.O_RDONLY)).st_mode)',
    (
        "import signal as s; s.signal(s.SIGALRM, lambda *_: 0); s.setitimer(0, 5e-4, 5e-4); "
        "n = sum(os.path.exists(f) for _ in range(200)); s.setitimer(0, 0); print(n)"
    ),
]
STDIN_READS = ["cat", "wc -c", "head -c 2", 'read -r line; echo "$line"', "cat > <f>"]
ENDINGS = ["exit 0"] * 8 + ["[ -f <f> ]", "grep -qs 1 <f>", "exit 3", "kill -TERM $$"]
LONG_OUTPUT = "seq 100000"
# Runs a line as a nested run in the observed twin, and in a shell of its own in both.
PART = 'part() { ${EVALMESH_INSIDE:+"$EVALMESH" run} sh -c "$1"; }'
PART_USES = ["{}", "{}", "{}", "{} | cksum", "{} > captured", "{} 2>&1 & wait", "echo 1 | {}"]
EDITS = [
    "echo <w> > <f>",
    "echo <w> > <f>",
    "echo <w> >> <f>",
    "cp -p <f> old && echo <w> > <f> && touch -r old <f>; rm -f old",
    ": > <f>",
    "rm -rf <f>",
    "rm -rf <d>",
    "rm -rf <f>; mkdir -p <f>",
    "rm -rf <d>; echo <w> > <d>",
    "mkdir -p <d>; echo <w> > <d>/added",
    "rm -rf <f>; ln -s c <f>",
    "mv <f> <g>",
    "chmod +x <f>",
    "chmod 700 <f>",
    "echo <w> > ../lib/n",
    "echo <w> > ../lib/added",
    'echo <w> > "$HOME/.settings"',
    "echo 'echo <w>' >> tool",
    f'{PYTHON} \'import os, sys; os.setxattr(sys.argv[1], "user.k", b"<w>")\' <f>',
]
SETUP = (
    'mkdir -p d e/f ../lib; echo 1 > ../lib/n; echo 1 > "$HOME/.settings"; echo "$PWD/a" > here; '
    "for f in a b c d/x e/f/g; do echo 1$f > $f; done; ln -s a link; "
    "printf '#!/bin/sh\\ncat c\\n' > tool; chmod +x tool"
)
SETUP_MANY = "; mkdir many; for n in $(seq 24); do echo $n > many/$n; done"


class Words:
    """Fills in templates. A trial uses few names, so that its steps concern each other."""

    def __init__(self, random):
        self.random = random
        files = random.sample(FILES, 3) + random.sample(FILES[:4] * 3 + ODD_FILES, 1)
        self.choices = {
            "f": files,
            "g": files,
            "d": random.sample(FOLDERS, 2),
            "w": ["11", "12", "21", "longer"],
            "v": random.sample(VARIABLES, 1),
        }

    def fill(self, templates):
        chosen = {key: self.random.choice(values) for key, values in self.choices.items()}
        return re.sub(r"<(\w)>", lambda key: chosen[key[1]], self.random.choice(templates))


@dataclasses.dataclass(frozen=True)
class ScriptTrial:
    """A script, where it runs, and what happens to its project."""

    place: str
    project: str
    marker: str
    shell: str
    is_in_file: bool
    lines: list[str]
    ending: str
    # ("edit", script), ("revert",), ("move", folder, is_copy), ("run", conditions), or
    # ("ran", conditions), which also asks `evalmesh ran`.
    steps: list[tuple]

    def smaller(self):
        """Trials with one line or one step less."""
        for name in ("steps", "lines"):
            items = getattr(self, name)
            for index, item in reversed(list(enumerate(items))):
                if item != LONG_OUTPUT or not any(map(needs_long_output, self.steps)):
                    yield dataclasses.replace(self, **{name: items[:index] + items[index + 1 :]})

    def play(self, twins):
        script = "\n".join([PART, "echo begin", *self.lines, "echo end || exit 9", self.ending])
        argv = [self.shell, "script"] if self.is_in_file else [self.shell, "-c", script]
        setup = f"{self.marker}; {SETUP}{SETUP_MANY if 'many/' in script else ''}"
        if self.is_in_file:
            setup += f"; printf %s {shlex.quote(script)} > script"
        twins.log.append(f"# COMMAND is: {shlex.join(argv)}")
        twins.enter(self.project)
        twins.edit(setup)
        for action, *details in self.steps:
            if action == "edit":
                twins.edit(details[0])
            elif action == "revert":
                twins.edit(f"rm -rf ./*; {setup}")
            elif action == "move":
                folder, is_copy = details
                old = twins.folder.relative_to(twins.root)
                twins.enter(folder)
                twins.edit(f'cp -a "$TREE/{old}/." .' if is_copy else setup)
            else:
                compare(twins, argv, details[0], asks=action == "ran")


def needs_long_output(step):
    return step[0] == "run" and (step[1].signal or step[1].stdout == "head")


def generate(random, is_disk_temporary):
    words = Words(random)
    place = random.choice(["disk", "disk", "tmp", "shm"])
    programs = [f"{PYTHON} 'import os, sys; f = sys.argv[1]; {p}' <f>" for p in PYTHON_PROGRAMS]
    kinds = {"read": READS, "write": WRITES, "job": JOBS, "python": programs, "in": STDIN_READS}
    chosen = random.choices(list(kinds), [50, 35, 7, 2, 4], k=random.randint(1, 6))
    lines = [words.fill(kinds[kind]) for kind in chosen]
    # What a command leaves in a temporary folder is not made again.
    if place == "disk" and not is_disk_temporary and random.random() < 0.05:
        lines.append(words.fill(['echo <w> >> "$HOME/note"', 'cp <f> "$HOME/note"']))
    is_long = random.random() < 0.08
    if is_long:
        lines.insert(random.randint(0, len(lines)), LONG_OUTPUT)
        if random.random() < 0.7:
            lines.insert(0, f"trap 'echo caught{random.choice(['', '; exit 0'])}' INT TERM")

    def vary(conditions):
        return varied(conditions, random, words, reads_input="in" in chosen, is_long=is_long)

    usual = vary(USUAL) if random.random() < 0.3 else USUAL
    if usual.signal or usual.stdout in BROKEN_OUTPUTS:
        usual = USUAL
    steps = []
    for number in range(random.choice([2, 2, 3, 3, 4, 5])):
        if number:
            steps += changes(random, words, number)
        conditions = vary(usual) if random.random() < (0.5 if is_long else 0.25) else usual
        is_plain = (conditions.stdin, conditions.stdout, conditions.signal) == (
            "null",
            "pipe",
            None,
        )
        steps.append(
            ("ran" if number and is_plain and random.random() < 0.1 else "run", conditions)
        )
    trial = ScriptTrial(
        place=place,
        project=random.choice(PROJECTS),
        marker=random.choice(MARKERS),
        shell=random.choice(["sh", "sh", "bash"]),
        is_in_file=random.random() < 0.2,
        lines=lines,
        ending=words.fill(ENDINGS),
        steps=steps,
    )
    if random.random() < 0.4 and not is_long:
        return dataclasses.replace(trial, lines=[as_part(line, random) for line in lines])
    return trial


def as_part(line, random):
    """The line in up to two nested runs."""
    for _ in range(random.choice([0, 1, 1, 1, 2])):
        line = f"{PART}; {line}" if line.startswith(("part ", "echo 1 | part ")) else line
        line = random.choice(PART_USES).format(f"part {shlex.quote(line)}")
        line += "; echo $?"
    return line


def changes(random, words, number):
    """What happens to the project between two runs."""
    folder = random.choice([f"clone{number}", f"far/away{number}/p", f"home/.cache/q{number}"])
    start = random.choices(
        [[], [("revert",)], [("move", folder, random.random() < 0.5)]], [4, 4, 2]
    )
    return start[0] + [("edit", words.fill(EDITS)) for _ in range(random.choice([0, 0, 1, 1, 2]))]


def varied(conditions, random, words, reads_input, is_long):
    """The conditions with one thing changed."""
    inputs = ["null", "pipe", "file", "file", "file, partly read", "closed"]
    outputs = ["file", "append", "null", "merged", "terminal", "full", "no reader", "closed"]
    stdin = {
        "stdin": random.choice(inputs if reads_input else [*inputs, "open pipe"]),
        "data": random.choice(["", "1\n", "2\n", "one\ntwo\n"]),
    }
    variable = words.fill(["<v>"]), random.choice(["", "first-value", "other-value"])
    options = [stdin] * (6 if reads_input else 1) + [{"stdout": random.choice(outputs)}] * 2
    options += [{"variables": (variable,)}] * 2 + [{"umask": random.choice([0o002, 0o077])}]
    if is_long:
        signal = random.choice([("INT", True), ("TERM", True), ("TERM", False)])
        options += [{"stdout": "pipe", "signal": signal}] * 5
        options += [{"stdout": kind} for kind in ("head", "slow", "slow, non-blocking")] * 2
    return dataclasses.replace(conditions, **random.choice(options))


def compare(twins, argv, conditions, asks):
    """Runs the command in both twins."""
    is_green = asks and twins.is_green(argv, conditions)
    # A bare command loses output on a full non-blocking pipe, by chance. evalmesh must not.
    blocking = conditions.stdout.removesuffix(", non-blocking")
    bare = twins.bare(argv, dataclasses.replace(conditions, stdout=blocking))
    if is_green and bare.status:
        raise Wrong("false green", f"the bare command ends with {bare.status}")
    observed, source = twins.observed(argv, conditions)
    is_broken = conditions.stdout in BROKEN_OUTPUTS
    if (is_broken or conditions.signal) and source == KEPT:
        raise Wrong("a disturbed run is kept", str(conditions))
    if conditions.signal and (source == HIT or (source == NO_REPORT and twins.counts[KEPT])):
        # The signal has met a replay, which has no handlers. It must not pass for a success.
        is_broken = True
        observed.stdout = bare.stdout
    if blocking != conditions.stdout and source == NO_REPORT:
        # The command ran without evalmesh in between, so it may have lost output itself.
        twins.copy(OBSERVED, BARE)
        return
    if is_broken:
        # How far a command gets before it learns of this is a matter of buffers.
        if bare.status and not observed.status:
            raise Wrong(f"an error vanishes ({source})", f"bare, the status is {bare.status}")
        expect_equal(f"stdout ({source})", bare.stdout, observed.stdout)
        twins.copy(OBSERVED, BARE)
        return
    if conditions.signal:
        for outcome in (bare, observed):
            outcome.stdout = re.sub(rb"[\d\n]+", b"", outcome.stdout)
    for name, value in vars(bare).items():
        expect_equal(f"{name} ({source})", value, getattr(observed, name))
    twins.compare_files(source)
