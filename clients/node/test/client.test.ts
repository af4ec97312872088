import { deepEqual, equal, match, notEqual, ok, rejects, throws } from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { IncomingMessage } from "node:http";
import { type AddressInfo, createServer } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { type Call, EvalmeshError, map, run, tool } from "evalmesh";

import { PROGRAM, ROOT, collect, mortalNode, ran, useData, warnings } from "./support.js";

const WORDFREQ = join(ROOT, "examples/guests/wordfreq.wasm");
const observed = { observed: true };

const length = tool("length", async (call, path: string) => {
  ran.push(path);
  return (await call.readText(path)).length;
});
const ask = tool("ask", (_, prompt: string) => ran.push(prompt), observed);
const letters = tool(
  "letters",
  async function* (_, text: string) {
    ran.push(text);
    for (const letter of text) {
      if (letter === "!") throw new RangeError(text);
      yield letter;
    }
    return text.length;
  },
  observed,
);

/** What a module prints. It must exit by itself. */
function script(source: string, name = "script.mjs"): string {
  writeFileSync(name, `import { tool } from "${import.meta.resolve("evalmesh")}";\n${source}`);
  const { status, stdout, stderr } = spawnSync(process.execPath, [name], { encoding: "utf8" });
  deepEqual([status, stderr], [0, ""]);
  return stdout.trim();
}

test("a file is an input", async () => {
  for (const [text, runs] of [
    ["a", 1],
    ["a", 1],
    ["ab", 2],
    ["a", 2],
  ] as const) {
    writeFileSync("file", text);
    deepEqual([await length("file"), ran.length], [text.length, runs]);
  }
  mkdirSync("copy");
  writeFileSync("copy/file", "ab");
  const { value, origin } = await length.options({ dir: "copy" }).answer("file");
  deepEqual([value satisfies number, origin], [2, "memory"]);
  await rejects(length("absent"), { code: "ENOENT" });
});

test("a variable is an input, also in a new process", () => {
  const source = `const greet = tool("greet", (call) => (console.log("ran"), call.env("GREETING")));
    console.log(await greet());`;
  deepEqual([script(source), script(source)], ["ran\nundefined", "undefined"]);
  process.env.GREETING = "hi";
  deepEqual([script(source), script(source)], ["ran\nhi", "hi"]);
  equal(script(source.replace("greet()", "greet.forget()")), "true");
});

test("a refresh that cannot be recorded retracts the old answer", async () => {
  const read = (): unknown => (ran.push(1) === 2 ? Symbol() : ran.length);
  const cached = tool("unrecorded", read, { observed: true, version: 1, key: null });
  equal(await cached(), 1);
  await cached.options({ policy: "write-only" })();
  match(String(await warnings()), /not cached: a symbol/);
  equal(await cached(), 3);
});

test("policies, samples and forget", async () => {
  await rejects(ask.options({ policy: "replay" })("a"), { kind: "missing" });
  const tools = [
    ask,
    ask,
    ask.sample(1),
    ask.sample(1),
    ask.options({ policy: "write-only" }),
    ask,
  ];
  for (const [index, each] of tools.entries()) equal(await each("a"), 1 + (index >> 1));
  deepEqual([await ask.forget("a"), await ask.forget("a"), await ask("a")], [true, false, 4]);
  equal(await ask.options({ maxAge: 0 })("a"), 5);
  const dice = tool("dice", (call) => call.random(), { pure: true });
  notEqual(await dice(), await dice());
});

test("a tape replays without the cache", async () => {
  process.env.EVALMESH_TAPE = "tape.jsonl";
  equal(await ask("taped"), 1);
  match(readFileSync("tape.jsonl", "utf8"), /"taped"/);
  useData();
  process.env.EVALMESH_TAPE_POLICY = "replay";
  equal(await ask("taped"), 1);
  await rejects(ask("other"), { kind: "missing" });
});

test("concurrent calls share a run, and a failure is left to the next one", async () => {
  const slow = tool(
    "slow",
    async () => {
      await setTimeout(50);
      if (ran.push(1) === 1) throw new RangeError("first");
      return "second";
    },
    observed,
  );
  const results = await Promise.all(Array.from({ length: 1600 }, () => slow().catch(String)));
  deepEqual(
    results.filter((it) => it !== "second"),
    ["RangeError: first"],
  );
  equal(ran.length, 2);
});

