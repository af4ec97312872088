#!/usr/bin/env python3
"""Watches real nodes with real programs: the dashboard in Chromium, the metrics in Prometheus.

    tests/operations/monitors.py [unittest's arguments]

Needs `chromium` and `prometheus` on the PATH, and the Python package `playwright`.
With SCREENSHOTS set to a directory, it saves pictures of the page there.
"""

import json
import os
import shutil
import socket
import subprocess
import unittest
import urllib.request
from pathlib import Path

from operate import EVALMESH, QUEENS, Machine, wait_for
from playwright.sync_api import expect, sync_playwright

HOSTILE = "<script>"
CHECK = ["run", "sh", "check.sh"]
# A wasm module whose function `same` returns its argument.
SAME = bytes.fromhex("0061736d01000000 01060160017f017f 03020100 0708010473616d650000"
                     "0a06010400 2000 0b")
expect.set_options(timeout=60_000)


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def fill(machine, answers):
    program = machine.home / "same.wasm"
    program.write_bytes(SAME)
    subprocess.run([EVALMESH, "map", "--entry", "same", program], env=machine.env, check=True,
                   input="".join(f"{n}\n" for n in range(answers)), text=True,
                   stdout=subprocess.DEVNULL)


class Page(unittest.TestCase):
    def setUp(self):
        driver = self.enterContext(sync_playwright())
        browser = driver.chromium.launch(executable_path=shutil.which("chromium"))
        self.addCleanup(browser.close)
        self.page = browser.new_page(viewport={"width": 1200, "height": 800})
        self.errors = []
        self.page.on("pageerror", lambda error: self.errors.append(error))
        self.page.on("dialog", lambda dialog: self.errors.append(dialog.message))
        self.addCleanup(lambda: self.assertEqual(self.errors, []))

    def has(self, selector, text):
        expect(self.page.locator(selector)).to_contain_text(text)

    def picture(self, name):
        if directory := os.environ.get("SCREENSHOTS"):
            self.page.screenshot(path=Path(directory, f"{name}.png"), full_page=True)

    def test_a_fleet_of_three(self):
        fleet = alpha, beta, hostile = [Machine(self, it) for it in ("alpha", "beta", HOSTILE)]
        for machine in fleet:
            (machine.project / "check.sh").write_text("sleep 2; cat ./*.txt")
            (machine.project / "<img src=x onerror=alert(1)>.txt").write_text("one")
        alpha.let_in(beta)
        alpha.let_in(hostile)
        for machine in (beta, alpha, alpha, hostile):
            machine.run(*CHECK)
            machine.run(*QUEENS, "9")
        (alpha.project / "<img src=x onerror=alert(1)>.txt").write_text("other")
        alpha.run(*CHECK)
        for _ in range(2):
            alpha.attempt("run", "sh", "-c", "tr -dc a-z < /dev/urandom | head -c 20; exit 1")
        alpha.start("run", "sh", "-c", r"printf '\033[32m<b>ok</b>\033[0m\n1%%\r2%%'; sleep 300")

        requests = []
        self.page.on("request", lambda request: requests.append(request.url))
        url = alpha.json("dashboard")["url"]
        self.page.goto(url)
        self.has("#machines", HOSTILE)
        self.has("#machines", "founder")
        self.has("#tiles", "3 of 3")
        expect(self.page.locator("#running pre")).to_have_text("<b>ok</b>\n2%")
        self.has("#misses", "changed: <img src=x onerror=alert(1)>.txt")
        self.has("#flaky", "urandom")
        self.assertEqual(self.page.locator("main :is(script, img), pre *").count(), 0)
        self.assertEqual(self.page.url, url.partition("#")[0])
        self.assertTrue(all(it.startswith(self.page.url) for it in requests), requests)
        self.picture("light")
        self.page.emulate_media(color_scheme="dark")
        self.picture("dark")

        self.page.locator("#costliest").get_by_text("wasm").click()
        self.has("dialog", "beta, ")
        self.page.get_by_text("Close").click()
        self.page.locator("#costliest").get_by_text("check.sh").click()
        self.has("dialog", "<img src=x")
        self.picture("answer")
        self.page.get_by_text("Close").click()

        self.page.set_viewport_size({"width": 375, "height": 700})
        self.assertLessEqual(self.page.evaluate("document.documentElement.scrollWidth"), 375)
        self.picture("phone")
        beta.run("stop")
        self.has("#machines", "away")

    def test_an_empty_node_that_goes_and_comes_back(self):
        machine = Machine(self)
        url = machine.json("dashboard")["url"]
        self.page.goto(url.partition("#")[0])
        self.has("#lost", "no valid token")
        self.page.goto(url)
        self.has("#problems", "Nothing has run")
        self.picture("empty")
        machine.run("stop")
        self.has("#lost", "does not respond")
        self.picture("gone")
        machine.run(*QUEENS, "4")
        self.has("#tiles", "0 of 1 calls")
        expect(self.page.locator("#lost")).to_be_empty()

    @unittest.skipUnless(os.environ.get("FIGURES"), "it only measures")
    def test_figures(self):
        machine = Machine(self)
        fill(machine, 1_000_000)
        # A node that has just started has read none of its records.
        machine.run("stop")
        self.measure(machine, 1)
        self.assertIn("\nevalmesh_answers 1000000\n", machine.run("metrics"))
        for number in range(99):
            machine.let_in(Machine(self, f"machine-{number}"))
        wait_for("all", lambda: all(it["summary"] for it in machine.page_data("machines")))
        self.measure(machine, 100)
        self.picture("hundred")

    def measure(self, machine, machines):
        url, pid = machine.json("dashboard")["url"], machine.json("status")["pid"]
        times = [self.load(url, machines) for _ in range(5)]
        print(f"{machines} machines, loads:", *(f"{it:.2f} s" for it in times), flush=True)
        self.has("#flaky", "No command")
        for page in ("open", "closed"):
            self.page.goto(url if page == "open" else "about:blank")
            self.page.wait_for_timeout(10_000)
            before = cpu_seconds(pid)
            self.page.wait_for_timeout(60_000)
            print(f"page {page}: {(cpu_seconds(pid) - before) / 60:.2%} of a core", flush=True)
        self.load(url, machines)

    def load(self, url, machines):
        """The seconds until the page has drawn all machines, by the browser's clock."""
        self.page.goto("about:blank")
        self.page.goto(url, wait_until="commit")
        return self.page.evaluate("""async (machines) => {
            const frame = () => new Promise(requestAnimationFrame);
            while (document.querySelectorAll("#machines tbody tr").length < machines) await frame();
            await frame();
            return performance.now() / 1000;
        }""", machines)


