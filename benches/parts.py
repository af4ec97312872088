#!/usr/bin/env python3
"""What parts save after an edit and cost without one, beside ccache and sccache.

    cargo build --release && benches/parts.py target/release/evalmesh [c] [rust]

Needs make, cc, ccache, sccache and crates.io. CPU time includes the node and sccache's server.
"""

import itertools
import os
import re
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

RUNS = 5
CRATES = '[workspace]\n[package]\nname = "a"\n[lib]\npath = "a.rs"\n[dependencies]\n'
CRATES += 'libz-sys = "=1.1.22"\nhexyl = "=0.16.0"\n'
MAKEFILE = "CFLAGS = -O3 -DHAVE_UNISTD_H\nlibz.a: $(patsubst %.c,%.o,$(wildcard *.c))\n"
MAKEFILE += "\tar rcs $@ $^\n"
MAKE, TEST = ["make", "-s"], ["cargo", "test", "--lib", "--quiet", "--offline"]
EDITS = itertools.count()

# Wall time and CPU time, in seconds.
Times = tuple[float, float]


class Tool:
    """One way to run a build, with a cache that begins empty."""

    def __init__(self, name: str, program: str, home: Path) -> None:
        self.name, self.cache = name, Path(tempfile.mkdtemp(dir=home))
        self.prefix = [program, "run"] if name == "evalmesh" else []
        self.env = os.environ | {
            "EVALMESH_DATA": str(self.cache), "CCACHE_DIR": str(self.cache),
            "SCCACHE_DIR": str(self.cache), "SCCACHE_SERVER_PORT": "4227",
        }
        if name.endswith("ccache"):
            self.env |= {"CC": f"{name} cc"} | ({"RUSTC_WRAPPER": name} if name[0] == "s" else {})
        self.server: subprocess.Popen[bytes] | None = None
        if name == "evalmesh":
            self.start([program, "up", "--listen", "127.0.0.1:0", "--no-mdns"], {})
        elif name == "sccache":
            self.start([name], {"SCCACHE_START_SERVER": "1", "SCCACHE_NO_DAEMON": "1"})

    def start(self, argv: list[str], env: dict[str, str]) -> None:
        self.server = subprocess.Popen(argv, env=self.env | env, stderr=subprocess.DEVNULL)
        time.sleep(2)

    def cpu(self) -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        stat = Path(f"/proc/{self.server.pid}/stat").read_text() if self.server else ")"
        ticks = sum(map(int, stat.rpartition(")")[2].split()[11:15]))
        return usage.ru_utime + usage.ru_stime + ticks / os.sysconf("SC_CLK_TCK")

    def run(self, argv: list[str], folder: Path) -> Times:
        cpu, began = self.cpu(), time.monotonic()
        subprocess.run(self.prefix + argv, cwd=folder, env=self.env, stdin=subprocess.DEVNULL,
                       capture_output=True, check=True)
        return time.monotonic() - began, self.cpu() - cpu


@contextmanager
def using(name: str, program: str, home: Path) -> Iterator[Tool]:
    tool = Tool(name, program, home)
    try:
        # The first run hashes the toolchain, once for a machine.
        tool.run(["sh", "-c", "rustc -V; echo | cc -xc -c - -o /dev/null"], home)
        yield tool
    finally:
        if tool.server:
            tool.server.terminate()
            tool.server.wait()


def checkout(source: Path) -> Path:
    """A new copy, whose files are old enough for all caches to trust their times."""
    folder = Path(tempfile.mkdtemp(dir=source.parent))
    shutil.copytree(source, folder, dirs_exist_ok=True)
    (folder / ".git").mkdir()
    time.sleep(3)
    return folder


def edit(file: Path, template: str) -> None:
    file.write_text(file.read_text() + template.format(next(EDITS)))


def median(measure: Callable[[], Times]) -> Times:
    walls, cpus = zip(*(measure() for _ in range(RUNS)))
    return statistics.median(walls), statistics.median(cpus)


def c_rows(tool: Tool, source: Path) -> dict[str, Times]:
    first, second = checkout(source), checkout(source)

    def clean_build(folder: Path, edited: str = "") -> Times:
        for built in folder.glob("*.[oa]"):
            built.unlink()
        for file in folder.glob(edited) if edited else []:
            edit(file, "int edit_{};\n")
        return tool.run(MAKE, folder)

    rows = {"nothing cached": median(lambda: clean_build(first, "*.c"))}
    shutil.copytree(first, second, dirs_exist_ok=True)
    time.sleep(3)
    rows["nothing changed"] = median(lambda: clean_build(first))
    rows["in another clone"] = median(lambda: clean_build(second))
    rows["one file edited"] = median(lambda: clean_build(first, "adler32.c"))
    return rows


def rust_rows(tool: Tool, source: Path) -> dict[str, Times]:
    first, second = checkout(source), checkout(source)

    def after_edit(folder: Path) -> Times:
        edit(folder / "src/lib.rs", "#[test]\nfn edit_{}() {{}}\n")
        return tool.run(TEST, folder)

    return {
        "nothing cached": tool.run(TEST, first),
        "new worktree, next commit": after_edit(second),
        "edit and test": median(lambda: after_edit(first)),
    }


def fetch(home: Path) -> dict[str, Path]:
    (home / "Cargo.toml").write_text(CRATES)
    (home / "a.rs").touch()
    subprocess.run(["cargo", "vendor", "--respect-source-config"], cwd=home, capture_output=True,
                   check=True)
    (home / "Cargo.toml").unlink()
    zlib = (home / "vendor/libz-sys/src/zlib").rename(home / "zlib")
    (zlib / "Makefile").write_text(MAKEFILE)
    hexyl = (home / "vendor/hexyl").rename(home / "hexyl")
    # Its unit tests need none of its dev-dependencies.
    manifest = (hexyl / "Cargo.toml").read_text()
    (hexyl / "Cargo.toml").write_text(re.sub(r"\[dev-dependencies.*\n(.+\n)*", "", manifest))
    subprocess.run(["cargo", "fetch"], cwd=hexyl, capture_output=True, check=True)
    return {"c": zlib, "rust": hexyl}


def main() -> None:
    program, *languages = sys.argv[1:] or ["target/release/evalmesh"]
    plans = {"c": (c_rows, ["ccache", "sccache"]), "rust": (rust_rows, ["sccache"])}
    with tempfile.TemporaryDirectory() as home:
        sources = fetch(Path(home))
        for language in languages or plans:
            measure, peers = plans[language]
            columns = {}
            for name in ["bare", "evalmesh", *peers]:
                with using(name, os.path.abspath(program), Path(home)) as tool:
                    columns[name] = measure(tool, sources[language])
            print(f"{language + ', wall s / CPU s':28}" + "".join(f"{it:>18}" for it in columns))
            for row in columns["bare"]:
                cells = ("{:.3f} / {:.3f}".format(*column[row]) for column in columns.values())
                print(f"{row:28}" + "".join(f"{cell:>18}" for cell in cells), flush=True)


if __name__ == "__main__":
    main()