test("an outer tool depends on inner ones", async () => {
  const total = tool(
    "total",
    async () => (await Promise.all([length("x"), length("y").catch(() => 0)])).join(),
    { pure: true },
  );
  writeFileSync("x", "a");
  equal(await total(), "1,0");
  writeFileSync("y", "ab");
  deepEqual([await total(), (await total.answer()).origin], ["1,2", "memory"]);
  writeFileSync("x", "abc");
  equal(await total(), "3,2");
});

test("values come back as they were, and have keys of their own", async () => {
  const echo = tool("echo", (_, value?: unknown) => value, { pure: true });
  const values = [
    ...[null, undefined, true, 1, "1", 1n, 0, -0, 0.1 + 0.2, 2 ** 60, 2n ** 60n, 7n ** 99n, NaN],
    ...[-Infinity, "é\n\n😀".repeat(50_000), Buffer.from([0, 255]), [undefined], [], {}],
    ...[{ $bytes: "a" }, { "@js": "undefined" }, { b: { d: 1, c: 2 }, a: 3 }],
    ...[new Date(1), new Map([["a", 1]]), new Set([2, 1]), JSON.parse('{"__proto__":1}') as object],
  ];
  for (const value of values) {
    for (const origin of ["computed", "memory"]) {
      const answer = await echo.answer(value);
      deepEqual([answer.value, answer.origin], [value, origin]);
      if (typeof value === "object") equal(JSON.stringify(answer.value), JSON.stringify(value));
    }
  }
  const count = tool("count", (_, ...all: unknown[]) => all.length, { pure: true });
  deepEqual(
    [await count(), await count(null), await count(1, 2), await count([1, 2])],
    [0, 1, 2, 1],
  );
});

test("what is no value is an error as an argument, and not cached as a result", async () => {
  const parse = tool("parse", (_, url: string | URL) => new URL(url), observed);
  await rejects(parse(new URL("a:b")), /instance of URL/);
  deepEqual(await parse.answer("a:b"), { value: new URL("a:b"), origin: "computed", id: null });
  match(String(await warnings()), /not cached: an instance of URL/);
  throws(() => tool("both", () => 1, { pure: true, observed: true }), /both/);
  // @ts-expect-error The option is misspelt.
  throws(() => tool("typo", () => 1, { obsreved: true }), /obsreved/);
  // @ts-expect-error The argument has the wrong type.
  await rejects(length(Symbol()), TypeError);
});

test("the source is part of the identity, unless there is a version", () => {
  const edited = (options: string, value: number, name?: string) =>
    script(`console.log(await tool("edited", () => ${value}, { pure: true, ${options} })())`, name);
  deepEqual([edited("", 1), edited("", 2), edited("policy: 'replay'", 2)], ["1", "2", "2"]);
  deepEqual([edited("version: 1", 3), edited("version: 1", 4)], ["3", "3"]);
  equal(edited("version: 1", 5, "other.mjs"), "5");
});

test("with a version, captured values need a key", async () => {
  const make = (model: string, key?: string) =>
    tool("model", () => model, { ...observed, version: 1, key });
  deepEqual([await make("a", "a")(), await make("b", "b")(), await warnings()], ["a", "b", []]);
  ["c", "d"].forEach((model) => make(model));
  match(String(await warnings()), /has no key/);
});

test("a tool that reads nothing says that it is not cached", async () => {
  const bare = tool("bare", () => ran.push(0));
  deepEqual([await bare(), await bare()], [1, 2]);
  match(String(await warnings()), /^the tool `bare` is not cached.*`observed: true`$/);
});

test("a value that is sent to a stream reaches it, or is refused", async () => {
  function* echo(): Generator<unknown> {
    yield yield "ready";
  }
  const cached = tool("sent", echo, observed);
  const send = async () => {
    const stream = cached() as AsyncGenerator<unknown, unknown, string>;
    await stream.next();
    const { value } = await stream.next("sent");
    await stream.next();
    return value;
  };
  equal(await send(), "sent");
  match(String(await warnings()), /a value was sent/);
  deepEqual(await collect(cached()), ["ready", undefined]);
  await rejects(send(), /takes no value/);
});

test("a stream is cached only if it is complete", async () => {
  async function* withResult() {
    yield (yield* letters("ab")) satisfies number;
  }
  for (const runs of [2, 3]) {
    deepEqual(await collect(withResult()), ["a", "b", 2]);
    await rejects(collect(letters("a!")), RangeError);
    equal(ran.length, runs);
  }
  for await (const letter of letters("cd")) if (letter === "c") break;
  deepEqual([await collect(letters("cd")), ran.length], [["c", "d"], 5]);
});

