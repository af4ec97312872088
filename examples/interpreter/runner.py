"""A `python` command for componentize-py, which contains CPython for WASI.

docs/guides/wasm.md has the command that builds it.

The build imports this module and saves the interpreter's memory. Each run starts from that
snapshot, in `Run.run`. The standard library's files exist only during the build, so they are kept
in the snapshot too.
"""

import _sqlite3
import atexit
import builtins
import contextlib
import functools
import gc
import importlib.abc
import importlib.util
import io
import itertools
import linecache
import marshal
import os
import random
import runpy
import sys
import time
import traceback
import types
import warnings
import zlib
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

from wit_world.imports import environment, exit  # type: ignore[import-not-found]

# The code may change the real ones. Functions look their names up here.
globals()["__builtins__"] = dict(vars(builtins))

USAGE = "usage: python.wasm [-c CODE | -m MODULE | FILE | -] [ARGUMENT]..."
# These need a screen, a network or other processes.
LEFT_OUT = {"ensurepip", "idlelib", "site-packages", "test", "tkinter", "turtledemo", "venv"}
# Importing these costs a run nothing.
PRELOADED = ("collections", "csv", "dataclasses", "datetime", "json", "re", "statistics", "typing")
# The runner has set something in these, so they are not imported again.
WITH_STATE = {"_py_warnings", "importlib", "linecache", "warnings"}
BUFFERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
C_CHDIR, C_OPEN, C_SEEK, C_WRITE = os.chdir, io.open, os.lseek, os.write
C_CONNECT, C_FSTAT, C_OPEN_DESCRIPTOR = _sqlite3.connect, os.fstat, os.open
C_GETCWD, C_URANDOM, C_WRITE_AT = os.getcwd, os.urandom, os.pwrite
all_objects, normal_path = gc.get_objects, os.path.normpath
MONITORING = vars(sys)["monitoring"]
# The descriptors that were opened for appending, each with the inode of its file.
APPENDING: dict[int, int] = {}
# Keeps these objects alive, since freeing one would call its finalizer again.
FINALIZED: list[object] = []
# Stands for the standard library in `sys.path`. No directory of a request has this name.
LIBRARY_ENTRY = "/.evalmesh-mounts/lib"
# With these settings, SQLite never alternates between reading and writing adjacent parts of a file.
SQLITE_SETTINGS = {"cache_spill": "off", "locking_mode": "normal", "temp_store": "memory"}


