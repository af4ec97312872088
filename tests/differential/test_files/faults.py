"""Plants faults in a generated project, one after the other, and compares the status and the report
of each run with those of the bare runner. The file that a fault breaks is always cached before it.

With --changed it also counts the faults that `vitest --changed` misses.
"""

import argparse
import collections
import json
import random
import sys
from dataclasses import dataclass, field

from .runners import Node, Project, Vitest, counts

FILES = ["a", "b", "c"]


@dataclass
class Dependency:
    """A way in which a test gets the value 1. `fault` makes it get another one."""

    kind: str
    value: str
    files: dict = field(default_factory=dict)
    head: str = ""
    # Changed files, in which BAD stands for the other value. `None` removes one.
    fault: dict = field(default_factory=dict)
    variable: str | None = None


def module(value):
    return f"export default {value}\n"


def edited(kind, value, path, text, head="", **more):
    """A dependency on a file, whose `text` is a function of the value."""
    return Dependency(kind, value, {path: text("1")} | more, head, {path: text("BAD")})


def of_any_runner(it):
    """The dependencies of the test file `it`."""
    package = {f"node_modules/esm-{it}/package.json": '{ "type": "module", "main": "index.js" }'}
    require = "createRequire(import.meta.url)"
    yield edited("source", "direct", f"src/{it}.js", module, f"import direct from '../src/{it}.js'")
    yield edited("source", "deep", f"src/deep/{it}.js", module,
                 f"import deep from '../src/via-{it}.js'",
                 **{f"src/via-{it}.js": f"export {{ default }} from './deep/{it}.js'\n"})
    yield Dependency("source", "1", {f"src/gone-{it}.js": ""}, f"import '../src/gone-{it}.js'",
                     {f"src/gone-{it}.js": None})
    yield edited("data", f"Number(fs.readFileSync('data/{it}.txt'))", f"data/{it}.txt", str)
    yield edited("data", f"Number(execFileSync('cat', ['data/{it}.cat']))", f"data/{it}.cat", str)
    yield Dependency("data", f"fs.readdirSync('data/{it}').length", {f"data/{it}/one": ""},
                     fault={f"data/{it}/BAD": ""})
    yield Dependency("data", f"Number(!fs.existsSync('data/{it}.off'))",
                     fault={f"data/{it}.off": "BAD"})
    yield edited("package", "esm", f"node_modules/esm-{it}/index.js", module,
                 f"import esm from 'esm-{it}'", **package)
    yield edited("package", f"{require}('cjs-{it}')", f"node_modules/cjs-{it}/index.js",
                 lambda value: f"module.exports = {value}\n")
    yield Dependency("variable", f"Number(process.env.SETTING_{it.upper()} ?? 1)",
                     variable=f"SETTING_{it.upper()}")
    ambient = {"a": "EDITOR", "b": "PAGER", "c": "BROWSER"}[it]
    yield Dependency("variable", "ambient", head=f"import ambient from '../src/env-{it}.js'",
                     files={f"src/env-{it}.js": module(f"Number(process.env.{ambient} ?? 1)")},
                     variable=ambient)
    yield edited("dynamic import",
                 f"(await import(/* @vite-ignore */ '../lazy/' + '{it}.js')).default",
                 f"lazy/{it}.js", module)
    yield Dependency("dynamic import", f"await import(/* @vite-ignore */ '../lazy/no-' + '{it}.js')"
                     ".then(() => 0, () => 1)", fault={f"lazy/no-{it}.js": module("BAD")})
    nearer = f"test/node_modules/far-{it}"
    yield Dependency("shadow", f"{require}('far-{it}')",
                     {f"node_modules/far-{it}/index.js": "module.exports = 1\n"},
                     fault={f"{nearer}/index.js": "module.exports = BAD\n"})
    yield edited("set-up", f"globalThis.setUp.{it}", f"setup/{it}.js", module)


