"""Runs Python in wasm on a fleet of two nodes, and compares it with the CPython that runs this.

run.sh starts it. The interpreter is compiled once, by `evalmesh publish`.
"""

import gzip
import io
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
import unittest
import zipfile
from pathlib import Path

import evalmesh
from harness import ROOT, Mesh, binary_under_test, enter_namespaces, wait_for
from python_sandbox import SOLUTION

INTERPRETER = ROOT / "target/interpreter/python.wasm"
TABLE = ROOT / "examples/interpreter/sales.csv"
WITH_BYTECODE = "import sys; sys.dont_write_bytecode = False\n"


def native(args, files):
    """What CPython prints, and the files that it makes."""
    with tempfile.TemporaryDirectory() as folder:
        for name, content in files.items():
            Path(folder, name).write_bytes(content)
        done = subprocess.run([sys.executable, "-B", *args], cwd=folder, input=b"print(6 * 7)",
                              env={**os.environ, "NAME": "value"}, capture_output=True, check=False)
        made = {it.name: it.read_bytes() for it in Path(folder).iterdir() if it.name not in files}
    return done, made


class Interpreter(unittest.TestCase):
    def succeed(self, code, **options):
        result = evalmesh.run(INTERPRETER, ["-c", code], **options)
        self.assertEqual((result.status, result.stderr.decode()), (0, ""))
        return result

    def test_a_program_gets_the_accept_of_its_tool(self):
        @evalmesh.tool(pure=True, version=1)
        def origin():
            return evalmesh.run(INTERPRETER, ["-c", "print('own')"]).origin

        self.succeed("print('own')", on=peer)
        self.assertEqual(origin.options(accept="own")(), "computed")

    def test_the_agent_gets_the_file_of_cpython_from_a_peer_that_compiles_nothing(self):
        _, made = native(["-c", SOLUTION], {"data.csv": TABLE.read_bytes()})
        agent = [sys.executable, ROOT / "examples/python_sandbox.py", INTERPRETER, TABLE]
        # The second run would compute here, if it missed.
        for machine in [peer, "here"]:
            lines = mesh.client(*agent, machine)
            self.assertEqual([it[:8] for it in lines[:-1]], ["status 1", "status 0"])
            self.assertEqual(Path("report.csv").read_bytes(), made["report.csv"])
            os.remove("report.csv")
        self.assertNotIn("computed", "".join(lines))
        self.assertIn("remote 1; compiled 0", mesh.text("status", "-v", data="b"))

    def test_the_examples_of_the_guide_run(self):
        guide = (ROOT / "docs/guides/wasm.md").read_text()
        blocks = re.findall(r"^```python\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
        self.assertTrue(blocks)
        Path("python.wasm").symlink_to(INTERPRETER)
        mesh.client(sys.executable, "-c", "\n".join(blocks))

    def test_the_runner_behaves_like_python(self):
        files = {"runner.py": b"import sys; print(__name__, sys.argv[1:])", "a.json": b"[1]",
                 "statistics.py": b"import gzip; f = gzip.GzipFile('z', 'w', mtime=0)"}
        for args in [
            ["runner.py", "-c", ""],
            ["-"],
            ["-m", "json.tool", "a.json"],
            ["-c", "import os, runner; print(os.environ['NAME'], input(), 'é')", "a"],
            ["-c", "import atexit; atexit.register(print, 'last'); exit(42)"],
            ["-c", "raise SystemExit('text')"],
            ["-c", "file = open('left open', 'w'); file.write('text'); 1 / 0"],
            ["-c", "1 +"],
            ["-c", "f = open('o', 'w'); f.write('abc'); f.seek(0); f.seek(0, 2); f.write('d')"],
            ["-c", "f = open('o', 'a'); f.write('abc'); f.seek(0); f.truncate(); f.write('d')"],
            ["-c", "open('a.json', 'w', newline=False)"],
            ["-c", "x = None\nfor _ in range(50_000): x = (x,)\ny = [x]; y += [y]; del x, y"],
            ["-m", "statistics"],
            ["-m", "tokenize", "a.json"],
            ["-c", "print('x' * (3 << 20)); open('b', 'wb', 0).write(bytes(3 << 20))"],
            ["-c", "f = open('b', 'a+'); f.write('12'); f.seek(0); print(f.read()); f.write('3')"],
            ["-c", ("f = open('b', 'w+b', 0); f.write(b'12345'); f.seek(0)\n"
                    "for _ in 'ab': print(f.read(1), f.write(b'x'))")],
            ["-c", ("import tempfile; f = tempfile.TemporaryFile('a+'); f.write('1')\n"
                    "f.seek(0); print(f.read())")],
            ["-c", "import statistics"],
            ["-c", "open('b', 'rw')"],
            ["-c", "import os; os._exit(3)"],
            ["-c", "import time; print(time.process_time() >= 0)"],
            ["-c", "def g():\n try: yield 1\n finally: print(n)\nx = g(); n = next(x)"],
            ["-c", ("import os, sys\nclass T(list):\n write = list.append\n"
                    " def flush(s): os.write(1, ''.join(s).encode()); s.clear()\n"
                    "sys.stdout = T(); print(1)")],
            ["-c", "x = None\nfor _ in range(50_000): x = [x]"],
            ["-c", "import pickle\nclass A: pass\nprint(type(pickle.loads(pickle.dumps(A()))))"],
            ["-c", ("import os; os.makedirs('a/b'); os.chdir('a/b/'); os.chdir('..')\n"
                    "print(os.path.basename(os.getcwd())); os.chdir('..'); os.removedirs('a/b')")],
            ["-c", "print(repr('''a\n\t\n'''))"],
            ["-c", "import gc, sys; f = open('o', 'w'); f.write('x'); gc.freeze(); del sys.stdout"],
            ["-c", "import os; os.mkdir('html'); import html; os.rmdir('html'); html.escape"],
            ["-c", "import sys; sys.path.append(sys.path.pop(0)); import runner, statistics"],
            ["-c", "import pickle; print(pickle.loads(pickle.dumps(open)) is open)"],
            ["-c", ("class A:\n def __del__(self): print('end'); self.inner = None\n"
                    "a = A(); a.inner = A()")],
            ["-c", ("class M(type):\n def __getattr__(cls, name): raise KeyError\n"
                    "a = M('A', (), {})(); f = open('o', 'w'); f.write('x')")],
            ["-c", ("import os; a, b = open('o', 'ab', 0), open('o', 'ab', 0)\n"
                    "os.write(a.fileno(), b'1'); os.fstat = None; os.write(b.fileno(), b'2')")],
            ["-c", "import sys\nclass T:\n def flush(s): raise OSError('x')\nsys.stdout = T()"],
            ["-c", ("import tempfile; f = tempfile.NamedTemporaryFile('a+'); f.write('12')\n"
                    "f.seek(0); f.write('3'); f.seek(0); print(f.read())")],
            ["-c", ("import os; f = os.open('o', os.O_CREAT | os.O_RDWR | os.O_APPEND)\n"
                    "os.write(f, b'12'); os.lseek(f, 0, 0); os.write(f, b'34')\n"
                    "os.pwrite(f, b'5', 0); print(os.lseek(f, 0, 1), os.read(f, 9))")],
            ["-c", ("import traceback\ntry: open('a\\\\b')\nexcept FileNotFoundError as it:\n"
                    " print(len(traceback.extract_tb(it.__traceback__)))")],
            ["-c", "import json, pkgutil as p; print(list(p.iter_modules(json.__path__))[-1][1:])"],
            ["-c", "import atexit, sys; atexit.register(lambda: print(sys.last_value)); [][0]"],
            ["-c", "a = open('o', 'w'); a.write('first'); b = open('o', 'a'); b.write('second')"],
            ["-c", ("class A:\n def __init__(s, *it): s.it = it\n"
                    " def __del__(s): print(len(s.it))\na = A(A())")],
            ["-c", ("import sys; f = open('o', 'w'); f.write('x')\n"
                    "sys.settrace(lambda it, *_: {'finalize': exit}.get(it.f_code.co_name))")],
            ["-c", "f = open('o', 'w'); f.write('x'); del __builtins__.vars, __builtins__.type"],
            ["-c", ("import io, os; io.FileIO('o', 'w').write(b'12')\n"
                    "io.FileIO(os.open('o', os.O_WRONLY | os.O_APPEND), 'w').write(b'3')")],
            ["-c", ("import sys\nclass A:\n def __del__(s): print('bye')\n"
                    "a = A(); sys.stdout = open('o', 'w'); print('x')")],
            ["-c", "import sys; sys.excepthook = lambda *_: print(sys.exc_info()); 1 / 0"],
            ["-c", "import email.utils as it; print(it.formatdate(0), '€'.encode('cp1252'))"],
        ]:
            with self.subTest(args):
                wanted, made = native(args, files)
                found = evalmesh.run(INTERPRETER, args, files=files, stdin="print(6 * 7)",
                                     env={"NAME": "value"})
                self.assertEqual(found.stderr.splitlines()[-1:], wanted.stderr.splitlines()[-1:])
                self.assertNotIn(b"runner.py", found.stderr)
                self.assertEqual((found.status, found.stdout, found.files),
                                 (wanted.returncode, wanted.stdout, made))

    def test_an_archive_that_is_left_open_is_complete(self):
        result = self.succeed("import gzip; file = gzip.open('a.gz', 'wb'); file.write(b'text')")
        self.assertEqual(gzip.decompress(result.files["a.gz"]), b"text")

    def test_a_name_lookup_fails_without_a_trap(self):
        code = "import socket\ntry: socket.getaddrinfo('a.test', 1)\nexcept OSError: print('none')"
        self.assertEqual(self.succeed(code).stdout, b"none\n")

    def test_sqlite_loses_no_update_with_a_small_cache(self):
        code = """if 1:
            import random, sqlite3
            db, numbers = sqlite3.connect('t.db'), random.Random(4)
            db.set_authorizer(None)
            db.executescript('pragma cache_size = 5; pragma cache_spill = on; '
                             'create table t(id integer primary key, text, n)')
            db.executemany('insert into t values(?, ?, 0)', ((n, 'x' * 900) for n in range(200)))
            db.commit()
            for _ in range(3000):
                db.execute('update t set n = n + 1 where id = ?', [numbers.randrange(200)])
            db.commit()
            print(*db.execute('select sum(n) from t'), *db.execute('pragma integrity_check'))"""
        self.assertEqual(self.succeed(code).stdout, b"(3000,) ('ok',)\n")

    def test_sqlite_leaves_no_lock_and_no_journal(self):
        os.mkdir("db")
        start = "import sqlite3; db = sqlite3.connect('db/t'); "
        for code in ["db.executescript('create table t(a); insert into t values (1), (2), (3)')",
                     "db.execute('insert into t values (4)')",
                     "db.execute('insert into t values (4)'); import os; os._exit(0)",
                     "rows = db.execute('select a from t'); next(rows); db.close()",
                     "assert db.execute('select sum(a) from t').fetchone() == (6,)"]:
            mesh.run("run", "--dir", "db", INTERPRETER, "-c", start + code, data="a")
            self.assertEqual(os.listdir("db"), ["t"], code)

    def test_an_older_output_for_an_unchanged_input_is_named(self):
        code = "text = open('a.txt').read().strip(); open('a.txt', 'w').write(text)"
        for text, is_named in [(" old", False), ("new", True), ("old", False)]:
            Path("a.txt").write_text(text)
            options = ["--file", "a.txt", "--output-dir", "out"]
            done = mesh.run("run", *options, INTERPRETER, "-c", code, data="a")
            self.assertEqual(b"out/a.txt is older" in done.stderr, is_named, text)

    def test_the_search_path_does_not_follow_the_working_directory(self):
        files = {"a/m.py": "X = 1", "b/a/m.py": "X = 2"}
        code = "import os; os.chdir('b'); import m; print(m.X)"
        self.assertEqual(self.succeed(code, files=files, env={"PYTHONPATH": "a"}).stdout, b"1\n")

    def test_a_file_in_a_cycle_is_flushed(self):
        code = "a = [open('o', 'w')]; a += [a]; a[0].write('x'); gc.collect(); del a"
        self.assertEqual(self.succeed(f"import gc; {code}").files, {"o": b"x"})

    def test_a_directory_may_have_the_name_that_the_library_had_in_the_build(self):
        files = {"python/email/__init__.py": "", "python/email/utils.py": "print('mine')"}
        code = "import json.tool, concurrent.futures, xml.etree.ElementTree, email.utils"
        result = self.succeed(code, files=files, env={"PYTHONPATH": "python"})
        self.assertEqual(result.stdout, b"mine\n")

    def test_the_library_imports_the_module_that_hides_its_own(self):
        result = evalmesh.run(INTERPRETER, ["-c", "import statistics"], files={"numbers.py": ""})
        self.assertIn(b"module 'numbers' has no attribute", result.stderr)

    def test_a_zip_file_on_the_search_path_comes_before_the_library(self):
        archive = io.BytesIO()
        with zipfile.ZipFile(archive, "w") as modules:
            modules.writestr("statistics.py", "print('mine')")
            modules.writestr("sitecustomize.py", "print('site')")
        options = {"files": {"a.zip": archive.getvalue()}, "env": {"PYTHONPATH": "a.zip"}}
        self.assertEqual(self.succeed("import statistics", **options).stdout, b"site\nmine\n")

    def test_a_job_of_a_map_does_not_bring_back_its_deleted_file(self):
        Path("gone").write_text("old")
        code = "print('x' * (1 << 20)) if 'first' in sys.argv else open('gone', 'a').write('!')"
        Path("first").touch()
        line = [mesh.binary, "map", "-j2", "--on", "here", "--file", "{}", "--output-dir", ".",
                INTERPRETER, "-c", f"import sys; {code}", "{}", ":::", "first", "gone"]
        with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as run:
            # Both jobs have read their files, and the second one's are written after this output.
            run.stdout.read(1)
            os.remove("gone")
            run.stdout.read()
            self.assertIn(b"gone has changed during the run", run.stderr.read())
        self.assertFalse(os.path.exists("gone"))

    def test_a_traceback_shows_the_line_of_an_indented_snippet(self):
        result = evalmesh.run(INTERPRETER, ["-c", "  text = ''\n  text + 1"])
        self.assertIn(b"line 2, in <module>\n    text + 1\n", result.stderr)

    def test_directories_that_take_each_others_names_stay_private(self):
        for name, mode in [("r/a", 0o700), ("r/b", 0o755), ("r/c", 0o700)]:
            os.makedirs(name)
            os.chmod(name, mode)
        code = "import os\nfor old, new in 'az', 'ba', 'cb': os.rename('r/' + old, 'r/' + new)"
        mesh.run("run", "--dir", "r", INTERPRETER, "-c", code, data="a")
        self.assertEqual([os.stat(f"r/{name}").st_mode & 0o777 for name in "abz"], [0o700] * 3)

    def test_a_directory_that_is_renamed_onto_one_of_another_group_stays_private(self):
        for name in ["g/a", "g/b"]:
            os.makedirs(name)
            os.chmod(name, 0o750)
        try:
            os.chown("g/b", -1, 1002)
        except OSError:
            self.skipTest("only root has a second group here")
        code = "import os; os.rename('g/a', 'g/b')"
        mesh.run("run", "--dir", "g", INTERPRETER, "-c", code, data="a")
        self.assertEqual(os.stat("g/b").st_mode & 0o777, 0o700)

    def test_a_renamed_directory_keeps_its_acls(self):
        # The owner, user 0, the group, the mask and others, each with its rights.
        entries = [(1, 7, -1), (2, 5, 0), (4, 0, -1), (16, 5, -1), (32, 0, -1)]
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *it) for it in entries)
        names = ["system.posix_acl_access", "system.posix_acl_default"]
        os.makedirs("acl/a")
        for name in names:
            os.setxattr("acl/a", name, acl)
        code = "import os; os.rename('acl/a', 'acl/b')"
        mesh.run("run", "--dir", "acl", INTERPRETER, "-c", code, data="a")
        self.assertEqual([os.getxattr("acl/b", name) for name in names], [acl, acl])

    def test_a_mount_point_keeps_all_files_from_being_written(self):
        os.mkdir("w")
        for name in ["w/a", "w/z"]:
            Path(name).write_text("old")
        subprocess.run(["mount", "--bind", "w/z", "w/z"], check=True)
        self.addCleanup(subprocess.run, ["umount", "w/z"], check=True)
        code = "for name in 'az': open('w/' + name, 'w').write('new')"
        done = mesh.attempt("run", "--dir", "w", INTERPRETER, "-c", code, data="a")
        self.assertIn(b"mount point", done.stderr)
        self.assertEqual((done.returncode, Path("w/a").read_text()), (125, "old"))

    def test_an_edit_of_the_file_on_standard_input_is_kept(self):
        Path("n").write_text("old")
        code = "print('x' * (1 << 20)); open('n', 'w').write('new')"
        line = [mesh.binary, "run", "--output-dir", ".", INTERPRETER, "-c", code]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with open("n") as file, subprocess.Popen(line, stdin=file, **pipes) as run:
            # The run waits for this reader.
            run.stdout.read(1)
            Path("n").write_text("edited")
            run.stdout.read()
        self.assertEqual((run.returncode, Path("n").read_text()), (125, "edited"))

    def test_an_exit_in_the_excepthook_loses_no_data(self):
        code = "f = open('o', 'w'); f.write('x'); sys.excepthook = lambda *_: sys.exit(5); 1 / 0"
        result = evalmesh.run(INTERPRETER, ["-c", f"import sys; {code}"])
        self.assertEqual((result.status, result.files), (5, {"o": b"x"}))

    def test_warnings_follow_their_variable(self):
        self.succeed("import warnings; warnings.warn('x')", env={"PYTHONWARNINGS": "ignore"})

    def test_random_numbers_differ_between_requests(self):
        query = "import sqlite3; print(*sqlite3.connect('').execute('select {}'))".format
        for code in ["import random; print(random.random())", query("random()"),
                     query("randomblob(8)")]:
            self.assertNotEqual(self.succeed(code).stdout, self.succeed(code + " ").stdout)

    def test_bytecode_of_an_earlier_run_is_not_used_after_an_edit(self):
        files = {}
        for number in range(4):
            # First the caller edits the module, and then the program itself does.
            code = "import m; print(m.X)"
            if number < 2:
                files["m.py"] = f"X = {number}"
            else:
                code = f"open('m.py', 'w').write('X = {number}'); {code}"
            result = self.succeed(WITH_BYTECODE + code, files=files)
            self.assertEqual(int(result.stdout), number)
            self.assertTrue(any(name.endswith(".pyc") for name in result.files))
            files |= result.files

    def test_modules_that_a_run_writes_and_edits_are_imported(self):
        code = """for number, name in enumerate("aab"):
            open(f"{name}.py", "w").write(f"X = {number}")
            print(__import__(name).X, end="")
            del sys.modules[name]"""
        self.assertEqual(self.succeed(WITH_BYTECODE + code).stdout, b"012")

    def test_descriptors_behave_as_on_linux(self):
        code = """if 1:
            import os
            f = open('gone', 'w'); os.remove('gone'); print(os.fstat(f.fileno()).st_nlink)
            os.mkdir('d'); os.mkdir('new'); open('new/k', 'w').write('kept')
            old = os.open('d', os.O_RDONLY); os.rename('new', 'd')
            try: os.unlink('k', dir_fd=old)
            except FileNotFoundError: print(os.fstat(old).st_nlink)
            try:
                while True: last = os.open('d/k', os.O_RDONLY)
            except OSError: pass
            try: open('d/k', 'w')
            except OSError: print('full')"""
        result = self.succeed(code)
        self.assertEqual((result.stdout, result.files), (b"0\n0\nfull\n", {"d/k": b"kept"}))

    def test_the_outputs_from_a_private_file_are_private(self):
        Path("key").write_text("secret")
        os.chmod("key", 0o600)
        code = "import os; os.rename('key', 'key.bak'); open('key', 'w').write('new secret')"
        mesh.run("run", "--file", "key", "--output-dir", "keys", INTERPRETER, "-c", code, data="a")
        self.assertEqual([it.stat().st_mode & 0o777 for it in Path("keys").iterdir()], [0o600] * 2)

    def test_a_component_sets_times_but_changes_nothing_that_is_read_only(self):
        os.mkdir("lib")
        shutil.copy(TABLE, "lib/a")
        code = "import os; os.utime('tmp', (1, 2)); print(os.stat('tmp')[7:9])"
        self.assertEqual(self.succeed(code).stdout, b"(1, 2)\n")
        for change in ["open('lib/a', 'a')", "os.utime('lib/a')", "os.rename('lib', 'b')"]:
            result = evalmesh.run(INTERPRETER, ["-c", f"import os; {change}"], dirs={"lib": "lib"})
            self.assertIn(b"Read-only file system", result.stderr)


if __name__ == "__main__":
    enter_namespaces("--mount")
    with tempfile.TemporaryDirectory() as work:
        mesh = Mesh(binary_under_test(), work)
        os.chdir(mesh.project)
        os.environ |= {"EVALMESH": str(mesh.binary), "EVALMESH_DATA": f"{work}/a"}
        published = mesh.run("publish", INTERPRETER, "--to", f"{work}/code", "--source", "test")
        signer = re.search(r"signed by (\w+)", published.stderr.decode())[1]
        options = ["--no-gpu", "--artifacts", f"{work}/code", "--artifact-signer", signer]
        with mesh.up("a", *options), mesh.up("b", *options):
            peer = mesh.join("b")
            wait_for("b", lambda: [it["state"] for it in mesh.json("status")["peers"]] == ["alive"])
            unittest.main()
