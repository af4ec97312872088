"""`evalmesh tape` itself: its command, its URLs, its tapes and its node."""

import json
import select
import signal
import socket
import ssl
import subprocess

from harness import CHAT, EVALMESH, Case, ask, finish, send
from upstream import Handler, Upstream


class Command(Case):
    def test_the_exit_status_is_that_of_the_command(self) -> None:
        self.env["EVALMESH_TAPE"] = str(self.tape)
        for words, code in [
            (["sh", "-c", "exit 7"], 7),
            (["sh", "-c", "kill -9 $$"], 137),
            (["no-such-program"], 127),
            ([self.home], 126),
            (["--policy", "reply", "true"], 125),
            (["--policy", "reply"], 2),
            (["--openai", "api.example", "true"], 125),
            (["--timeout", "0s"], 2),
        ]:
            self.assertEqual(self.attempt("tape", *words).returncode, code, words)
        refused = self.attempt("tape", "--openai", "http://me:hunter2@127.0.0.1:1")
        self.assertIn("without a user", refused.stderr)
        self.assertNotIn("hunter2", refused.stderr)

    def test_signals_reach_the_command(self) -> None:
        script = "trap 'exit 5' TERM INT; echo; while :; do sleep 0.02; done"
        command = [EVALMESH, "tape", "--file", self.tape, "sh", "-c", script]
        for number in [signal.SIGTERM, signal.SIGINT]:
            with subprocess.Popen(
                command,
                env=self.env,
                stdout=subprocess.PIPE,
                start_new_session=True,
            ) as process:
                process.stdout.readline()
                process.send_signal(number)
                self.assertEqual(process.wait(), 5)

    def test_exported_variables_can_be_exported_again(self) -> None:
        script = f'for i in 1 2; do eval "$({EVALMESH} tape)"; echo "$OPENAI_BASE_URL"; done'
        first, second = subprocess.check_output(["sh", "-c", script], env=self.env).split()
        self.assertEqual(first, second)
        self.assertEqual(finish(send(first.decode() + CHAT, ask()).getresponse()).cache, "miss")

    def test_an_http_proxy_is_not_used_for_this_machine(self) -> None:
        env = {name: "http://127.0.0.1:1" for name in ["http_proxy", "HTTPS_PROXY"]}
        with self.run_of("--file", self.tape, NO_PROXY="example.com", **env) as proxy:
            self.assertEqual(proxy.env["no_proxy"], "example.com,127.0.0.1")
            self.assertEqual(proxy.post(ask()).status, 200)

    def test_https_through_a_proxy_needs_a_trusted_certificate(self) -> None:
        new = "openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256"
        leaf = "-addext subjectAltName=DNS:model.test -addext basicConstraints=CA:FALSE"
        for options in [
            "-subj /CN=ca -keyout ca.key -out ca.pem",
            f"-subj /CN=model -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key {leaf}",
        ]:
            words = f"{new} {options}".split()
            subprocess.run(words, cwd=self.home, check=True, capture_output=True)
        context, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Upstream()
        context.load_cert_chain(self.home / "cert.pem", self.home / "key.pem")
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)

        def tunnel(handler: Handler, _: bytes) -> None:
            handler.close_connection = True
            handler.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            with socket.create_connection(server.server_address) as far:
                ends = {far: handler.connection, handler.connection: far}
                while data := (end := select.select(ends, [], [])[0][0]).recv(65536):
                    ends[end].sendall(data)

        self.upstream.script = [tunnel, tunnel]
        self.env |= {"HTTPS_PROXY": self.upstream.url, "OPENAI_BASE_URL": "https://model.test/v1"}
        with self.run_of("--file", self.tape) as proxy:
            self.assertIn("certificate", proxy.post(ask()).error)
        with self.run_of("--file", self.tape, SSL_CERT_FILE="ca.pem") as proxy:
            replies = [proxy.post(ask(it, stream=True)) for it in "aba"]
        self.assertEqual({(it.status, it.body[-8:]) for it in replies}, {(200, b"[DONE]\n\n")})
        self.assertEqual(len(server.seen), 3)
        # The three calls have used one connection.
        tunnels = [(it.path, it.headers.get("authorization")) for it in self.upstream.seen]
        self.assertEqual(tunnels, [("model.test:443", None)] * 2)

    def test_a_url_opens_only_its_own_session(self) -> None:
        def status_of(url: str, **headers: str) -> int:
            return finish(send(url, ask(), **headers).getresponse()).status

        url = self.standing().env["OPENAI_BASE_URL"]
        other = self.standing("--openai", f"{self.upstream.url}/v2").env["OPENAI_BASE_URL"]
        door, token = url.rsplit(".", 1)[0].split("/proxy/")
        api = json.loads(self.evalmesh("api", "--format", "json"))["token"]
        self.assertEqual(status_of(f"{door}/proxy/{token}.{other.rsplit('.', 1)[1]}{CHAT}"), 401)
        self.assertEqual(status_of(url.replace(token, api) + CHAT), 401)
        for path in ["/proxy/sessions", "/v1/calls"]:
            self.assertEqual(status_of(door + path, authorization=f"Bearer {token}"), 401)
        self.assertEqual(status_of(f"{url}/%2E./admin"), 404)
        self.assertEqual(status_of(f"{url}/realtime", upgrade="websocket"), 400)
        self.assert_calls(0)
        self.assertEqual(status_of(url + CHAT, host="127.0.0.1:1"), 200)
        self.assert_calls(1)

    def test_damaged_tapes(self) -> None:
        with self.run_of("--file", self.tape) as proxy:
            first = proxy.post(ask(stream=True)).body
            good = self.tape.read_text()
            self.tape.write_bytes(good.replace("\n", "\r\n").encode())
            self.assertEqual(proxy.post(ask(stream=True), x_evalmesh_sample="0").body, first)
            for text, why in [
                (good + "=======\n", "merge conflict in line 3"),
                (good.replace(":1}", ":99}", 1), "newer evalmesh"),
                (good[:-20], "damaged in line 2"),
            ]:
                self.tape.write_text(text)
                reply = proxy.post(ask())
                self.assertEqual((reply.status, reply.headers["x-should-retry"]), (422, "false"))
                self.assertIn(why, reply.error)
                done = self.attempt("tape", "--file", self.tape, "echo", "started")
                self.assertEqual((done.returncode, done.stdout), (125, ""))
                self.assertIn(why, done.stderr)
                self.assertEqual(self.tape.read_text(), text)
        self.assert_calls(1)

    def test_without_a_node(self) -> None:
        self.assertEqual(self.attempt("tape", "--no-daemon").returncode, 15)
        with self.run_of("--no-daemon") as proxy:
            first = proxy.post(ask()).body
        standing = self.standing()
        with self.run_of() as proxy:
            self.evalmesh("stop")
            self.assertEqual([proxy.post(ask(it)).cache for it in ["hello", "b"]], ["hit", "miss"])
        # The URLs of a node outlast its restart.
        self.evalmesh("api")
        self.assertEqual(standing.post(ask()).body, first)
        self.assertEqual(standing.post(ask("b")).cache, "hit")