test("a retry may reach the node before the end of its broken stream", async ({ mock }) => {
  const first = letters("xy");
  equal((await first.next()).value, "x");
  const destroy = mock.method(IncomingMessage.prototype, "destroy", () => undefined);
  await first.return(0);
  destroy.mock.restore();
  const retry = collect(letters("xy"));
  await setTimeout(100);
  for (const call of destroy.mock.calls) (call.this as IncomingMessage).destroy();
  deepEqual([await retry, ran], [["x", "y"], ["xy", "xy"]]);
});

test("a second consumer shares a stream, and does not wait for the first", async () => {
  const first = letters("efg");
  equal((await first.next()).value, "e");
  deepEqual(await collect(letters("efg")), ["e", "f", "g"]);
  deepEqual([await collect(first), ran], [["f", "g"], ["efg"]]);
});

test("a stream depends on the tools that it calls between its items", async () => {
  const lengths = tool("lengths", async function* () {
    yield 0;
    yield await length("z");
  });
  for (const text of ["a", "a", "ab"]) {
    writeFileSync("z", text);
    deepEqual(await collect(lengths()), [0, text.length]);
  }
  equal(await lengths.forget(), true);
});

test("programs and map", async () => {
  let live = "";
  const onOutput = (_: string, data: Uint8Array) => (live += String(data));
  const first = await run(WORDFREQ, { args: ["1"], stdin: "b a b", onOutput });
  deepEqual([first.status, String(first.stdout), live], [0, "2 b\n", "2 b\n"]);
  const second = await run(readFileSync(WORDFREQ), { args: ["1"], stdin: Buffer.from("b a b") });
  deepEqual(second, { ...first, origin: "memory" });
  const outputs = await collect(map(WORDFREQ, [{ stdin: "a" }, { stdin: "c c" }], { args: ["1"] }));
  const texts = outputs.map((it) => String(it instanceof Error ? it : it.stdout));
  deepEqual(texts, ["1 a\n", "2 c\n"]);
  ok((await collect(map(Buffer.from("not wasm"), [{}])))[0] instanceof EvalmeshError);
});

test("the node is started, and started again", async () => {
  useData();
  equal((await ask.answer("restart")).origin, "computed");
  spawnSync(PROGRAM, ["stop"]);
  equal((await ask.answer("restart")).origin, "disk");
});

test("without a node, calls are plain and read the same", async () => {
  const read = tool("read", (call, how: "glob" | "list" | "exists" | "readText", path: string) =>
    call[how](path).catch((error: NodeJS.ErrnoException) => error.code ?? "failed"),
  );
  mkdirSync("d/f", { recursive: true });
  for (const path of ["a.ts", ".b.ts", "c.txt", "d/e.ts", "d/f/g.ts"]) writeFileSync(path, "1");
  const patterns = ["*", "*.ts", "**/*.ts", "d/**", "d/*/?.ts", "*.{ts,txt}", "[!a].*", "x/*"];
  const paths = [".", "d", "a.ts", "absent", "../outside"];
  const readAll = () =>
    Promise.all([
      ...patterns.map((it) => read("glob", it)),
      ...paths.flatMap((it) => [read("list", it), read("exists", it), read("readText", it)]),
    ]);
  const expected = await readAll();
  Object.assign(process.env, { EVALMESH_API_URL: "", EVALMESH: join(process.cwd(), "absent") });
  deepEqual(await readAll(), expected);
  deepEqual([await ask("a"), await ask("a"), await collect(letters("ab"))], [1, 2, ["a", "b"]]);
  await rejects(ask.options({ policy: "replay" })("a"), { kind: "unavailable" });
  deepEqual(
    (await warnings()).map((it) => /no node.*install it/.test(it)),
    [true],
  );
});

test("a node that does not respond does not block a call", async (context) => {
  const silent = createServer((socket) => socket.resume().unref()).listen(0, "127.0.0.1");
  await once(silent.unref(), "listening");
  process.env.EVALMESH_API_URL = `http://127.0.0.1:${(silent.address() as AddressInfo).port}`;
  const real = globalThis.setTimeout;
  context.mock.method(globalThis, "setTimeout", (work: () => void, millis = 0, ...rest: []) =>
    real(work, millis / 200, ...rest),
  );
  deepEqual([await ask("silent"), await ask("silent")], [1, 2]);
  match(String(await warnings()), /is it suspended/);
  await rejects(ask.options({ policy: "replay" })("silent"), { kind: "unavailable" });
});

