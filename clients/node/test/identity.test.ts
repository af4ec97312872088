import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import { cpSync, mkdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { dirname, resolve } from "node:path";
import { test } from "node:test";
import { fileURLToPath, pathToFileURL } from "node:url";

import { type Tool, tool } from "evalmesh";

import { ran, warnings } from "./support.js";

const IMPORT = `import { tool } from "${import.meta.resolve("evalmesh")}";`;
const PACKAGE = fileURLToPath(import.meta.resolve("evalmesh"));
let loads = 0;

function write(file: string, text: string): void {
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(file, text);
}

/** Loads a module anew, and returns its `f` as a tool. `LIB` is the module with the second text. */
async function load(main: string, { lib = "", options = "", file = "app.mjs" } = {}) {
  const query = `?${++loads}`;
  write(resolve(dirname(file), "lib.mjs"), lib);
  const defined = `export default tool("f", f, { pure: true, ${options} });`;
  write(file, `${IMPORT}\n${main.replace("LIB", `"./lib.mjs${query}"`)}\n${defined}`);
  const module = (await import(pathToFileURL(file).href + query)) as { default: Tool<[], unknown> };
  return module.default;
}

async function isHit(made: Tool<[], unknown> | Promise<Tool<[], unknown>>): Promise<boolean> {
  return (await (await made).answer()).origin !== "computed";
}

// `USED` and `UNUSED` are the places of edits. `f` returns `USED`.
const PROGRAMS = [
  `globalThis.F1 = globalThis.F2 = undefined; globalThis.FUSED = true;
   const f = () => (globalThis.F1 && 1) || (globalThis.F2 && 2);`,
  `const g = 0, n = USED; const f = () => (/a/g.test("?n=") ? g : n);`,
  `process.env.TZ = "Etc/GMT-USED"; const f = () => new Date(0).getHours();`,
  `class A { m() {} } A.prototype.m.n = USED; const f = () => new A().m.n;`,
  `Math.N = USED; const f = () => Math.N;`,
  `const model = "hf_Mistral-7B-Instruct-vUSED"; const f = () => Number(model.at(-1));`,
  `const n = USED; const f = () => { for (let n = 0; n < 1; n++); ((n) => (n = 3))(); return n; };`,
  `String.prototype.added = () => USED; const f = () => "".added();`,
  `Iterator.prototype.added = () => USED; const f = () => [].values().added();`,
  `Int32Array.prototype.added = () => USED; const f = () => new Int32Array().added();`,
  `Temporal.Duration.prototype.added = () => USED;
   const f = () => new Temporal.Duration().added();`,
  `Temporal.Now.instant = () => USED; const f = () => Temporal.Now.instant();`,
  `process.env.TZ = "Etc/GMT-USED"; const f = () => Number(Temporal.Now.timeZoneId().at(-1));`,
  `process.env.TZ = "Etc/GMT-USED"; const f = () => Number(Date()[30]);`,
  `const g = [Temporal.PlainDate.from, Temporal.PlainDateTime.from][USED - 1];
   const f = () => (String(g("2020-01-01")).includes("T") ? 2 : 1);`,
  `Math.added = () => USED; const f = () => Math.added();`,
  `import { wrap } from "library"; const f = wrap(wrap(wrap(wrap(wrap(() => USED)))));`,
  `import { promisify } from "node:util"; const o = { n: USED, a(done) { done(null, this.n); } };
   o.b = promisify(o.a); const f = () => o.b();`,
  `Object.defineProperty(globalThis, "GOT", { get: () => USED, configurable: true });
   const f = () => GOT;`,
  `const R = Object.assign(/a/, { n: USED }); const f = () => R.n;`,
  `const BASE = "http://127.0.0.1:UNUSED/proxy/a." + btoa("http://aUSED") + "/openai/v1";
   const f = () => Number(atob(BASE.split(/[./]/)[8]).at(-1));`,
  `class A { n1() { return 1; } n2() { return 2; } } A.prototype.n = A.prototype.nUSED;
   const f = () => new A().n();`,
  `const N = USED; class A { get n() { return this.m; } }
   Object.defineProperty(A.prototype, "n", { set(m) { this.m = m * N; } });
   const f = () => Object.assign(new A(), { n: 1 }).n;`,
  `const N = USED, other = UNUSED; const f = () => N, g = () => other;`,
  `function a() { return b(); } function b() { return USED; } const f = () => a();`,
  `const retry = (g) => (...all) => g(...all); const f = retry(() => USED);`,
  `const make = (n, m) => [() => n, () => m]; const [f] = make(USED, UNUSED);`,
  `const config = { a: { n: USED, m: UNUSED } }; const f = () => config?.a.n;`,
  `const LIST = Object.freeze([Object.freeze({ n: USED })]); const f = () => LIST[0].n;`,
  `const N = USED; class A { #n = N; get n() { return this.#n; } } class B extends A {}
   const f = () => new B().n;`,
  `const N = USED; class A { static #n = N; static n() { return A.#n; } } const f = () => A.n();`,
  `function A() {} A.prototype.n = () => USED; const f = () => new A().n();`,
  `const g = ((n) => n).bind(null, USED); const f = () => g();`,
  `const s1 = Symbol(), s2 = Symbol(), mode = sUSED; const f = () => (mode === s1 ? 1 : 2);`,
  `class A {} Object.setPrototypeOf(A.prototype, { n: () => USED }); const f = () => new A().n();`,
  `class R extends RegExp { n() { return USED; } } const r = new R("a"); const f = () => r.n();`,
  `import path from "node:path"; import url from "node:url";
   const g = [path.format, url.format][USED - 1]; const f = () => g({ base: "b" }) ? 1 : 2;`,
  `const R = /USED/; const f = () => Number(R.source);`,
  `const n = USED; const f = () => Number(BigInt(n) * 1n) || "n=";`,
  `const n = UNUSED, g = () => n; const f = () => { const n = USED; return n; };`,
  "const m = UNUSED, n = USED, g = () => m; const f = () => /* m */ Number(`${n}` || 'n=m');",
  `const o = { n() { return USED; }, m: UNUSED }; const f = () => o.n();`,
  `import { promisify } from "node:util"; const g = promisify((done) => done(null, USED));
   const f = () => g();`,
  `import path from "node:path"; const f = () => Number(path.basename("/USED"));`,
  `import { wrap } from "library"; const f = wrap(() => USED);`,
  `import { used } from LIB; const f = () => used();`,
  `import * as lib from LIB; const f = () => lib.used();`,
  `import * as lib from "./USED.cjs"; const f = () => lib.n();`,
  `import { pick } from "library/USED.js"; const f = () => pick();`,
  `import library from "library"; const g = library.nUSED; const f = () => g();`,
  `import library from "library"; const g = library.wrap(library.nUSED); const f = () => g();`,
  `import { holding } from "library"; const g = holding(USED); const f = () => g.n;`,
  `import { promisify } from "node:util"; import z from "node:zlib";
   const g = promisify([z.deflate, z.gzip][USED - 1]); const f = async () => (await g("")).length
   > 10 ? 2 : 1;`,
  `import { types } from "node:util"; const g = [types.isMap, types.isSet][USED - 1];
   const f = () => (g(new Map()) ? 1 : 2);`,
  `const f = async () => (await import("library")).default.n1() * USED + (await import("os")).EOL
   .length - 1 || "require('missing')";`,
  "const $ = (_, n) => n, N = USED; const f = () => $`${N}`;",
  `class A { n() { return USED; } } const mix = (B) => class extends B {};
   class C extends mix(A) {} const f = () => new C().n();`,
  `function A() {} A.prototype.n = () => USED; function B() {}
   B.prototype = Object.create(A.prototype); const f = () => new B().n();`,
  `class A { static n() {} } A.n = () => USED; const f = () => A.n();`,
  `class A { static #g; static set(g) { A.#g = g; } static n() { return A.#g(); } }
   A.set(() => USED); const f = () => A.n();`,
  `const o = { k: USED, m: UNUSED, a() { return this.k ?? this.b(); }, b() { return this.a(); } };
   const f = () => o.b();`,
  `const aUSED = () => {}, g = aUSED; const f = () => Number(g.name[1]);`,
  `const g = [Number.isNaN, isNaN][USED - 1]; const f = () => (g("a") ? 2 : 1);`,
  `import fs from "node:fs"; const f = () => fs.promises.stat && USED;`,
  `import path from "node:path"; const p = [path.posix, path.win32][USED - 1];
   const f = () => (p.join("a", "b") === "a/b" ? 1 : 2);`,
  `const o = Object.freeze(Object.create(Object.freeze({ __proto__: null, n: USED })));
   const f = () => o.n;`,
  `const SET = "hf_wikitext_USED_train_split"; const f = () => Number(SET[12]);`,
  `const g = tool("g", () => 0, { pure: true }); g.n = USED; g.self = g; const f = () => g.n;`,
  `const aUSED = () => {}, ALL = Object.freeze([aUSED]);
   const f = () => Number(ALL.map((it) => it.name)[0][1]);`,
  `const g = function () {}.bind(null); g.n = USED; const f = () => g.n;`,
  `const N = Symbol("n"); function g() {} g[N] = USED; const f = () => g[N];`,
  `import { wrap } from "library"; const ALL = Object.freeze([wrap(() => 0)]); ALL[0].n = "USED";
   const f = () => Number(ALL.map((it) => it.n));`,
  `const padToken = [null, ""][USED - 1]; const f = () => (padToken === null ? 1 : 2);`,
  `class A { static #g; static set(n) { A.#g = () => n; } static n() { return A.#g(); } }
   A.set(USED); const f = () => A.n();`,
  `import path from "node:path"; globalThis.part = [path.basename, path.dirname][USED - 1];
   const f = () => part("/a/b").length;`,
  `process.settings = { n: USED, m: UNUSED }; const f = () => process.pid && process.settings.n;`,
  // Later programs would be warned of this set-up.
  `import { Base } from "library"; Base.defaults.n = USED; class A extends Base {}
   const f = () => A.defaults.n;`,
];

/** Code behind a mutable object, which counts although the tool has `key: null`. */
const HELD = [
  `class A1 { n = 1 } class A2 { n = 2 } const all = [new A1(), new A2(), new AUSED()];
   const f = () => all[2].n;`,
  `const a = { n: 0 }, b = a, add = () => b.n++; const f = () => (add(), a.n && USED);`,
  `class A { all = []; add(g) { this.all.push(() => g()); } remove() { this.all.splice(0); } }
   const a = new A(); a.add(() => USED); const f = () => a.all[0]();`,
  `import { last } from "library"; const all = [last(() => USED)]; const f = () => all[0]();`,
  `const rules = new Map([[() => USED, 0]]); const f = () => [...rules][0][0]();`,
  `class M extends Map {} const m = new M(); m.g = () => USED; const f = () => m.g();`,
  `class A { static one = new A(); } A.one.g = () => USED; const f = () => A.one.g();`,
  `class A { #g; constructor(g) { this.#g = g; } n() { return this.#g(); } }
   const a = new A(() => USED); const f = () => a.n();`,
  `class A { all = new Map(); add(g) { this.all.set(0, g); } n() { return this.all.get(0)(); } }
   const a = new A(); a.add(() => USED); const f = () => a.n();`,
  `class A { constructor(g) { this.n = () => g(); } } const a = new A(() => USED);
   const f = () => a.n();`,
  `const all = {}; class A { static add(g) { all[0] = g; } static n() { return all[0](); } }
   A.add(() => USED); const f = () => A.n();`,
  `const n = USED, tick = ((n) => () => n++)(0); const f = () => (tick(), n);`,
  `const table = { a: () => USED, n: UNUSED }; const f = (_, name = "a") => table[name]();`,
  `const all = [{ run: () => USED }]; const f = () => all.map((it) => it.run())[0];`,
  `const table = new Map([["a", () => USED]]); const f = () => table.get("a")();`,
  `const make = (all) => () => all[0](); const f = make([() => USED]);`,
  `import { wrap } from "library"; const all = [wrap(() => USED)]; const f = () => all[0]();`,
  `import { last } from "library"; const g = last(() => USED); const f = () => g();`,
  `class A { n() { return USED; } } class B { constructor(a) { this.a = a; } }
   const b = new B(new A()); const f = () => b.a.n();`,
  `class A { constructor(g) { this.g = g; } } const a = new A(() => USED); const f = () => a.g();`,
  `const o = new Proxy(Object.create({ n: () => USED }), {}); const f = () => o.n();`,
  `const o = { n: USED }; const f = (_, name = "m") => (o[name] = o.n);`,
  // A key does not stand for what wrappers and helpers have captured.
  `const adding = (n, g) => () => n + g(); const f = adding(USED, () => 0);`,
  `const give = (n) => () => n, make = (g) => () => g(); const f = make(give(USED));`,
  // The call of the other tool is not nested.
  `const g = tool("g", () => USED, { pure: true }), once = (h, it = h()) => () => h && it;
   const shared = once(() => g()); await shared(); const f = () => shared();`,
  // What the code itself puts there does not count.
  `const queue = [], last = {}; const f = () => (queue.push((last[0] = () => 0)), USED);`,
  `class A {} class B { all = []; n() { this.a ??= new A(); this.all.push(f); return USED; } }
   const b = new B(); const f = () => b.n();`,
  `class A { static #one; static one() { return (A.#one ??= new A()); } n() { return USED; } }
   const f = () => A.one().n();`,
  `import { queueing } from "library"; const g = queueing(); const f = () => g(() => USED);`,
];

const LIBRARY = `exports.wrap = (g) => () => g();
  exports.Base = class { static defaults = {}; };
  exports.n1 = () => 1;
  exports.n2 = () => 2;
  exports.holding = (n) => Object.assign(() => {}, { n });
  exports.last = (...all) => () => all.at(-1)();
  exports.queueing = (queue = []) => (g) => (queue.push(g), g());`;

test("an edit of what a tool uses gives a new answer, and another keeps the old one", async () => {
  write("node_modules/library/index.js", LIBRARY);
  for (const n of [1, 2]) {
    write(`node_modules/library/${n}.js`, `const pick = () => ${n}; exports.pick = pick;`);
    write(`${n}.cjs`, `exports.K = ${n}; exports.n = function () { return this.K; };`);
  }
  const lib = "const N = USED; export const used = () => N, unused = () => UNUSED;";
  for (const [index, program] of [...PROGRAMS, ...HELD].entries()) {
    const options = HELD.includes(program) ? "key: null" : "";
    const edited = (used: number, unused: number) => {
      const edit = (it: string) => it.replace(/(UN)?USED/g, (_, un) => `${un ? unused : used}`);
      return load(edit(program), { lib: edit(lib), options, file: `${index}.mjs` });
    };
    const first = await edited(1, 1);
    deepEqual([await first(), await (await edited(2, 1))()], [1, 2], program);
    ok(await isHit(/UNUSED|LIB/.test(program) ? edited(1, 2) : first), program);
    deepEqual(await warnings(), [], program);
  }
});

test("CommonJS is followed", () => {
  write("lib.cjs", "exports.N = Number(process.argv[2]); exports.used = () => module.exports.N;");
  const main = `const lib = require("./lib.cjs");
    import("${import.meta.resolve("evalmesh")}").then(async ({ tool }) =>
      console.log(await tool("f", () => (0, lib.used)(), { pure: true })()));`;
  write("app.cjs", main);
  for (const n of ["1", "2"]) {
    const { stdout, stderr } = spawnSync(process.execPath, ["app.cjs", n], { encoding: "utf8" });
    deepEqual([stdout.trim(), stderr], [n, ""]);
  }
});

test("what cannot be followed gets one warning, which a key silences", async () => {
  write("packages/prompts/index.js", "exports.n = 1;");
  mkdirSync("node_modules");
  symlinkSync("../packages/prompts", "node_modules/prompts");
  write("node_modules/days/index.js", "exports.extend = exports.now = () => 1;");
  for (const [name, program] of [
    ["the effect of d.extend", "import d from 'days'; d.extend(1); const f = () => d.now();"],
    ["super", "const { f } = { __proto__: { n: 1 }, f() { return super.n; } };"],
    ["list", "const list = []; const f = () => list.push(1);"],
    ["count", "let count = 0; const f = () => ++count;"],
    ["stats.runs", "const stats = { runs: 0 }; const f = () => (stats.runs += 1);"],
    ["one", "class A { n = 1 } const one = new A(); const f = () => one.n;"],
    ["o.n", "const o = { n: 1, m() { return this.n++; } }; const f = () => o.m();"],
    ["format", "const { format } = new Intl.NumberFormat(); const f = () => format(1);"],
    ["arguments", "function make() { return () => arguments[0]; } const f = make(1);"],
    ["process.cwd", "import { cwd } from 'node:process'; const f = () => cwd().length;"],
    ['import("prompts")', "const f = async () => (await import('prompts')).n;"],
    ["this.n", "const { f } = new (class { n = 1; f = () => this.n })();"],
    ["KEY", "const KEY = 'n'; class A { [KEY] = 1 } const f = () => new A().n;"],
    ["process.env.N", "const f = () => process.env.N;"],
    ["import()", "const f = async () => (await import(LIB)).n;"],
    ['import("prompts/a")', "const f = async (_, it) => it && import.source('prompts/a');"],
    ["sessionStorage", "const f = () => sessionStorage.length;"],
    ["process.getBuiltinModule()", "const f = () => process.getBuiltinModule('os').EOL;"],
    ["process.argv", "import { parseArgs } from 'node:util'; const f = () => !parseArgs;"],
    ["password", "const password = 'made-up'; const f = () => password.length;"],
  ] as const) {
    const made = await load(program);
    deepEqual([await isHit(made), await isHit(made)], [false, true], program);
    const named = (await warnings()).map((it) => / uses (.*?), which/.exec(it)?.[1]);
    deepEqual(named, [name]);
    await isHit(load(program, { options: "key: null" }));
    deepEqual(await warnings(), []);
  }
});

test("a variable counts with its value at the call", async () => {
  let model = "small";
  const named = tool("named", () => model, { pure: true });
  equal(await named(), "small");
  model = "medium";
  const overtaken = named();
  model = "large";
  deepEqual([await overtaken, await named()], ["large", "large"]);
  match(String(await warnings()), /was changed during the call/);
  model = "medium";
  equal(await named(), "medium");
});

test("a key counts with its content at the call", async () => {
  const prices = { a: 0 };
  const options = { pure: true, version: 1, key: prices };
  const price = tool("price", () => prices.a, options);
  const outer = tool("around price", () => price(), { pure: true });
  for (prices.a of [1, 2]) deepEqual([await price(), await outer()], [prices.a, prices.a]);

  prices.a = 3;
  const overtaken = price();
  prices.a = 4;
  await overtaken;
  match(String(await warnings()), /its key was changed during the call/);

  const shared = tool("shared price", () => prices.a, { ...options, identity: "prices" });
  await shared();
  prices.a = 3;
  deepEqual([await price(), await shared()], [3, 4]);
  match(String(await warnings()), /was changed after its definition/);
});

test("a key stands for captured values, and has its order unless the tool is shared", async () => {
  const captures = (n: number) => `const f = ((n) => () => n)(${n});`;
  equal(await isHit(load(captures(1), { options: "key: null" })), false);
  ok(await isHit(load(captures(2), { options: "key: null" })));

  for (const fixed of [{}, { version: 1 }, { version: 1, identity: "rules" }]) {
    const withRules = (key: object) => tool("rules", () => 0, { pure: true, key, ...fixed });
    await withRules([{ a: 1, b: 2 }])();
    ok(await isHit(withRules([{ a: 1, b: 2 }])));
    equal(await isHit(withRules([{ b: 2, a: 1 }])), "identity" in fixed);
  }
});

test("the answer of a replaced fetch is kept apart, except on a tape", async () => {
  const get = await load(`const f = async () => (await fetch("data:,real")).text();`);
  const taped = get.options({ tape: "fetch.jsonl" });
  const real = globalThis.fetch;
  equal(await taped(), "real");
  globalThis.fetch = () => Promise.resolve(new Response("fake"));
  try {
    deepEqual([await get(), await taped()], ["fake", "real"]);
  } finally {
    globalThis.fetch = real;
  }
  equal(await get(), "real");
});

test("clones share answers, and other projects and files do not", async () => {
  for (const name of ["one", "other"]) {
    execFileSync("git", ["init", "--quiet", name]);
    const author = ["-c", "user.name=a", "-c", "user.email=a@example.com"];
    execFileSync("git", ["-C", name, ...author, "commit", "--allow-empty", "-qm", name]);
  }
  cpSync("one", "clone", { recursive: true });
  const files = ["one/app.mjs", "clone/app.mjs", "other/app.mjs", "one/sub/app.mjs"];
  for (const [options, hits] of [
    ["", [false, true, false, false]],
    ["version: 1, key: null", [false, true, false, false]],
    ["version: 1, key: null, identity: 'shared'", [false, true, true, true]],
  ] as const) {
    for (const [index, file] of files.entries()) {
      equal(await isHit(load("const f = () => 1;", { options, file })), hits[index], file);
    }
  }
  for (const file of files.slice(0, 2)) {
    const here = await load("const HERE = import.meta.url; const f = () => HERE;", { file });
    ok(String(await here()).includes(file));
    const options = "version: 2, key: null";
    const versioned = await load("const f = () => import.meta.url;", { options, file });
    ok(String(await versioned()).includes(file));
  }
  match(String(await warnings()), /the path of this checkout/);
});

test("a tape replays in another place, and without the secrets", async () => {
  const program = `const apiKey = process.env.MADE_UP_API_KEY, [HERE] = import.meta.url.split("?");
    const f = () => [apiKey, HERE].length;`;
  Object.assign(process.env, { EVALMESH_TAPE: "tape.jsonl", MADE_UP_API_KEY: "made-up-0123456" });
  equal(await isHit(load(program, { file: "here/app.mjs" })), false);
  delete process.env.MADE_UP_API_KEY;
  process.env.EVALMESH_TAPE_POLICY = "replay";
  ok(await isHit(load(program, { file: "there/app.mjs" })));
});

test("answers of version 0.1 are used from tapes, and from the node on request", async () => {
  const paid = () => ran.push(0);
  const hash = createHash("sha256").update(String(paid)).digest("hex").slice(0, 32);
  const identity = `node:identity.test ${hash}`;
  const former = tool("paid", paid, { observed: true, version: 0, identity, key: null });
  const present = tool("paid", paid, { observed: true });

  equal(await former.options({ tape: "old.jsonl" })(), 1);
  const old = readFileSync("old.jsonl", "utf8").replace(/,"former":"[^"]+"/, "");
  writeFileSync("old.jsonl", old);
  for (const policy of ["replay", "once", "normal"] as const) {
    equal(await present.options({ tape: "old.jsonl", policy })(), 1);
  }

  equal(await former(), 2);
  await rejects(present.options({ policy: "replay" })(), { kind: "missing" });
  process.env.EVALMESH_OLD_ANSWERS = "1";
  deepEqual([await present(), await present.forget()], [2, true]);
  deepEqual([await present(), await present()], [3, 3]);

  equal(await present.options({ tape: "old.jsonl", policy: "write-only" })(), 4);
  await rejects(former.options({ tape: "old.jsonl", policy: "replay" })(), { kind: "missing" });
  equal(await present.options({ tape: "old.jsonl", policy: "replay" })(), 4);

  // With both entries, as after a merge, a nested call gets what a direct one does.
  writeFileSync("old.jsonl", old + readFileSync("old.jsonl", "utf8"));
  equal(await tool("around paid", () => present(), { version: 1, tape: "old.jsonl" })(), 4);
  await warnings();
});

test("a renewed answer of version 0.1 does not come back", async () => {
  const paid = () => ran.push(0);
  const hash = createHash("sha256").update(String(paid)).digest("hex").slice(0, 32);
  const identity = `node:identity.test ${hash}`;
  const former = tool("aged", paid, { observed: true, version: 0, identity, key: null });
  const present = tool("aged", paid, { observed: true });
  process.env.EVALMESH_OLD_ANSWERS = "1";

  const first = await former();
  equal(await present.options({ maxAge: 3600 })(), first);
  equal(await present.options({ maxAge: 0 })(), first + 1);
  await rejects(former.options({ policy: "replay" })(), { kind: "missing" });
  await warnings();
});

test("a refresh that cannot be recorded leaves no answer for a replay", async () => {
  class Places extends Map<string, number> {}
  const options = { observed: true, identity: "places", version: 1 };
  const count = (_: unknown, places: Map<string, number>) => ran.push(places.size);
  const [present, places] = [tool("places", count, options), new Places([["a", 1]])];
  const first = await tool("places", count, { ...options, key: null })(new Map(places));
  equal(await present.options({ policy: "replay" })(places), first);
  const fail = (_: unknown, places: object) => Promise.reject(Error(typeof places));
  const failing = tool("places", fail, options);
  await rejects(failing.options({ policy: "write-only" })(places));
  equal(await present.options({ policy: "replay" })(places), first);
  equal(await present.options({ policy: "write-only" })(places), first + 1);
  await rejects(present.options({ policy: "replay" })(places), { kind: "missing" });
  await warnings();
});

test("the value of a parameter such as `password` is not on a tape", async () => {
  const options = { observed: true, tape: "login.jsonl" };
  await tool("login", (_, user: string, password: string) => user < password, options)("a", "pw1");
  const optional = (_: unknown, apiKey = "") => !apiKey;
  await tool("bound", optional.bind(null), { ...options, version: 1 })("Zebra01horse");
  deepEqual(readFileSync("login.jsonl", "utf8").match(/<secret>|pw1|Zebra/g)?.length, 2);
  ok(!/pw1|Zebra/.test(readFileSync("login.jsonl", "utf8")));
});

test("an identity of null keeps the tools of two files apart", async () => {
  const options = "identity: null, version: 1, key: null";
  const one = await load("const f = () => 1;", { options, file: "one.mjs" });
  const two = await load("const f = () => 2;", { options, file: "two.mjs" });
  deepEqual([await one(), await two()], [1, 2]);
});

test("a shared stream without a result ends with null on a miss and on a hit", async () => {
  function* empty(): Generator<never, void> {
    ran.push(0);
    yield* [];
  }
  const shared = tool("empty", empty, { pure: true, identity: "empty", version: 1, key: null });
  const ends = [(await shared().next()).value, (await shared().next()).value];
  deepEqual([ends, ran.length], [[null, null], 1]);
});

test("a shared tool without a result gives null on a miss and on a hit", async () => {
  const options = { pure: true, identity: "nothing", version: 1, key: null };
  const shared = tool("nothing", (): unknown => void ran.push(0), options);
  deepEqual([await shared(), await shared(), ran.length], [null, null, 1]);
});

test("an answer that version 0.1 has recorded without stack traces is found", async () => {
  const options = { observed: true, version: 1, key: null };
  const first = await tool("untraced", () => ran.push(0), { ...options, identity: "node:" })();
  const limit = Error.stackTraceLimit;
  Error.stackTraceLimit = 0;
  const present = tool("untraced", () => ran.push(0), options);
  Error.stackTraceLimit = limit;
  process.env.EVALMESH_OLD_ANSWERS = "1";
  equal(await present(), first);
});

test("a constant counts although a helper is not initialized yet", async () => {
  const program = (n: number) => `const N = ${n};
    const early = tool("early", () => (N < 0 ? later() : N), { pure: true, key: null });
    const result = await early();
    const later = () => 0, f = () => result;`;
  deepEqual([await (await load(program(1)))(), await (await load(program(2)))()], [1, 2]);
  match((await warnings()).join(), /`early` is not cached, .*later is not initialized yet/);
});

test("a constant that is initialized during a call does not stay in its answer", async () => {
  const program = (n: number) => `const early = tool("during", () => N, { pure: true, key: null });
    const pending = early();
    const N = ${n}, result = await pending, f = () => result;`;
  deepEqual([await (await load(program(1)))(), await (await load(program(2)))()], [1, 2]);
  match((await warnings()).join(), /`during` is not cached, .*N is not initialized yet/);
});

test("a tool with a spread is called beside a variable that is not initialized yet", async () => {
  const options = { pure: true, version: 1, key: null };
  const letters = tool("letters", (_, { text }: { text: string }) => [...text], options);
  const found = await letters({ text: "ab" });
  deepEqual(
    [0, 1].map((index) => found[index]),
    ["a", "b"],
  );
});

test("a tool whose code cannot be examined gets no other answer, whatever its policy", async () => {
  const program = (n: number) => `const { proxy, revoke } = Proxy.revocable({}, {}); revoke();
    const N = ${n}, options = { pure: true, policy: "once", tape: "once.jsonl" };
    const result = await tool("opaque", () => (N < 0 ? proxy.n : N), options)(), f = () => result;`;
  for (const n of [1, 2]) equal(await (await load(program(n)))(), n);
  match((await warnings()).join(), /`opaque` is not cached, because what its code uses/);
});

test("a refresh on a tape fails if an inner tool cannot be examined", () => {
  const program = `${IMPORT}
    const { proxy, revoke } = Proxy.revocable({}, {}), [policy, factor] = process.argv.slice(2);
    if (policy === "write-only") revoke();
    const inner = tool("inner", (_, n) => (n ? proxy.n : 1), { pure: true });
    const options = { observed: true, version: 1, key: null, tape: "refreshed.jsonl", policy };
    const outer = tool("outer", async () => (await inner(0)) * factor, options);
    process.stdout.write(String(await outer().catch((error) => error.message)));`;
  write("refreshed.mjs", program);
  const run = (policy: string, factor: string) =>
    execFileSync(process.execPath, ["--no-warnings", "refreshed.mjs", policy, factor]).toString();
  deepEqual([run("normal", "1"), run("normal", "2")], ["1", "1"]);
  match(run("write-only", "3"), /cannot be found, because what `inner` uses cannot be examined/);
});

test("an export that is not initialized yet does not count as undefined", () => {
  write("config.mjs", `import "./early.mjs"; export const MODEL = process.argv[2];`);
  const program = `${IMPORT} import * as config from "./config.mjs";
    const model = async () => (await 0, config.MODEL ?? "default");
    void tool("model", model, { pure: true, key: null })().then(console.log);`;
  write("early.mjs", program);
  const run = (...model: string[]) =>
    execFileSync(process.execPath, ["--no-warnings", "config.mjs", ...model]).toString();
  deepEqual([run(), run("big")], ["default\n", "big\n"]);
});

test("a key does not stand for the top level of what tsx has compiled", () => {
  const run = (model: string) => {
    const program = `(() => {
      const { tool } = require(${JSON.stringify(PACKAGE)});
      const MODEL = "${model}";
      tool("compiled", () => MODEL, { pure: true, key: null })().then(console.log);
    })();`;
    write("compiled.cjs", program);
    return execFileSync(process.execPath, ["compiled.cjs"]).toString();
  };
  deepEqual([run("small"), run("big")], ["small\n", "big\n"]);
});

test("the settings of a wrapper count in CommonJS, however deep it is", () => {
  const run = (factor: number) => {
    const program = `const { tool } = require(${JSON.stringify(PACKAGE)});
      const [scaled] = [() => 10].map((inner) => (factor) => () => inner() * factor);
      const made = tool("deep", scaled(${factor}), { pure: true, key: null });
      const show = async () => process.stdout.write(String(await made()));
      show();`;
    write("deep.cjs", program);
    return execFileSync(process.execPath, ["deep.cjs"]).toString();
  };
  deepEqual([run(1), run(2)], ["10", "20"]);
});

test("a compiled export that is not initialized yet does not count as undefined", async () => {
  const program = (n: number) => `const config = { __esModule: true, get N() { return N; } };
    const pending = tool("export", () => config.N, { pure: true, key: null })();
    const N = ${n}, result = await pending, f = () => result;`;
  deepEqual([await (await load(program(1)))(), await (await load(program(2)))()], [1, 2]);
  match((await warnings()).join(), /`export` is not cached/);
});

test("a lookup does not make the object behind a proxy, and finds the code in it", async () => {
  const program = (n: number) => `const get = (held, name) => held[name] ?? process.abort();
    const helpers = new Proxy({ price: () => ${n} }, { get }), f = () => helpers.price();`;
  const run = async (n: number) => (await load(program(n), { options: "key: null" }))();
  deepEqual([await run(1), await run(2)], [1, 2]);
});

test("a shared tool keeps a key that is no longer a value", async () => {
  const key: Record<string, unknown> = { model: "a" };
  const options = { observed: true, identity: "kept", version: 1, key };
  const draw = tool("kept", () => Math.random(), options);
  const first = await draw();
  key.onToken = () => 0;
  equal(await draw(), first);
  match((await warnings()).join(), /the key of `kept` was changed after its definition/);
});

test("a stream is not shared while a constant of it is not initialized", async () => {
  const program = `const s = tool("s", function* () { yield 1; if (!s) yield N; }, { pure: true });
    const items = await Array.fromAsync(s());
    const N = 2, f = () => 0;`;
  await load(program);
  match((await warnings()).join(), /`s` is not cached, .*N is not initialized yet/);
});

test("an answer cannot be forgotten before the constants of its tool are initialized", async () => {
  const program = `const late = tool("late", () => N, { pure: true });
    await late.forget();
    const N = 1, f = () => 0;`;
  await rejects(load(program), /cannot be found, .*N is not initialized yet/);
  match((await warnings()).join(), /`late` is not cached/);
});