class Library(importlib.abc.InspectLoader):
    """Imports the standard library from compiled code in memory."""

    def __init__(self, root: Path) -> None:
        self.modules: dict[str, tuple[Path, bytes]] = {}
        for source in root.rglob("*.py"):
            # The code may have a directory with the name of `root`.
            path = LIBRARY_ENTRY / source.relative_to(root)
            parts = source.relative_to(root).with_suffix("").parts
            if parts[0] not in LEFT_OUT:
                code = marshal.dumps(compile(source.read_bytes(), path, "exec"))
                self.modules[".".join(parts).removesuffix(".__init__")] = path, zlib.compress(code)
        self.packages = {str(path.parent): name for name, (path, _) in self.modules.items()
                         if path.stem == "__init__"}

    def adopt_imported_modules(self) -> None:
        """Makes the modules that the build has imported look for their code here."""
        for name in self.modules.keys() & sys.modules.keys():
            spec = sys.modules[name].__spec__
            if spec and spec.name == name and isinstance(spec.loader, SourceFileLoader):
                spec.loader = sys.modules[name].__loader__ = self
        for path, name in self.packages.items():
            if name in sys.modules:
                vars(sys.modules[name])["__path__"][:] = [path]

    def finder(self, entry: str) -> Any:
        """A hook for `sys.path_hooks`, so that the library has its usual place in the search."""
        if entry != LIBRARY_ENTRY and entry not in self.packages:
            raise ImportError
        listing = functools.partial(self.iter_modules, self.packages.get(entry, ""))
        return types.SimpleNamespace(find_spec=self.find_spec, iter_modules=listing)

    def iter_modules(self, package: str, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """For `pkgutil`: the modules of a package, and whether each is a package itself."""
        for name, (file, _) in sorted(self.modules.items()):
            parent, _, last = name.rpartition(".")
            if parent == package:
                yield prefix + last, file.stem == "__init__"

    def find_spec(self, name: str, target: object = None) -> ModuleSpec | None:
        if name not in self.modules:
            return None
        file, _ = self.modules[name]
        package = [str(file.parent)] if file.stem == "__init__" else None
        return importlib.util.spec_from_file_location(
            name, file, loader=self, submodule_search_locations=package
        )

    def get_code(self, name: str) -> types.CodeType:
        _, code = self.modules[name]
        return marshal.loads(zlib.decompress(code))

    def get_data(self, path: str) -> bytes:
        raise FileNotFoundError(f"the library has no files: {path}")

    def get_source(self, name: str) -> None:
        return None


class FileIO(io.FileIO):
    """Opens, seeks and writes with the functions below."""

    def __init__(self, file: Any, mode: str = "r", closefd: bool = True,
                 opener: Any = None) -> None:
        super().__init__(file, mode, closefd, opener or open_descriptor)
        if "a" in self.mode and self.seekable():
            self.seek(0, os.SEEK_END)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self.seekable()  # fails if the file is closed
        return seek(self.fileno(), offset, whence)

    def write(self, data: Any) -> int:
        if not self.writable():
            return super().write(data)
        return write_all(self.fileno(), data)


def open_descriptor(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    """With `O_APPEND` the C library would lose the position, so `write_all` appends by seeking."""
    fd = C_OPEN_DESCRIPTOR(path, flags & ~os.O_APPEND, mode, dir_fd=dir_fd)
    APPENDING.pop(fd, None)
    # In WASI, `O_RDWR` includes `O_WRONLY`.
    if flags & os.O_APPEND and flags & os.O_WRONLY:
        APPENDING[fd] = C_FSTAT(fd).st_ino
        # The standard streams write without `write_all`.
        if fd in (1, 2):
            seek(fd, 0, os.SEEK_END)
    return fd


def is_appending(fd: int) -> bool:
    # Code in C may have got the number of a closed descriptor.
    return fd in APPENDING and APPENDING[fd] == C_FSTAT(fd).st_ino


def seek(fd: int, offset: int, whence: int) -> int:
    """From the end of a file, the C library's `lseek` reports a position and does not go there."""
    if whence == os.SEEK_END:
        return C_SEEK(fd, C_FSTAT(fd).st_size + offset, os.SEEK_SET)
    return C_SEEK(fd, offset, whence)


def write_all(fd: int, data: Any) -> int:
    """An `os.write` that is never short, as on a blocking descriptor of Linux."""
    if is_appending(fd) and memoryview(data).nbytes:
        seek(fd, 0, os.SEEK_END)
    # The C library has a position for reading and one for writing. Moving makes them agree.
    with contextlib.suppress(OSError):
        C_SEEK(fd, C_SEEK(fd, 1, os.SEEK_CUR) - 1, os.SEEK_SET)
    written = C_WRITE(fd, data)
    with memoryview(data) as view:
        while written < view.nbytes:
            written += C_WRITE(fd, view.cast("B")[written:])
    return written


def write_at(fd: int, data: Any, offset: int) -> int:
    """An `os.pwrite`. As on Linux, it ignores the offset if the descriptor appends."""
    start, written = C_FSTAT(fd).st_size if is_appending(fd) else offset, 0
    with memoryview(data) as view:
        while written < view.nbytes:
            written += C_WRITE_AT(fd, view.cast("B")[written:], start + written)
    return written


def open_file(file: Any, mode: str = "r", buffering: int = -1, *rest: Any, **named: Any) -> Any:
    """An `open` that uses our `FileIO`."""
    # The two word their errors for a wrong mode differently, and only C checks the other arguments
    # before it truncates the file.
    texts = [*rest[:3], *map(named.get, ("encoding", "errors", "newline"))]
    is_valid = (sum(map(mode.count, "rwxa")) == 1
                and all(it is None or (isinstance(it, str) and "\0" not in it) for it in texts)
                and not (isinstance(buffering, int) and abs(buffering) >= 1 << 31))
    return (python_io["open"] if is_valid else C_OPEN)(file, mode, buffering, *rest, **named)


def change_directory(path: Any) -> None:
    """The C library keeps `..` and a last `/` in the name of the working directory."""
    C_CHDIR(path)
    C_CHDIR(normal_path(C_GETCWD()))


class Connection(_sqlite3.Connection):
    """Keeps SQLite from the C library's two positions, which would damage its files."""

    __slots__ = ()

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        # The number is for the target of `vacuum into`, which ignores `off`.
        statements = ["pragma cache_spill = 1000000000"]
        statements += [f"pragma {name} = {value}" for name, value in SQLITE_SETTINGS.items()]
        # `autocommit=False` has begun a transaction, in which the settings would not take effect.
        if self.in_transaction:
            statements = ["rollback", *statements, "begin"]
        for statement in statements:
            # A subclass may have its own `execute`.
            _sqlite3.Cursor(self).execute(statement)
        Connection.set_authorizer(self, None)
        # SQLite finds no seed, and would repeat its keys in each run.
        Connection.create_function(self, "random", 0, random_number)
        Connection.create_function(self, "randomblob", 1, random_blob)

    def set_authorizer(self, authorizer_callback: Any) -> None:
        def authorize(action: int, name: str | None, value: str | None, *rest: object) -> Any:
            verdict = _sqlite3.SQLITE_OK
            if authorizer_callback is not None:
                verdict = authorizer_callback(action, name, value, *rest)
            is_change = action == _sqlite3.SQLITE_PRAGMA and value is not None
            if verdict == _sqlite3.SQLITE_OK and is_change and str(name).lower() in SQLITE_SETTINGS:
                return _sqlite3.SQLITE_IGNORE
            return verdict

        super().set_authorizer(authorize)


def random_number() -> int:
    return int.from_bytes(C_URANDOM(8), signed=True)


def random_blob(size: Any) -> bytes:
    try:
        return C_URANDOM(max(int(float(size or 0)), 1))
    except ValueError:
        return C_URANDOM(1)


def connect(*arguments: Any, **named: Any) -> Any:
    # `factory` is the sixth parameter.
    if len(arguments) < 6:
        named.setdefault("factory", Connection)
    return C_CONNECT(*arguments, **named)


def close_databases() -> None:
    """Rolls back and unlocks them. A lock or journal that is left would harm the next run."""
    connections = [it for it in all_objects() if issubclass(type(it), Connection)]
    if not connections:
        return
    # A cursor keeps even a closed connection open, and lets go only if it gets another one.
    spare = C_CONNECT(":memory:")
    for cursor in [it for it in all_objects() if issubclass(type(it), _sqlite3.Cursor)]:
        _sqlite3.Cursor.__init__(cursor, spare)
    for connection in connections:
        with contextlib.suppress(_sqlite3.Error):
            Connection.close(connection)


class Run:
    """The export `wasi:cli/run`."""

    def run(self) -> None:
        # The snapshot has the variables, paths and random state of the build.
        os.environ.clear()
        os.environ.update(environment.get_environment())
        given = os.environ.get("PYTHONPATH")
        sys.path[:] = ["", *map(os.path.abspath, given.split(":") if given else []), LIBRARY_ENTRY]
        random.seed()
        # The code may have a module of this name.
        del sys.modules[__name__]
        # Without a buffer, a text stream drops the rest of a short write.
        for name in ("stdout", "stderr"):
            old = getattr(sys, name)
            new = io.TextIOWrapper(io.BufferedWriter(old.buffer), "utf-8", old.errors,
                                   line_buffering=True, write_through=True)
            old.detach()
            vars(new)["mode"] = "w"
            vars(sys).update({name: new, f"__{name}__": new})
        sys.warnoptions[:] = filter(None, os.environ.get("PYTHONWARNINGS", "").split(","))
        vars(warnings)["_processoptions"](sys.warnoptions)
        status = 1
        try:
            status = exit_status(environment.get_arguments()[1:])
            try:
                end_streams()
            finally:
                finalize()
        except BaseException as error:  # noqa: BLE001
            # The status must not claim that all has been written.
            status = 120
            report(error)
        finally:
            try:
                flush_all()
            except BaseException:  # noqa: BLE001
                status = 120
            exit_now(status)


def exit_status(arguments: list[str]) -> int:
    failure = None
    try:
        try:
            try:
                execute(arguments)
            finally:
                # These would see the runner, and might stop it. No Python function may come first.
                sys.settrace(None)
                sys.setprofile(None)
                for tool in filter(MONITORING.get_tool, range(6)):
                    MONITORING.set_events(tool, 0)
        except SystemExit:
            raise
        except BaseException as error:  # noqa: BLE001
            failure = error
        if failure is not None:
            vars(sys).update(last_exc=failure, last_value=failure, last_type=type(failure),
                             last_traceback=failure.__traceback__)
            report(failure)
            # CPython ends by SIGINT, for which shells give this status.
            return 130 if type(failure) is KeyboardInterrupt else 1
    # An `excepthook` may exit too.
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            # CPython takes what fits no C `long` for -1.
            return (end.code or 0) if abs(end.code or 0) < 1 << 63 else 255
        with contextlib.suppress(BaseException):
            print(end.code, file=sys.stderr or sys.__stderr__)
        return 1
    return 0


def report(error: BaseException) -> None:
    frames = error.__traceback__
    while frames and frames.tb_frame.f_globals is globals():
        frames = frames.tb_next
    # Hides `open_file` and the like, which stand for functions in C.
    last = frames
    while last and last.tb_next:
        if last.tb_next.tb_frame.f_globals is globals():
            last.tb_next = None
        last = last.tb_next
    try:
        sys.excepthook(type(error), error.with_traceback(frames), frames)
    except SystemExit:
        raise
    except BaseException as second:  # noqa: BLE001
        sys.__excepthook__(type(second), second, second.__traceback__)


def execute(arguments: list[str]) -> None:
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    sys.argv = arguments or [""]
    match arguments:
        case ["-c", source, *rest]:
            name, sys.argv = "<string>", ["-c", *rest]
            source = dedent(source)
        case ["-m", module, *rest]:
            sys.argv, sys.path[0] = ["-m", *rest], os.getcwd()
            prepare_imports()
            vars(runpy)["_run_module_as_main"](module)
            return
        case [] | ["-", *_]:
            name, source = "<stdin>", importlib.util.decode_source(sys.stdin.buffer.read())
            main.__file__ = name
        case [file, *_] if os.path.isfile(file):
            name = main.__file__ = os.path.abspath(file)
            source = importlib.util.decode_source(Path(file).read_bytes())
            vars(main).update(__loader__=SourceFileLoader("__main__", name), __cached__=None)
            sys.path[0] = os.path.dirname(name)
        case _:
            print(f"cannot run {arguments[0]!r}\n{USAGE}", file=sys.stderr)
            sys.exit(2)
    prepare_imports()
    code = compile(source, name, "exec")
    if name.startswith("<"):
        # As in CPython, this lets tracebacks show the lines of code that is in no file.
        vars(linecache)["_register_code"](code, source, name)
    exec(code, vars(main))  # noqa: S102


def dedent(source: str) -> str:
    """As CPython does for `-c`. `textwrap` takes more characters for blank."""
    lines = source.split("\n")
    margins = [it[:len(it) - len(it.lstrip(" \t"))] for it in lines if it.strip(" \t")]
    margin = len(os.path.commonprefix(margins))
    if not margin:
        return source
    return "\n".join(it[margin:] if it.strip(" \t") else "" for it in lines)


def prepare_imports() -> None:
    """Does what CPython's start would have done with this `sys.path`."""
    names: set[str] = set()
    for entry in sys.path:
        try:
            names.update(it.removesuffix(".py") for it in os.listdir(entry or "."))
        except NotADirectoryError:
            # It lies in a zip file, which may have any module.
            names.update(it.partition(".")[0] for it in sys.modules)
        except OSError:
            pass
    forget_shadowed_modules(names)
    # The first entry, that of the script, is added after these imports.
    first = sys.path.pop(0)
    for name in ("sitecustomize", "usercustomize"):
        if PathFinder.find_spec(name, sys.path[:-1]):
            getattr(importlib.import_module("site"), f"exec{name}")()
    sys.path.insert(0, first)


def forget_shadowed_modules(names: set[str]) -> None:
    """Lets modules on `sys.path` win over those that the snapshot has imported."""
    # CPython has these at its start too.
    later = {name for name, module in sys.modules.items() if name != "__main__"
             and getattr(module.__spec__, "origin", None) not in ("built-in", "frozen")
             and name.partition(".")[0] != "encodings"}
    # A directory without `__init__.py` has no origin, and hides nothing.
    specs = filter(None, map(PathFinder.find_spec, names & later))
    shadowed = {it.name for it in specs if it.origin and not isinstance(it.loader, Library)}
    if shadowed:
        # Any other may have imported one of them.
        for name in later:
            if name.partition(".")[0] not in WITH_STATE - shadowed:
                del sys.modules[name]


def end_streams() -> None:
    """Runs the exit functions, flushes the code's streams, and puts the real ones back."""
    if getattr(sys.modules.get("threading"), "_threading_atexits", None):
        vars(sys.modules["threading"])["_shutdown"]()
    atexit._run_exitfuncs()
    streams = standard_streams()
    FINALIZED.extend([*streams, vars(sys).get("stdin")])
    try:
        for stream in streams:
            if stream is not None and not getattr(stream, "closed", False):
                stream.flush()
    finally:
        for name in ("stdin", "stdout", "stderr"):
            setattr(sys, name, vars(sys).get(f"__{name}__"))


def finalize() -> None:
    """Runs all finalizers, so that files that are still open lose no data.

    Nothing is freed: finalizers see all variables, and deep structures need no stack.
    """
    warnings.simplefilter("ignore", ResourceWarning)
    # In a cycle, a file may be closed before its buffer.
    flush_all()
    # As in CPython, a collection puts objects after those that refer to them. The collector lists
    # only the objects of this run, since those of the build are frozen.
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    objects = all_objects()
    classes = {id(it): it for it in map(type, objects)}
    # Plain files are only flushed, so that any finalizer can write to them.
    mortal = {key for key, it in classes.items()
              if has_finalizer(it) and it is not FileIO and module_of(it) != "_io"}
    pending = [it for it in objects if id(type(it)) in mortal and not gc.is_finalized(it)]
    FINALIZED.extend(pending)
    buffers = [it for it in objects if issubclass(type(it), BUFFERS)]
    for _, group in itertools.groupby(sorted(pending, key=exit_order), exit_order):
        flush(buffers * 2)
        for it in group:
            try:
                object.__getattribute__(it, "__del__")()
            except BaseException as error:  # noqa: BLE001
                sys.__excepthook__(type(error), error, error.__traceback__)


def has_finalizer(cls: type) -> bool:
    """`hasattr` would run the code of a metaclass."""
    return any("__del__" in vars(base) for base in cls.__mro__)


def module_of(cls: type) -> str:
    try:
        return str(type.__getattribute__(cls, "__module__"))
    except AttributeError:
        return ""


def flush_all() -> None:
    opened = [it for it in all_objects() if issubclass(type(it), BUFFERS)]
    # Twice, since a stream may come after the one that it writes to.
    flush([*standard_streams(), *opened, *opened])


def standard_streams() -> list[Any]:
    return [vars(sys).get("stdout"), vars(sys).get("stderr")]


def exit_order(value: object) -> int:
    """Writers come before what they write to: the code's objects, streams, archives, the rest."""
    package = module_of(type(value)).partition(".")[0]
    if package == "builtins" or package not in sys.stdlib_module_names:
        return 0
    if isinstance(value, io.IOBase) and package != "tempfile":
        return 2 if package == "zipfile" else 1
    return 3 if package in ("shelve", "tarfile", "wave", "zipfile") else 4


def flush(files: list[Any]) -> None:
    for file in files:
        # It may be closed, None, or any object of the code.
        with contextlib.suppress(Exception):
            file.flush()


def exit_now(status: int) -> None:
    """The C library's `_exit` knows only 0 and 1."""
    try:
        close_databases()
    finally:
        exit.exit_with_code(status % 256)


class Builtin:
    """Like a function in C, it is not bound when a class stores it, and is pickled by its name."""

    def __init__(self, original: Any, function: Callable[..., Any]) -> None:
        self.function = function
        functools.update_wrapper(self, original)

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        try:
            return self.function(*arguments, **named)
        except BaseException as error:
            # A function in C has no frames. Those of callbacks stay.
            frames = error.__traceback__
            while frames and any(frames.tb_frame.f_globals is it for it in (globals(), python_io)):
                frames = frames.tb_next
            error.__traceback__ = frames
            raise

    def __reduce__(self) -> str:
        return str(vars(self)["__name__"])


def replace(module: types.ModuleType, name: str, function: Callable[..., Any]) -> None:
    builtin = Builtin(getattr(module, name), function)
    builtin.__module__ = module.__name__
    setattr(module, name, builtin)


library = Library(Path(traceback.__file__).parent)
sys.path_hooks.insert(0, library.finder)
# A private copy of the library's `open` in Python, which takes its classes from these variables.
python_io = vars(importlib.import_module("_pyio"))
del sys.modules["_pyio"]
python_io.update({it.__name__: it for it in (*BUFFERS, io.BufferedReader, FileIO)})
replace(io, "open", open_file)
vars(builtins)["open"] = io.open
FileIO.__module__ = "io"
vars(io)["FileIO"] = FileIO
replace(os, "lseek", seek)
replace(os, "open", open_descriptor)
os.supports_dir_fd.add(os.open)
replace(os, "write", write_all)
replace(os, "pwrite", write_at)
replace(os, "chdir", change_directory)
replace(os, "_exit", exit_now)
# The code may patch the real one.
python_io["os"] = types.SimpleNamespace(**vars(os))
replace(_sqlite3, "connect", connect)
Connection.__module__ = "sqlite3"
vars(_sqlite3)["Connection"] = Connection
# The C library would count from a moment of the build.
vars(time).update(process_time=time.monotonic, process_time_ns=time.monotonic_ns)
for preloaded in PRELOADED:
    importlib.import_module(preloaded)
library.adopt_imported_modules()
sys.path_importer_cache.clear()
# Compiled modules would be output files.
sys.dont_write_bytecode = True
# Keeps the collector from writing to the snapshot's pages, which each run would have to copy.
gc.collect()
gc.freeze()
# The exit would not find the files that the code freezes.
replace(gc, "freeze", lambda: None)
