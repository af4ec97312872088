"""What is compared of a run, without what differs between two bare runs."""

import fnmatch
import os
import re
import stat

from twins import OWN_LINE

# Durations, random names and process ids in the tools' own messages.
UNSTEADY_TEXT = [
    (rb" +\d+\.\d+ sec\b", b" TIME"),  # ctest
    (rb"finished in \d+\.\d+s", b"finished in TIME"),  # Rust's test harness
    (rb"\[[ >]*\d+\.\d+s\]", b"[TIME]"),  # nextest
    (rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", b"RUN ID"),  # nextest
    (rb"(thread '\w+') \(\d+\)", rb"\1"),  # a panic
]
# The temporary files of gcc, rustc and clang, in messages and in the linker's reports.
TEMPORARY = re.compile(rb"/(cc|rustc)\w{6}\b|/(main|library|lto-llvm|value)-[0-9a-f]{6}\b")
LINKER_REPORTS = ["app.map", "link.d"]
# Records of times, and tables in the order of a hash map. No program is built from them.
BOOKKEEPING = [
    ".git", ".ninja_log", ".ninja_deps", "Testing/Temporary", "target/.rustc_info.json",
    "target/*/incremental/*",
    # What a killed rustc leaves behind, under random names.
    "target/*/out/rmeta??????", "target/*/rustc??????",
]
# cargo's copy of a dependency file, in the order of a hash map.
UNORDERED = "target/*/fingerprint/dep-*"


def result(outcome, folder):
    """The status, the outputs and each file, by name."""
    items = {"status": outcome.status, "position in standard input": outcome.offset}
    for name in ("stdout", "stderr"):
        text = OWN_LINE.sub(b"", getattr(outcome, name))
        for pattern, replacement in UNSTEADY_TEXT:
            text = re.sub(pattern, replacement, text)
        items[name] = TEMPORARY.sub(b"/TEMPORARY", text)
    return items | dict(files(folder))


def files(folder, prefix=""):
    for entry in os.scandir(folder):
        name = prefix + entry.name
        if any(fnmatch.fnmatchcase(name, pattern) for pattern in BOOKKEEPING):
            continue
        if entry.is_dir(follow_symlinks=False):
            yield from files(entry, f"{name}/")
            continue
        with open(entry, "rb") as file:
            content = file.read()
        if name in LINKER_REPORTS:
            content = TEMPORARY.sub(b"/TEMPORARY", content)
        if fnmatch.fnmatchcase(name, UNORDERED):
            content = bytes(sorted(content))
        yield f"./{name}", stat.filemode(entry.stat().st_mode).encode() + b" " + content


def differing(one, other, left_out=()):
    """The names of the items that differ, apart from the files in the folders `left_out`."""
    prefixes = tuple(f"./{it}/" for it in left_out)
    names = [name for name in one | other if not name.startswith(prefixes)]
    return [name for name in names if one.get(name) != other.get(name)]


def is_between(least, text, most):
    """Whether `text` has all lines of `least`, and only lines of `most`, in their order."""
    for fewer, more in ((least, text), (text, most)):
        remaining = iter(more.splitlines())
        if not all(line in remaining for line in fewer.splitlines()):
            return False
    return True


def describe(names, bare, observed):
    """Lists the items, and shows the neighbourhood of the first difference in the first two."""
    lines = [f"differs in {', '.join(names[:8])}{', ...' * (len(names) > 8)}"]
    for name in names[:2]:
        values = {"bare": bare.get(name), "evalmesh": observed.get(name)}
        if all(isinstance(it, bytes) for it in values.values()):
            start = max(0, len(os.path.commonprefix(list(values.values()))) - 60)
            values = {side: it[start : start + 160] for side, it in values.items()}
        lines += [f"{name}, {side + ':':9} {it!r:.260}" for side, it in values.items()]
    return lines