for (const edited of ["a", "c"]) {
  test(`a result is not lost or stale if the node dies, with the file then ${edited}`, async () => {
    const kill = await mortalNode();
    async function* paid(call: Call) {
      yield await call.readText("before");
      if (ran.push(1) === 1) await kill();
      writeFileSync("before", edited);
      yield await call.readText("after");
    }
    const cached = tool("paid", paid, { ...observed, key: null });
    writeFileSync("before", "a");
    writeFileSync("after", "b");
    deepEqual(await collect(cached()), ["a", "b"]);
    deepEqual([await collect(cached()), ran.length], [[edited, "b"], edited === "a" ? 1 : 2]);
  });
}

test("a refresh does not wait for ever for the stream of its own consumer", async () => {
  async function* letters(): AsyncGenerator<string> {
    yield* "ab";
  }
  const cached = tool("letters", letters, { ...observed, key: null });
  const first = cached();
  deepEqual((await first.next()).value, "a");
  deepEqual(await collect(cached.options({ policy: "write-only" })()), ["a", "b"]);
  deepEqual(await collect(first), ["b"]);
  match(String(await warnings()), /runs a second time/);
});

test("a run is still shared after the node has ended twice", async () => {
  const kill = await mortalNode();
  let isResumed = false;
  async function pay(): Promise<string> {
    if (ran.push(1) > 1) return "again";
    for (const end of [kill, async () => spawnSync(PROGRAM, ["stop"])]) {
      await end();
      // Nobody else has a reason to start the next node.
      while (spawnSync(PROGRAM, ["api", "--no-daemon"]).status !== 0) await setTimeout(50);
      await setTimeout(1000);
    }
    isResumed = true;
    await setTimeout(500);
    return "dear";
  }
  const paid = tool("paid", pay, { ...observed, key: null });
  const first = paid();
  while (!isResumed) await setTimeout(20);
  const second = paid();
  deepEqual([await first, await second, ran.length], ["dear", "dear", 1]);
});

test("the successor of a killed node leaves time for the runs that have outlived it", async () => {
  const kill = await mortalNode();
  await kill();
  const killedAt = Date.now();
  const ranAt = await tool("after a kill", () => Date.now(), { observed: true, version: 1 })();
  ok(ranAt - killedAt >= 2000);
});

for (const reason of ["volatile", "result"]) {
  test(`a refresh that is not recorded for its ${reason} waits for no later stream`, async () => {
    const clock = tool("clock", () => 1, { volatile: true, version: 1 });
    async function* ones(): AsyncGenerator<number, unknown> {
      yield 1;
      yield reason === "volatile" ? await clock() : 1;
      return reason === "result" ? Symbol() : undefined;
    }
    const cached = tool("ones", ones, { ...observed, version: 1, key: reason });
    const [fresh, usual] = [cached.options({ policy: "write-only" })(), cached()];
    for (const isDone of [false, false, true]) {
      deepEqual([(await fresh.next()).done, (await usual.next()).done], [isDone, isDone]);
    }
    await warnings();
  });
}

test("a refresh without a recordable result retracts only what came before it", async () => {
  let duringRun = (): Promise<unknown> => Promise.resolve();
  async function review(call: Call): Promise<unknown> {
    const number = ran.push(await call.readText("file"));
    if (number !== 2 && number !== 4) return number;
    await duringRun();
    return Symbol();
  }
  const cached = tool("review", review, { ...observed, version: 1, key: null });
  const refresh = cached.options({ policy: "write-only" });
  writeFileSync("file", "old");
  equal(await cached(), 1);
  duringRun = () => Promise.resolve(writeFileSync("file", "new"));
  await refresh();
  writeFileSync("file", "old");
  equal(await cached(), 3);

  const [began, ended] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  duringRun = () => {
    began.resolve();
    return ended.promise;
  };
  const overtaken = refresh();
  await began.promise;
  equal(await refresh(), 5);
  ended.resolve();
  await overtaken;
  equal(await cached(), 5);
  await warnings();
});

test("a stream is still shared after a refresh without a recordable result", async () => {
  async function* numbers(): AsyncGenerator<number, unknown> {
    const number = ran.push(0);
    yield* [number, number];
    return number === 1 ? Symbol() : undefined;
  }
  const cached = tool("numbers", numbers, { ...observed, version: 1, key: null });
  await collect(cached.options({ policy: "write-only" })());
  const [first, second] = [cached(), cached()];
  deepEqual([(await first.next()).value, (await second.next()).value], [2, 2]);
  deepEqual([await collect(first), await collect(second), ran.length], [[2], [2], 2]);
  await warnings();
});
