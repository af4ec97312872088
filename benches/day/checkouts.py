"""Users with their homes, and their checkouts of a project with everything installed."""

import os
import shlex
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from downloads import CONSTRAINTS, Downloads
from pairs import Edit, Pair
from process import Broken, Command, Finished, call, measure
from shells import LOGIN, Shell, variables_of

SYSTEM_PATH = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"]
# Version managers keep the tools below the real home. To the users here they are the system's.
MANAGERS = {"RUSTUP_HOME": ".rustup", "PYENV_ROOT": ".pyenv"}
IGNORED = "__pycache__/ *.egg-info/ .venv/ .tox/ .coverage /target/ /build/ node_modules/"


class User:
    def __init__(self, home: Path, pair: Pair, downloads: Downloads) -> None:
        self.home, self.pair, self.downloads = home, pair, downloads
        self.variables = {
            "HOME": str(home), "USER": home.name, "LOGNAME": home.name,
            "SSH_AUTH_SOCK": str(home / ".ssh/agent.sock"),
        }
        for name, default in MANAGERS.items():
            folder = Path(os.environ.get(name, Path.home() / default))
            if folder.is_dir():
                self.variables[name] = str(folder)
        tools = [Path(found).parent for found in map(shutil.which, pair.tools) if found]
        system = [Path(folder) for folder in SYSTEM_PATH if os.path.isdir(folder)]
        own = [folder for folder in tools if folder not in system]
        self.path = list(dict.fromkeys([*downloads.launchers(pair), *own, *system]))
        write(home / ".gitconfig", f"[user]\nname = {home.name}\nemail = day@example.invalid\n")
        self.use_downloads()

    def use_downloads(self) -> None:
        """Gives the package managers what they would otherwise download."""
        pair, downloads, home = self.pair, self.downloads, self.home
        if pair.installer in ("pip", "uv pip", "uv sync"):
            wheels = downloads.wheels(pair)
            # A tool may depend on another version of the project itself.
            pins = CONSTRAINTS.read_text().splitlines(keepends=True)
            own = f"{pair.source.name}=="
            write(home / "pins.txt", "".join(pin for pin in pins if not pin.startswith(own)))
            write(home / ".config/pip/pip.conf", f"[global]\nno-index = 1\nfind-links = {wheels}\n")
            write(home / ".config/uv/uv.toml", f'no-index = true\nfind-links = ["{wheels}"]\n')
        elif pair.installer == "cargo":
            copy(downloads.crates(), home / ".cargo/vendor")
            write(home / ".cargo/config.toml", '[source.crates-io]\nreplace-with = "local"\n'
                  '[source.local]\ndirectory = ".cargo/vendor"\n')
        elif pair.installer == "pnpm":
            copy(downloads.node_packages(pair) / "store", home / ".local/share/pnpm/store")
        elif pair.installer == "go":
            copy(downloads.go_cache(pair), home / ".cache/go-build")


