"""A fleet whose machines share nothing but a prefix in the bucket."""

import json
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import server

EVALMESH = os.path.abspath(os.environ.get("EVALMESH", server.ROOT / "target/debug/evalmesh"))


def credentials(pair: tuple[str, str]) -> dict[str, str]:
    return {"AWS_ACCESS_KEY_ID": pair[0], "AWS_SECRET_ACCESS_KEY": pair[1]}


class Machine:
    """A home directory with a checkout. Its `test.sh` prints the file `input`."""

    def __init__(self, fleet: "Fleet", env: dict[str, str]) -> None:
        self.home = Path(tempfile.mkdtemp(dir=fleet.folder))
        self.project = self.home / "app"
        (self.project / ".git").mkdir(parents=True)
        self.write("evalmesh.toml", 'variables = ["PATH", "HOME"]\nignore = ["broken"]\n')
        self.write("test.sh", "cat input && test ! -e broken\n")
        self.write("input", "one\n")
        self.env = {
            "PATH": f"{os.path.dirname(EVALMESH)}:/usr/bin:/bin", "HOME": str(self.home),
            "PYTHONPATH": str(server.ROOT / "clients/python/src"), "PYTHONDONTWRITEBYTECODE": "1",
            "EVALMESH_DATA": str(self.home / "data"), "EVALMESH_LISTEN": "127.0.0.1:0",
            "EVALMESH_MDNS": "false", "EVALMESH_BUCKET": f"s3://cache/{fleet.prefix}",
            "EVALMESH_BUCKET_ENDPOINT": fleet.proxy.url, "AWS_REGION": server.REGION,
            "AWS_EC2_METADATA_DISABLED": "true",
        } | credentials(server.WRITER) | env

    def write(self, name: str, text: str) -> "Machine":
        (self.project / name).write_text(text)
        return self

    def spawn(self, *argv: str | Path, status: int | None = 0) -> str:
        """What a program prints on both streams."""
        done = subprocess.run(argv, cwd=self.project, env=self.env, stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, errors="replace", timeout=600,
                              check=False)
        assert status in [None, done.returncode], done
        return done.stdout + done.stderr

    def run(self, *args: str | Path, status: int | None = 0) -> str:
        return self.spawn(EVALMESH, *args, status=status)

    def test(self, *options: str, status: int = 0) -> str:
        told = self.run("run", "-v", *options, "sh", "test.sh", status=status)
        assert told.startswith((self.project / "input").read_text()), told
        return told

    def status(self) -> dict[str, Any]:
        return json.loads(self.run("status", "--format", "json"))


class Fleet:
    def __init__(self, parent: Path) -> None:
        self.folder = Path(tempfile.mkdtemp(dir=parent))
        self.prefix = f"{self.folder.name}/"
        self.proxy = server.Proxy()
        self.founder = Machine(self, {})
        self.key = self.new_key("ci")
        self.founder_id = self.founder.status()["node"]
        self.founder.run("stop")

    def new_key(self, label: str) -> str:
        return self.founder.run("invite", "--bucket-key", "--label", label).split()[0]

    def job(self, **env: str) -> Machine:
        return Machine(self, {"EVALMESH_BUCKET_KEY": self.key} | env)

    def pull_request(self, **env: str) -> Machine:
        own = {"EVALMESH_FOUNDER": self.founder_id, "EVALMESH_BUCKET_KEY": ""}
        return Machine(self, own | credentials(server.READER) | env)

    def objects(self, part: str) -> list[str]:
        return [name for name in server.names(self.prefix) if part in name]
