"""Which project a tool belongs to, and which code is the project's and not a library's."""

import base64
import contextlib
import functools
import hashlib
import json
import os
import pathlib
import re
import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from typing import Any, get_args, get_origin
from urllib.parse import quote

_MARKS = (".git", "pyproject.toml", "setup.py")
_MAIN = ("__main__", "__mp_main__")
_GIT_SECONDS = 30


class Home:
    """Where a function was defined."""

    def __init__(self, names: Mapping[str, Any]) -> None:
        """`names` are the function's globals."""
        module = str(names.get("__name__"))
        self._package, self._is_script = module.partition(".")[0], module in _MAIN
        # A notebook has no file, and Jupyter names it in a variable.
        file = names.get("__file__") or os.path.basename(os.environ.get("JPY_SESSION_NAME", "-"))
        self._file = os.path.realpath(file)
        self.root = None if is_installed(self._file) else _above(self._file, _MARKS)
        self._name: str | None = None

    def __getstate__(self) -> dict[str, Any]:
        """A worker may not have the files."""
        return {**vars(self), "_name": self.name(is_taped=False)}

    def place(self) -> str:
        """Differs between copies of the code that may arrive at other absolute paths."""
        if self.root:
            return self.root
        # Two environments may have a package whose code is the same, and whose files are not.
        installation = [os.path.dirname(self._file)] if is_installed(self._file) else []
        return os.pathsep.join([os.getcwd(), *installation])

    def name(self, is_taped: bool) -> str:
        """The same in all clones and worktrees of a project, and different in others."""
        if is_taped:
            # A tape belongs to one project, whose copy in CI may lack the history or be installed.
            # The name is never empty, so that no key is also one of version 0.1.
            file = _relative(self._file, self.root) if self._is_script and self.root else ""
            return os.path.dirname(file) or "."
        if self._name is None:
            self._name = "" if is_installed(self._file) else _name_of(self._file, self.root)
        return self._name

    def forms_of_checkout(self, with_name: bool) -> set[str]:
        """How a result may have the repository's path: plain, in a URL, in JSON or in an array."""
        text = os.path.basename(self._top) if with_name else self._top
        wide = "\0\0\0".join(text)
        return {text, quote(os.fsencode(text)), json.dumps(text)[1:-1], wide}

    @functools.cached_property
    def _top(self) -> str:
        return _above(self._file, (".git",)) or self.root or self._file

    def has(self, module: Mapping[str, Any]) -> bool:
        """Whether the module with these globals belongs to the project."""
        file = module.get("__file__") or next(iter(module.get("__path__") or ()), None)
        if file is None and module.get("__spec__") is None:
            return module.get("__name__") not in sys.stdlib_module_names
        return self.has_file(str(module.get("__name__")), file)

    def has_file(self, module: str, file: str | None) -> bool:
        package = module.partition(".")[0]
        if package in (self._package, *_MAIN):
            return True
        return package != __package__ and file is not None and not is_installed(file)

    def has_class(self, kind: type) -> bool:
        module = sys.modules.get(kind.__module__)
        if kind.__module__ in ("types", "abc"):
            # These modules lend their names to classes that `make_dataclass` or `type` has made.
            return getattr(module, kind.__name__, None) is not kind
        if self.has(vars(module) if module else {"__name__": kind.__module__}):
            return True
        # `RootModel[Item]` has the library's module if it was first made in a function.
        given = vars(kind).get("__pydantic_generic_metadata__", {}).get("args", ())
        return any(map(self._has_class_in, given))

    def _has_class_in(self, hint: Any) -> bool:
        kind = get_origin(hint) or hint
        is_own = isinstance(kind, type) and self.has_class(kind)
        return is_own or any(map(self._has_class_in, get_args(hint)))


@functools.cache
def is_installed(file: str) -> bool:
    path = os.path.realpath(file)
    standard = os.path.join(os.path.realpath(sysconfig.get_path("stdlib")), "")
    steps = path.split(os.sep)
    if path.startswith(standard) or {"site-packages", "dist-packages"} & {*steps}:
        return True
    places = ((os.sep.join(steps[:at]), "/".join(steps[at:])) for at in range(2, len(steps)))
    for directory, inside in places:
        if listed := _installed_in(directory).get(inside):
            # A file that was edited there is the project's.
            with contextlib.suppress(OSError):
                digest = hashlib.sha256(pathlib.Path(path).read_bytes()).digest()
                return listed == "sha256=" + base64.urlsafe_b64encode(digest).decode().rstrip("=")
    return False


@functools.cache
def _installed_in(directory: str) -> dict[str, str]:
    """The files that `pip install --target` has put there from an index, with their hashes."""
    files: dict[str, str] = {}
    if directory in map(os.path.realpath, sys.path):
        for record in pathlib.Path(directory).glob("*.dist-info/RECORD"):
            if not record.with_name("direct_url.json").exists():
                with contextlib.suppress(OSError, ValueError):
                    files.update(re.findall("(.*),(.*),.*", record.read_text("utf-8")))
    return files


def _above(file: str, marks: tuple[str, ...]) -> str | None:
    """The nearest directory around a file that has one of these entries."""
    while (directory := os.path.dirname(file)) != file:
        if any(os.path.exists(os.path.join(directory, mark)) for mark in marks):
            return directory
        file = directory
    return None


def _relative(file: str, directory: str) -> str:
    return os.path.relpath(file, directory).replace(os.sep, "/")


def _name_of(file: str, root: str | None) -> str:
    top = _above(file, (".git",))
    if top and (commit := _first_commit(top)):
        return f"{commit}:{_relative(file, top)}"
    # Unrelated containers often have their code at one path.
    return f"{_declared_name(root)}:{file}"


@functools.cache
def _first_commit(top: str) -> str:
    command = ["git", "-C", top, "rev-list", "--first-parent", "--max-parents=0", "HEAD", "--"]
    # In a hook, git's variables name another repository.
    variables = {name: it for name, it in os.environ.items() if not name.startswith("GIT_")}
    try:
        done = subprocess.run(
            command,
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_GIT_SECONDS,
            check=True,
        )
    except TimeoutError:
        raise  # that of a signal handler
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode().strip()


def _declared_name(root: str | None) -> str:
    try:
        with open(os.path.join(root or os.devnull, "pyproject.toml"), encoding="utf-8") as file:
            found = re.search(r"""^name\s*=\s*["'](.*?)["']""", file.read(), re.MULTILINE)
    except (OSError, ValueError):
        return ""
    return found[1] if found else ""
