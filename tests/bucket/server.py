"""A real S3 server, Garage, behind a proxy that counts requests and can delay or fail them."""

import hashlib
import hmac
import http.client
import io
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import urllib.parse
import urllib.request
import zipfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = "garage-2.2.0-he16cf4b_0"
SHA256 = "57da8bd12c48db813a0874949e30238f90bcf53194957f5cee1d37f8624e84c9"
PORT = 3900
REGION = "garage"
# Made-up ids and secrets.
WRITER = ("GK" + "1" * 24, "a1" * 32)
READER = ("GK" + "2" * 24, "b2" * 32)


def install() -> Path:
    """The program on the PATH, or else conda-forge's, which is unpacked into target."""
    program = Path(shutil.which("garage") or ROOT / "target" / PACKAGE / "garage")
    if program.exists():
        return program
    if platform.machine() != "x86_64":
        sys.exit("install Garage 2 as `garage`; only that for x86-64 is downloaded")
    url = f"https://conda.anaconda.org/conda-forge/linux-64/{PACKAGE}.conda"
    with urllib.request.urlopen(url, timeout=300) as response:
        package = response.read()
    if hashlib.sha256(package).hexdigest() != SHA256:
        sys.exit(f"{url} has another hash than expected")
    program.parent.mkdir(parents=True, exist_ok=True)
    archive = zipfile.ZipFile(io.BytesIO(package)).read(f"pkg-{PACKAGE}.tar.zst")
    subprocess.run(["tar", "--zstd", "-xC", program.parent, "bin"], input=archive, check=True)
    return (program.parent / "bin/garage").rename(program)


def isolate(**kept: str) -> None:
    """Restarts this script with only a loopback network, and without the user's variables."""
    if os.getpid() == 2:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return
    install()
    # The shell reaps orphans, and all servers end with it.
    unshare = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
    unshare += ["--map-root-user"] if os.geteuid() else []
    argv = [*unshare, "sh", "-c", '"$@"; exit', "-", sys.executable, "-B", *sys.argv]
    os.execvpe("unshare", argv, {"PATH": os.environ["PATH"], **kept})


def start_garage(folder: Path) -> None:
    """Serves the bucket `cache`, until the namespace ends."""
    (folder / "garage.toml").write_text(f"""
        metadata_dir = "{folder}/meta"
        data_dir = "{folder}/data"
        replication_factor = 1
        compression_level = "none"
        rpc_bind_addr = "127.0.0.1:3901"
        rpc_public_addr = "127.0.0.1:3901"
        rpc_secret = "{"c3" * 32}"
        s3_api = {{ s3_region = "{REGION}", api_bind_addr = "127.0.0.1:{PORT}" }}
    """)
    garage = [str(install()), "-c", str(folder / "garage.toml")]
    os.posix_spawn(garage[0], [*garage, "server"], {"RUST_LOG": "off"})
    for _ in range(600):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", PORT)) == 0:
                break
        time.sleep(0.1)

    def run(line: str) -> str:
        return subprocess.check_output(garage + line.split(), text=True, env={"RUST_LOG": "off"})

    run(f"layout assign -z here -c 100G {run('node id -q')[:16]}")
    run("layout apply --version 1")
    run("bucket create cache")
    for (key, secret), rights in [(WRITER, "--read --write"), (READER, "--read")]:
        run(f"key import --yes -n {key} {key} {secret}")
        run(f"bucket allow {rights} cache --key {key}")


def request(method: str, name: str, body: bytes = b"", query: str = "") -> bytes:
    """A request of somebody who can write to the bucket, past the proxy."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    digest = hashlib.sha256(body).hexdigest()
    headers = {"host": f"127.0.0.1:{PORT}", "x-amz-content-sha256": digest, "x-amz-date": now}
    lines = [method, f"/cache/{name}", query, *map(":".join, headers.items()), ""]
    canonical = hashlib.sha256("\n".join([*lines, ";".join(headers), digest]).encode())
    scope = f"{now[:8]}/{REGION}/s3/aws4_request"
    key = f"AWS4{WRITER[1]}".encode()
    for text in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{canonical.hexdigest()}"]:
        key = hmac.digest(key, text.encode(), "sha256")
    headers["authorization"] = (f"AWS4-HMAC-SHA256 Credential={WRITER[0]}/{scope}, "
                                f"SignedHeaders={';'.join(headers)}, Signature={key.hex()}")
    url = f"http://127.0.0.1:{PORT}/cache/{name}?{query}"
    with urllib.request.urlopen(urllib.request.Request(url, body, headers, method=method)) as it:
        return it.read()


def names(prefix: str) -> list[str]:
    found: list[str] = []
    while True:
        query = {"list-type": "2", "prefix": prefix} | ({"start-after": found[-1]} if found else {})
        page = request("GET", "", query=urllib.parse.urlencode(query)).decode()
        found += re.findall("<Key>(.*?)</Key>", page)
        if "<IsTruncated>true" not in page:
            return found


@dataclass
class Request:
    method: str
    path: str
    began: float
    ended: float = float("inf")


class Proxy(ThreadingHTTPServer):
    """`fault` is called before each request. It may sleep, or return a status to fail with."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[Request] = []
        self.fault: Callable[[Request], int | None] = lambda _: None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_: object) -> None:
        """Clients give up on stalls."""


class Forwarder(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def forward(self) -> None:
        seen = Request(self.command, self.path, time.monotonic())
        self.server.requests.append(seen)
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if status := self.server.fault(seen):
            return self.send_error(status)
        with closing(http.client.HTTPConnection("127.0.0.1", PORT)) as upstream:
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            body = response.read()
        seen.ended = time.monotonic()
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in ["content-length", "transfer-encoding", "connection"]:
                self.send_header(name, value)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_DELETE = forward

    def log_message(self, *_: object) -> None:
        pass