@dataclass
class Checkout:
    user: User
    folder: Path

    @classmethod
    def create(cls, user: User, place: str) -> "Checkout":
        """Makes the project's repository."""
        pair, checkout = user.pair, cls(user, user.home / place)
        folder = checkout.folder
        left_out = shutil.ignore_patterns(".cargo-checksum.json", "*.egg-info", "__pycache__")
        shutil.copytree(user.downloads.source(pair.source), folder, ignore=left_out,
                        copy_function=shutil.copy)
        # The modes that git gives a checkout, in place of those in the package.
        for path in [folder, *folder.rglob("*")]:
            path.chmod(0o755 if os.access(path, os.X_OK) else 0o644)
        for name, text in pair.files:
            write(folder / name, text)
        if not (folder / pair.doc).exists():
            write(folder / pair.doc, f"# {pair.source.name}\n")
        write(folder / ".gitignore", "\n".join(f"{IGNORED} {pair.ignored}".split()) + "\n")
        checkout.git("init", "--initial-branch=main")
        checkout.lock()
        checkout.commit("Start")
        checkout.install()
        return checkout

    def clone(self, user: User, place: str) -> "Checkout":
        checkout = Checkout(user, user.home / place)
        self.git("clone", "--no-hardlinks", self.folder, checkout.folder)
        checkout.install()
        return checkout

    def worktree(self, place: str) -> "Checkout":
        checkout = Checkout(self.user, self.user.home / place)
        self.git("worktree", "add", checkout.folder)
        checkout.install()
        return checkout

    def lock(self) -> None:
        pair = self.user.pair
        if pair.installer == "cargo" and "Cargo.lock" not in pair.ignored:
            self.call(["cargo", "generate-lockfile"])
        elif pair.installer == "uv sync":
            self.call(["uv", "lock", "--python", sys.executable])
        elif pair.installer in ("npm", "pnpm", "yarn"):
            for file in self.user.downloads.node_packages(pair).glob("*lock*"):
                shutil.copy(file, self.folder)

    def install(self) -> None:
        pair, downloads = self.user.pair, self.user.downloads
        packages: Command = ["-c", self.user.home / "pins.txt", "-e", ".", *pair.packages.split()]
        if pair.installer == "pip":
            self.call([sys.executable, "-m", "venv", "--without-pip", ".venv"])
            self.call([downloads.python_tool("pip"), "--python", ".venv", "install", *packages])
        elif pair.installer == "uv pip":
            self.call([downloads.python_tool("uv"), "venv", "--python", sys.executable])
            self.call([downloads.python_tool("uv"), "pip", "install", *packages])
        elif pair.installer == "uv sync":
            self.call(["uv", "sync", "--python", sys.executable])
        elif pair.installer == "pnpm":
            self.call(["pnpm", "install", "--offline", "--frozen-lockfile"])
        elif pair.installer in ("npm", "yarn"):
            # Their `node_modules` does not depend on its place, and copying is much cheaper.
            copy(downloads.node_packages(pair) / "node_modules", self.folder / "node_modules")

    def variables(self, shell: Shell) -> dict[str, str]:
        user, venv = self.user, self.folder / ".venv"
        path, activated = user.path, {}
        if user.pair.installer in ("pip", "uv pip") and not user.pair.launcher and venv.exists():
            path = [venv / "bin", *path]
            activated = {"VIRTUAL_ENV": str(venv), "VIRTUAL_ENV_PROMPT": self.folder.name}
        place = {"PWD": str(self.folder), "OLDPWD": str(self.folder.parent)}
        return {**variables_of(shell, user.home, path), **user.variables, **activated, **place}

    def run(self, command: str, shell: Shell = LOGIN, prefix: Command = ()) -> Finished:
        words = [*prefix, *shlex.split(command)]
        return measure(words, self.folder, self.variables(shell), shell.width)

    def call(self, command: Command) -> str:
        return call(command, self.folder, self.variables(LOGIN))

    def git(self, *arguments: str | Path) -> str:
        return self.call(["git", *arguments])

    def commit(self, message: str) -> None:
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message", message)

    def edit(self, edit: Edit) -> None:
        text = (self.folder / edit.file).read_text()
        if edit.old not in text:
            raise Broken(f"{edit.file} does not contain {edit.old!r}")
        write(self.folder / edit.file, text.replace(edit.old, edit.new, 1))

    def append(self, name: str, text: str) -> None:
        with open(self.folder / name, "a") as file:
            file.write(text)

    def files(self) -> dict[str, bytes]:
        """The contents of all files that git does not ignore."""
        names = self.git("ls-files", "-z", "--cached", "--others", "--exclude-standard")
        return {name: (self.folder / name).read_bytes() for name in names.split("\0") if name}

    def make_equal(self, files: dict[str, bytes]) -> None:
        present = self.files()
        for name in present.keys() - files.keys():
            (self.folder / name).unlink()
        for name, content in files.items():
            if present.get(name) != content:
                (self.folder / name).write_bytes(content)


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    call(["cp", "-RP", source, target], target.parent)