def of_node(it):
    yield Dependency("shadow", f"createRequire(import.meta.url)('../common/{it}')",
                     {f"common/{it}.json": "1", "common/package.json": "{}"},
                     fault={f"common/{it}.js": "module.exports = BAD\n"})
    yield edited("configuration", "mapped", f"map-{it}/package.json",
                 lambda value: json.dumps({"type": "module", "imports": {
                     "#it": "./one.js" if value == "1" else "./two.js"}, "version": value}),
                 f"import mapped from '../map-{it}/index.js'",
                 **{f"map-{it}/index.js": "export { default } from '#it'\n",
                    f"map-{it}/one.js": module(1), f"map-{it}/two.js": module(2)})
    yield edited("configuration", f"Number(process.env.FILE_{it.upper()})", f"{it}.env",
                 lambda value: f"FILE_{it.upper()}={value}\n")
    yield edited("snapshot", f"JSON.parse(fs.readFileSync('test/{it}.snapshot'))",
                 f"test/{it}.snapshot", str)


def of_vitest(it):
    yield Dependency("shadow", "shadowed", {f"src/old-{it}.ts": module(1)},
                     f"import shadowed from '../src/old-{it}'", {f"src/old-{it}.js": module("BAD")})
    yield Dependency("shadow", "mocked", {f"src/mock-{it}.js": module(1)},
                     f"import mocked from '../src/mock-{it}.js'\nvi.mock('../src/mock-{it}.js')",
                     {f"src/__mocks__/mock-{it}.js": module("BAD")})
    yield Dependency("dynamic import", f"Object.keys(import.meta.glob('../all/{it}/*.js')).length",
                     {f"all/{it}/one.js": ""}, fault={f"all/{it}/BAD.js": ""})
    yield edited("data", "Number(raw)", f"data/{it}.raw", str,
                 f"import raw from '../data/{it}.raw?raw'")
    yield edited("snapshot", "(expect(1).toMatchSnapshot(), 1)",
                 f"test/__snapshots__/{it}.test.js.snap",
                 lambda value: f"// Vitest Snapshot v1\n\nexports[`{it} 1`] = `{value}`;\n")
    yield edited("configuration", f"DEFINED_{it.upper()}", f"config/define-{it}", str)
    yield edited("configuration", "virtual", f"config/virtual-{it}", str,
                 f"import virtual from 'virtual:{it}'")
    yield Dependency("configuration", "aliased", head=f"import aliased from '@alias-{it}'",
                     files={f"config/alias-{it}": "one", "src/one.js": module(1),
                            "src/two.js": module(2)},
                     fault={f"config/alias-{it}": "two"})
    yield edited("configuration", "typed", f"typed-{it}/tsconfig.json",
                 lambda value: json.dumps({"compilerOptions": {
                     "target": "ES2022", "useDefineForClassFields": value == "1"}}),
                 f"import typed from '../typed-{it}/index.ts'",
                 **{f"typed-{it}/index.ts": "class It { field?: number }\n"
                    + module("Object.keys(new It()).length")})
    yield Dependency("configuration", f"Number(import.meta.env.VITE_{it.upper()} ?? 1)",
                     fault={".env": f"VITE_{it.upper()}=BAD\n"})
    yield edited("set-up", f"inject('{it}')", f"setup/global-{it}", str)


SET_UP = "".join(f"import {it} from './{it}.js'\n" for it in FILES) \
    + f"globalThis.setUp = {{ {', '.join(FILES)} }}\n"
OF_VITEST = {
    "setup/global.js": f"""import fs from 'node:fs'
export default (project) => {FILES}.forEach(
  (it) => project.provide(it, Number(fs.readFileSync(`setup/global-${{it}}`))))
""",
    "vitest.config.js": f"""import fs from 'node:fs'
import path from 'node:path'
const read = (name) => fs.readFileSync(`config/${{name}}`, 'utf8')
const each = (entry) => Object.fromEntries({FILES}.map(entry))
export default {{
  define: each((it) => [`DEFINED_${{it.toUpperCase()}}`, read(`define-${{it}}`)]),
  resolve: {{
    alias: each((it) => [`@alias-${{it}}`, path.resolve(`src/${{read(`alias-${{it}}`)}}.js`)]),
  }},
  plugins: [{{
    name: 'virtual',
    resolveId: (id) => id.startsWith('virtual:') ? `\\0${{id}}` : null,
    load: (id) => id.startsWith('\\0virtual:')
      ? `export default ${{read(`virtual-${{id.at(-1)}}`)}}` : null,
  }}],
  test: {{ setupFiles: 'setup/index.js', globalSetup: 'setup/global.js', fsModuleCache: false }},
}}
""",
}


