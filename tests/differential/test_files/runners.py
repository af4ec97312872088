"""The two runners, and a checkout in which one of them runs."""

import os
import re
import shlex
from xml.etree import ElementTree

from exact.support import Case


class Node:
    # Two at once, whatever the machine has.
    command = "node --test --test-concurrency=2"
    junit = "--test-reporter=junit --test-reporter-destination=../junit.xml"
    import_test = "import { test } from 'node:test'"
    settings = ""


class Vitest:
    command = "node_modules/.bin/vitest run --maxWorkers=2"
    junit = "--reporter=junit --outputFile=../junit.xml"
    import_test = "import { expect, inject, test, vi } from 'vitest'"
    settings = "test_files = true\n"


def counts(outcome):
    """How many test files ran, and how many were cached."""
    found = re.search(r"evalmesh: test files: (\d+) ran, (\d+) cached", outcome.stderr)
    return (int(found[1]), int(found[2])) if found else None


class Project(Case):
    """Each test file prints a new token whenever it really runs."""

    runner = Node

    def setUp(self):
        super().setUp()
        self.env |= {"NO_COLOR": "1", "XDG_DATA_HOME": str(self.base / "share")}

    def source(self, name, body, head=""):
        """A test file with one test."""
        return {f"test/{name}.test.js": "\n".join([
            self.runner.import_test,
            "import assert from 'node:assert'",
            "import fs from 'node:fs'",
            head,
            f"test('{name}', async (t) => {{",
            f"  console.log('token {name}', Math.random().toString(36).slice(2));",
            body,
            "})\n",
        ])}

    def project(self, files, name="first"):
        ignored = {".gitignore": "/node_modules\n", "package.json": '{ "type": "module" }\n'}
        self.checkout(ignored | {"evalmesh.toml": self.runner.settings} | files, name)
        if self.runner is Vitest:
            self.prepare(f"cp -a {shlex.quote(os.environ['VITEST_MODULES'])} node_modules")

    def pair(self, **more):
        """Two files, each with a module of its own."""
        files = {}
        for name in "ab":
            files[f"{name}.js"] = "export default 1\n"
            files |= self.source(name, "assert.equal(it, 1)", f"import it from '../{name}.js'")
        return files | more

    def touch(self, name):
        self.write({name: self.read(name) + "// again\n"})

    def expect(self, ran, cached, options="", status=0, before="", **variables):
        """Runs the runner. `before` has options of evalmesh, or a launcher."""
        done = self.observed(f"{before} {self.runner.command} {options}", **variables)
        self.assertEqual((done.status, counts(done)), (status, (ran, cached)), done)
        return done

    def report(self):
        """Whether each test of the last JUnit report has passed."""
        path = self.here / "../junit.xml"
        cases = ElementTree.parse(path).iter("testcase")
        path.unlink()
        # Node names a file that could not be loaded by its path.
        return {os.path.basename(it.get("name")): it.find("failure") is None for it in cases}
