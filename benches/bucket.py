#!/usr/bin/env python3
"""Round trips, requests and build times with a bucket that is 30 ms away, beside sccache.

    cargo build --release && benches/bucket.py target/release/evalmesh [trips] [build] [scale]

`build` needs sccache with S3, and crates.io. `scale` runs 10,000 real jobs. The server is Garage,
in a network namespace.
"""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/bucket"))
os.environ["EVALMESH"] = sys.argv[1] if sys.argv[1:] else sys.exit(__doc__)

import server
from machines import Fleet, Machine

RUNS = 5
LATENCY = 0.03
CRATES = server.ROOT / "target/bucket-crates"
MANIFEST = """[workspace]
[package]
name = "app"
edition = "2021"
[dependencies]
hexyl = "=0.16.0"
regex = "=1.11.1"
serde_json = "=1.0.140"
itertools = "=0.14.0"
walkdir = "=2.5.0"
indexmap = "=2.9.0"
smallvec = "=1.15.0"
"""


def distant_fleet(folder: Path) -> Fleet:
    fleet = Fleet(folder)
    fleet.proxy.fault = lambda _: time.sleep(LATENCY)
    return fleet


def cost(requests: list[server.Request]) -> str:
    """The round trips are the longest chain of requests that do not overlap."""
    trips, end = 0, 0.0
    for request in sorted(requests, key=lambda it: it.ended):
        if request.began >= end:
            trips, end = trips + 1, request.ended
    return f"{trips} round trips, {len(requests)} requests"


def measure_lookups(fleet: Fleet, cached: str) -> None:
    for who, make in [("job", fleet.job), ("pull request", fleet.pull_request)]:
        for what, text in [("same inputs", cached), ("ran", f"edit {time.time()}")]:
            machine = make().write("input", text)
            fleet.proxy.requests.clear()
            machine.run("run", "--local", "true")
            membership = cost(fleet.proxy.requests)
            # The lookup must list the statements again. It ends before the next batch of uploads.
            time.sleep(2.1)
            fleet.proxy.requests.clear()
            assert f"evalmesh: {what}" in machine.test()
            print(f"{who}, {what}: {cost(fleet.proxy.requests)} (membership: {membership})")
            machine.run("stop", "--wait", "0s")


def trips(folder: Path) -> None:
    fleet = distant_fleet(folder)
    # The lookups have to try ten lists of inputs.
    for number in range(10):
        job = fleet.job()
        if number:
            job.write("test.sh", f"cat input; test ! -e {number}")
        job.test()
        job.run("stop")
    measure_lookups(fleet, "one\n")


def scale(folder: Path) -> None:
    fleet = distant_fleet(folder)

    def run_job(number: int) -> None:
        """Each tests another commit, and one in twenty fails."""
        job = fleet.job(EVALMESH_BUCKET_ENDPOINT=f"http://127.0.0.1:{server.PORT}")
        fails = number % 20 == 10
        if fails:
            job.write("broken", "")
        job.write("input", str(number)).test(status=int(fails))
        assert "only on this machine" not in job.run("stop")
        shutil.rmtree(job.home)

    for first, last in [(1, 100), (101, 10_000)]:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(run_job, range(first, last)))
        run_job(last)
        print(f"after {last} jobs, with {len(fleet.objects(''))} objects:", flush=True)
        measure_lookups(fleet, str(last))


def build_on_new_runner(fleet: Fleet, tool: str) -> tuple[float, str]:
    """The time includes starting the node or server, and waiting for its uploads."""
    runner: Machine = fleet.job()
    # sccache hits only at the same path, as on hosted runners.
    runner.project = fleet.folder / "app"
    home = fleet.folder / "home"
    for used in [runner.project, home]:
        shutil.rmtree(used, ignore_errors=True)
    home.mkdir()
    shutil.copytree(CRATES, runner.project)
    runner.write("src/main.rs", f'fn main() {{ println!("{time.time()}"); }}')
    runner.write("evalmesh.toml", 'variables = ["PATH", "HOME", "CARGO_INCREMENTAL"]')
    runner.env |= {"PATH": os.environ["PATH"], "HOME": str(home), "CARGO_INCREMENTAL": "0"}
    del runner.env["EVALMESH_DATA"]
    if tool == "sccache":
        runner.env |= {"RUSTC_WRAPPER": tool, "SCCACHE_BUCKET": "cache",
                       "SCCACHE_ENDPOINT": fleet.proxy.url, "SCCACHE_REGION": server.REGION}
    time.sleep(3)
    fleet.proxy.requests.clear()
    began = time.monotonic()
    if tool == "evalmesh":
        told = runner.run("run", "-v", "cargo", "build", "--offline") + runner.run("stop")
    else:
        told = runner.spawn("cargo", "build", "--offline")
    if tool == "sccache":
        told += runner.spawn(tool, "--stop-server")
    took = time.monotonic() - began
    hits = [" ".join(it.split()) for it in told.splitlines() if "parts:" in it or "hits  " in it]
    methods = dict(Counter(it.method for it in fleet.proxy.requests))
    return took, f"{told.count('Compiling')} crates, {methods}, {hits}"


def build(folder: Path) -> None:
    fleet = distant_fleet(folder)
    for tool in ["bare", "evalmesh", "sccache"]:
        print("{}, nothing cached: {:.1f} s, {}".format(tool, *build_on_new_runner(fleet, tool)))
    tools = ["evalmesh", "sccache"]
    rounds = [[build_on_new_runner(fleet, tool) for tool in tools] for _ in range(RUNS)]
    for tool, runs in zip(tools, zip(*rounds)):
        median = statistics.median(took for took, _ in runs)
        print(f"{tool}, after an edit: {median:.1f} s, {runs[-1][1]}")


def fetch_crates() -> None:
    for name in ["src", ".cargo", ".git"]:
        (CRATES / name).mkdir(parents=True, exist_ok=True)
    (CRATES / "src/main.rs").touch()
    (CRATES / "Cargo.toml").write_text(MANIFEST)
    (CRATES / ".cargo/config.toml").unlink(missing_ok=True)
    vendor = subprocess.run(["cargo", "vendor", "--respect-source-config"], cwd=CRATES,
                            capture_output=True, check=True)
    (CRATES / ".cargo/config.toml").write_bytes(vendor.stdout)


def main() -> None:
    plans = {"trips": trips, "build": build, "scale": scale}
    wanted = sys.argv[2:] or list(plans)
    if "build" in wanted and "HOME" in os.environ:
        fetch_crates()
        # rustup finds no toolchain in an empty home directory.
        sysroot = subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip()
        os.environ["PATH"] = f"{sysroot}/bin:{os.environ['PATH']}"
    server.isolate()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        server.start_garage(Path(folder))
        for name in wanted:
            plans[name](Path(folder))


if __name__ == "__main__":
    main()
