#!/usr/bin/env python3
"""Edits a C, a C++ and a Rust project twenty times each, in two checkouts on two nodes. After each
edit, test results and built files must equal those of a clean build without evalmesh.

    tests/differential/parts.py [unittest's arguments]    tests $EVALMESH, or the debug build

Needs root, make, cc, c++, cmake, ninja, ccache and crates.io.
"""

import hashlib
import os
import random
import re
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EVALMESH = Path(os.environ.get("EVALMESH", ROOT / "target/debug/evalmesh")).resolve()
EDITS = 20
CRATES = """[workspace]\n[package]\nname = "a"\n[lib]\npath = "a.rs"\n[dependencies]
libz-sys = "=1.1.22"\nmeshopt = "=0.4.1"\n"""

# Each test compares the file `expected` with a constant from a header or library.
CHECK = """#include <stdio.h>\n#include <unistd.h>\n#include "value.h"\n#include "%s"
int main(void) { int n = 0; usleep(30000); fscanf(fopen("expected", "r"), "%%d", &n);
printf("result %%d %%d %%lu\\n", n, VALUE, (unsigned long)%s); return n != VALUE; }\n"""
MAKEFILE = """CFLAGS = -MMD -MP -DHAVE_UNISTD_H -I$(CURDIR)\ntest: check\n\t./check
check: $(patsubst %.c,%.o,$(sort $(wildcard *.c)))\n-include *.d\n"""
CMAKE = """cmake_minimum_required(VERSION 3.20)\nproject(mesh CXX)\nenable_testing()
add_compile_options(-g -ffile-prefix-map=${CMAKE_SOURCE_DIR}=.)
file(GLOB sources *codec.cpp *analyzer.cpp allocator.cpp stripifier.cpp)
add_library(mesh ${sources})\nforeach(name index strip)
add_executable(${name} ${name}.cc)\ntarget_link_libraries(${name} mesh)
add_test(NAME ${name} COMMAND ${name} WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})\nendforeach()\n"""
PAUSE = "std::thread::sleep(std::time::Duration::from_millis(30));"


def write(folder, files):
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if not path.exists() or path.read_text() != text:
            path.write_text(text)


def read(folder, *patterns):
    return {it.name: it.read_text() for pattern in patterns for it in folder.glob(pattern)}


def workspace(count, dependencies=""):
    """Crates with one test each. The second and the third depend on the first."""
    files = {"Cargo.toml": '[workspace]\nmembers = ["c*"]\nresolver = "2"\n', "expected": "1"}
    for n in range(count):
        needs = dependencies if n == 0 else 'c0 = { path = "../c0" }' * (n < 3)
        package = f'[package]\nname = "c{n}"\nedition = "2021"\n[lib]\ndoctest = false\n'
        files[f"c{n}/Cargo.toml"] = f"{package}[dependencies]\n{needs}"
        value = "c0::value()" if 0 < n < 3 else "1"
        files[f"c{n}/src/lib.rs"] = f"""pub fn value() -> u32 {{ {value} }}
#[test] fn result_{n}() {{ {PAUSE}
assert_eq!(std::fs::read_to_string("../expected").unwrap(), value().to_string()) }}\n"""
    return files