class Prometheus(unittest.TestCase):
    def test_it_scrapes_a_node_with_the_printed_settings(self):
        name = f'{HOSTILE}"}} 1 \\'
        machine = Machine(self, name)
        for _ in range(3):
            machine.run(*QUEENS, "5")
        settings = machine.home / "prometheus.yml"
        settings.write_text("global: {scrape_interval: 1s}\n"
                            + machine.run("metrics", "--scrape-config"))
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        machine.start(f"--config.file={settings}", f"--web.listen-address={address}",
                      f"--storage.tsdb.path={machine.home}/series", program="prometheus")

        def query(series):
            try:
                with urllib.request.urlopen(f"http://{address}/api/v1/query?query={series}") as it:
                    return json.load(it)["data"]["result"]
            except OSError:
                return []

        self.assertEqual(wait_for("a scrape", lambda: query("up"))[0]["value"][1], "1")
        self.assertEqual(query("evalmesh_node_info")[0]["metric"]["name"], name)
        for series, value in [("sum(evalmesh_hits_total)", "2"), ("evalmesh_healthy", "1"),
                              ("sum(evalmesh_misses_total)", "1"),
                              ("evalmesh_hit_duration_seconds_count", "2"),
                              ("evalmesh_wasm_pool_memories_ratio", "0")]:
            self.assertEqual(query(series)[0]["value"][1], value, series)


if __name__ == "__main__":
    unittest.main()
