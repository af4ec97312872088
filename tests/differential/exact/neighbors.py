"""Another process holds something for a while, and the command fails because of that."""

import socket
import subprocess
import sys

from .support import Case

SERVE = """import socket, sys
for port in [0, int(sys.argv[1])]:
    with socket.create_server(("127.0.0.1", port)) as server:
        with socket.create_connection(server.getsockname()):
            server.accept()[0].close()
"""


class Neighbors(Case):
    def fail_twice(self, command):
        for _ in range(2):
            self.assertEqual(self.observed(command).status, 1)

    def test_a_port_is_in_use(self):
        self.checkout({"serve.py": SERVE})
        with socket.create_server(("127.0.0.1", 0)) as other:
            command = f"{sys.executable} serve.py {other.getsockname()[1]}"
            self.fail_twice(command)
        self.passes(command)
        self.assertTrue(self.passes(command).is_replayed)

    def test_an_output_is_a_running_program(self):
        self.checkout({})
        self.prepare("cp /bin/sleep new; cp new sleep")
        with subprocess.Popen([self.here / "sleep", "100"]) as running:
            try:
                self.fail_twice("cp new sleep")
            finally:
                running.kill()
        self.passes("cp new sleep")