class Trials(Project):
    def start(self, runner):
        self.runner = runner
        self.setUp()
        own = of_vitest if runner is Vitest else of_node
        self.dependencies = {it: [*of_any_runner(it), *own(it)] for it in FILES}
        self.good = {"setup/index.js": SET_UP} | (OF_VITEST if runner is Vitest else {})
        for it, dependencies in self.dependencies.items():
            heads = ["import { execFileSync } from 'node:child_process'",
                     "import { createRequire } from 'node:module'"]
            heads += [dependency.head for dependency in dependencies]
            body = "\n".join(f"assert.equal({each.value}, 1);" for each in dependencies)
            self.good |= self.source(it, body, "\n".join(heads))
            for dependency in dependencies:
                self.good |= dependency.files
        self.project({name: it for name, it in self.good.items() if "node_modules" not in name})
        self.write(self.good)
        self.prepare("git -c user.name=x -c user.email=x@example.invalid commit --quiet -m good")
        self.command = f"{runner.command} {runner.junit}"
        if runner is Node:
            self.command += " --import ./setup/index.js"
            self.command += "".join(f" --env-file={it}.env" for it in FILES)
            self.command += "".join(f" test/{it}.test.js" for it in FILES)

    def change(self, files):
        for name, text in files.items():
            if text is None:
                (self.here / name).unlink(missing_ok=True)
            else:
                self.write({name: text})

    def compare(self, variables):
        """Runs both. Returns our outcome and report, and what differs from the bare run."""
        ours = self.observed(self.command, **variables)
        report = self.report()
        bare = self.bare(self.command, **variables)
        expected = self.report()
        is_same = (ours.status, report) == (bare.status, expected)
        return ours, report, None if is_same else f"{report} for {expected}\n{ours.stderr}"

    def run_all(self, faults, seed, with_changed):
        """Returns the number of differences."""
        draw = random.Random(seed)
        ours, report, difference = self.compare({})
        if ours.status != 0 or difference:
            sys.exit(f"the project is not green: {ours}")
        planted, missed = collections.Counter(), collections.Counter()
        differences = cached = 0
        # Each dependency has its turn before any comes again.
        order = []
        for number in range(faults):
            if not order:
                order = draw.sample(range(len(self.dependencies["a"])), len(self.dependencies["a"]))
            it = draw.choice([it for it in FILES if report.get(it)])
            dependency, bad = self.dependencies[it][order.pop()], str(number + 2)
            fault = {name.replace("BAD", bad): text and text.replace("BAD", bad)
                     for name, text in dependency.fault.items()}
            variables = {dependency.variable: bad} if dependency.variable else {}
            self.change(fault)
            ours, report, difference = self.compare(variables)
            if difference or ours.status == 0:
                differences += 1
                print(f"fault {number}, {it}: {dependency.value}: {difference or 'not red'}")
            planted[dependency.kind] += 1
            cached += (counts(ours) or (0, 0))[1]
            if with_changed:
                changed = self.bare(f"{self.runner.command} --changed", **variables)
                missed[dependency.kind] += changed.status == 0
            self.change({name: self.good.get(name) for name in fault})
        for kind, number in sorted(planted.items()):
            print(f"{kind}: {number} faults" + with_changed * f", --changed missed {missed[kind]}")
        print(f"{faults} faults, {differences} differences, {cached} files replayed beside them")
        if cached == 0:
            sys.exit("nothing was cached, so nothing is shown")
        return differences


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runner", choices=["node", "vitest"])
    parser.add_argument("--faults", type=int, default=300)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--changed", action="store_true")
    options = parser.parse_args()
    trials = Trials("start")
    try:
        trials.start(Vitest if options.runner == "vitest" else Node)
        return 1 if trials.run_all(options.faults, options.seed, options.changed) else 0
    finally:
        trials.doCleanups()


if __name__ == "__main__":
    sys.exit(main())