class Parts(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.home = Path(cls.enterClassContext(tempfile.TemporaryDirectory())).resolve()
        write(cls.home / "fetch", {"Cargo.toml": CRATES, "a.rs": ""})
        cls.run_in(cls.home / "fetch", "cargo vendor --respect-source-config").check_returncode()
        cls.vendor = cls.home / "fetch/vendor"
        for node in "ab":
            write(cls.home / node, {"config.toml": 'listen = ["127.0.0.1:0"]\nmdns = false\n'})
            cls.addClassCleanup(cls.run_in, cls.home, "$EVALMESH stop", node)
        line = "$EVALMESH invite | EVALMESH_DATA=$PWD/b $EVALMESH join"
        cls.run_in(cls.home, line).check_returncode()

    @classmethod
    def run_in(cls, folder, line, node="a"):
        env = os.environ | {"EVALMESH": str(EVALMESH), "EVALMESH_DATA": str(cls.home / node),
                            "CCACHE_DIR": str(cls.home / "ccache")}
        env.pop("CARGO_TARGET_DIR", None)
        return subprocess.run(line, shell=True, cwd=folder, env=env, stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, check=False)

    def checkout(self, name, files):
        folder = self.home / self.id() / name
        (folder / ".git").mkdir(parents=True)
        write(folder, files)
        return folder

    def counts(self, done):
        found = re.search(r"parts: (\d+) ran, (\d+) cached", done.stderr)
        return (int(found[1]), int(found[2])) if found else (0, 0)

    def play(self, files, line, built, addition):
        """`built` matches what the build makes. `addition` is code with a number in it."""
        def outcome(folder, done):
            results = sorted(re.findall(r"result [\d ]+\n|result_\d+ \.\.\. \w+", done.stdout))
            paths = [it for pattern in built for it in folder.glob(pattern) if it.is_file()]
            self.assertTrue(results and paths, done)
            sums = {it.name: hashlib.sha256(it.read_bytes()).hexdigest() for it in paths}
            return done.returncode, results, sums

        chance, original, ran, cached, statuses = random.Random(1), dict(files), 0, 0, set()
        checkouts = {node: self.checkout(f"on-{node * (1 + n)}", {}) for n, node in enumerate("ab")}
        sources = [name for name in files if name.endswith((".c", ".cpp", ".cc", ".rs"))]
        for step in range(EDITS + 1):
            node, source = "ab"[step % 2], chance.choice(sources)
            folder = checkouts[node]
            if step % 7 == 3:
                files["expected"] = "2" if files["expected"] == "1" else "1"
            elif step % 7 == 5 and "value.h" in files:
                files["value.h"] = f"#define VALUE {files['expected']}\n"
            elif step % 7 == 6:
                files.update({name: original[name] for name in sources})
            else:
                files[source] += addition % step
            if chance.random() < 0.6:
                shutil.rmtree(folder)
                (folder / ".git").mkdir(parents=True)
            write(folder, files)
            done = self.run_in(folder, f"$EVALMESH run -v sh -c '{line}'", node)
            ours, (its_ran, its_cached) = outcome(folder, done), self.counts(done)
            ran, cached = ran + its_ran, cached + its_cached
            statuses.add(done.returncode)
            self.assertNotIn("this directory only", done.stderr)
            if step == 1:
                self.assertGreater(its_cached, 0, f"the other node has parts: {done.stderr}")
            kept = folder.rename(folder.with_suffix(".kept"))
            write(folder, files)
            self.assertEqual(ours, outcome(folder, self.run_in(folder, line)), f"step {step}")
            shutil.rmtree(folder)
            kept.rename(folder)
        print(f"{ran} parts ran, {cached} were cached")
        self.assertEqual(len(statuses), 2, "tests have passed and failed")

    def zlib(self):
        return read(self.vendor / "libz-sys/src/zlib", "*.[ch]") | {
            "Makefile": MAKEFILE, "expected": "1", "value.h": "#define VALUE 1\n",
            "check.c": CHECK % ("zlib.h", "compressBound(9)"),
        }

    def test_c(self):
        self.play(self.zlib(), "make -j2 test", ["*.[od]", "check"], "int edit_%d;\n")

    def test_cpp(self):
        patterns = ["*.h", "*codec.cpp", "*analyzer.cpp", "allocator.cpp", "stripifier.cpp"]
        files = read(self.vendor / "meshopt/vendor/src", *patterns) | {
            "CMakeLists.txt": CMAKE, "expected": "1", "value.h": "#define VALUE 1\n",
            "index.cc": CHECK % ("meshoptimizer.h", "meshopt_encodeIndexBufferBound(3, 3)"),
            "strip.cc": CHECK % ("meshoptimizer.h", "meshopt_stripifyBound(3)"),
        }
        line = "cmake -GNinja -B build && ninja -C build && ctest -V --test-dir build"
        built = ["build/**/*.o", "build/*.a", "build/index", "build/strip", "build/CMakeCache.txt"]
        self.play(files, line, built, "int edit_%d;\n")

    def test_rust(self):
        files = workspace(4, 'anyhow = "=1.0.91"\nitoa = "=1.0.11"\n')
        folder = self.checkout("lock", files)
        self.run_in(folder, "cargo fetch").check_returncode()
        line = "CARGO_INCREMENTAL=0 cargo test --offline --no-fail-fast"
        addition = "pub fn edit_%d() {}\n"
        outputs = ["target/debug/build/*/*/out/*"]
        self.play(files | read(folder, "Cargo.lock"), line, outputs, addition)

    def test_three_of_twenty_test_binaries_run(self):
        folder = self.checkout("suite", files := workspace(20))
        line = "$EVALMESH run -v cargo test --offline"
        self.assertEqual(self.counts(self.run_in(folder, line)), (20, 0))
        name = "c0/src/lib.rs"
        write(folder, {name: files[name].replace("{ 1 }", "{ std::hint::black_box(1) }")})
        self.assertEqual(self.counts(self.run_in(folder, line)), (3, 17))

    def test_wrappers_of_the_user_keep_working(self):
        folder = self.checkout("ccache", self.zlib())
        time.sleep(2)  # ccache distrusts newer headers
        for line in ['make CC="ccache cc"', "env PATH=/usr/lib/ccache:$PATH make"] * 2:
            done = self.run_in(folder, f"rm -f *.o; $EVALMESH run --fresh {line}")
            self.assertIn("result 1 1", done.stdout, done)
        self.assertRegex(self.run_in(folder, "ccache --print-stats").stdout, r"cache_hit\t[1-9]")

    def test_a_full_disk_ends_the_build_as_without_evalmesh(self):
        folder = self.checkout("full", {"big.c": "char big[900000] = {1};"})
        mount = "mount -t tmpfs -o size=$0 none out && $1 sh -c \"cc -c big.c -o out/o # $0\""
        line = f"mkdir -p out; unshare -m sh -c '{mount}; echo $?; ls -A out'"
        self.run_in(folder, "$EVALMESH run true")
        self.assertEqual(self.run_in(folder, f'{line} 9M "$EVALMESH run"').stdout, "0\no\n")
        self.assertEqual(self.counts(self.run_in(folder, f'{line} 8M "$EVALMESH run -v"')), (0, 1))
        bare = self.run_in(folder, f"{line} 500k env")
        ours = self.run_in(folder, f'{line} 500k "$EVALMESH run"')
        self.assertIn("No space left", ours.stderr)
        self.assertEqual(ours.stdout, bare.stdout)


if __name__ == "__main__":
    unittest.main()
