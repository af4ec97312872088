import { deepEqual, equal, match, notEqual, rejects, throws } from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { spawnSync } from "node:child_process";
import { cpSync, mkdirSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { Readable, addAbortSignal } from "node:stream";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { type Call, type Tool, tool } from "evalmesh";

import { ROOT, collect, mortalNode, ran, warnings } from "./support.js";

test("a new source or key of the inner tool is used", () => {
  for (const [key, suffix, printed] of [
    ["null", "1", "outer\na1"],
    ["null", "1", "a1"],
    ["null", "2", "outer\na2"],
    ["'large'", "2", "outer\na2"],
    ["null", "1", "a1"],
  ]) {
    const source = `import { tool } from "${import.meta.resolve("evalmesh")}";
      const inner = tool("inner", (_, text) => text + ${suffix}, { observed: true, key: ${key} });
      const outer = tool("outer", (_, text) => (console.log("outer"), inner(text)));
      console.log(await outer("a"));`;
    writeFileSync("script.mjs", source);
    const { stdout, stderr } = spawnSync(process.execPath, ["script.mjs"], { encoding: "utf8" });
    deepEqual([stdout.trim(), stderr], [printed, ""]);
  }
});

test("a variable that is bound anew gives the answers of its present tool", async () => {
  const define = (version: number) => tool("bound", () => version, { pure: true, key: version });
  let inner = define(1);
  const outer = tool("of bound", () => inner());
  for (const version of [1, 2, 1, 2]) {
    inner = define(version);
    equal(await outer(), version);
  }
  await warnings();
});

test("the age and the directory of the inner tool hold", async () => {
  const price = tool("price", () => ran.push(0), { observed: true, maxAge: 0.2 });
  const quote = tool("quote", () => price());
  const first = await quote();
  await setTimeout(300);
  notEqual(await quote(), first);

  mkdirSync("sub");
  const below = tool("below", (call) => call.readText("file"), { dir: "sub" });
  const above = tool("above", () => below());
  for (const text of ["one", "other"]) {
    writeFileSync("sub/file", text);
    equal(await above(), text);
    notEqual((await above.answer()).origin, "computed");
  }
});

test("recursion goes deep", async () => {
  const fib: Tool<[number], number> = tool(
    "fib",
    async (_, n: number) => (ran.push(n), n < 2 ? n : (await fib(n - 1)) + (await fib(n - 2))),
    { pure: true },
  );
  deepEqual([await fib(60), await fib(60), ran.length], [1548008755920, 1548008755920, 61]);
});

test("a tool that defines its inner tool runs each time", async () => {
  const one = () => 1;
  const defines = tool("defines", () => (ran.push(0), tool("defined", one, { pure: true })()));
  deepEqual([await defines(), await defines(), ran.length], [1, 1, 2]);
  match((await warnings()).join(), /which is defined while it runs/);
});

test("a call that loses a race is not cached, although it is a hit", async () => {
  const quick = tool("quick", () => "answer", { pure: true });
  const races = tool("races", () => Promise.race([quick(), Promise.resolve("timeout")]), {
    pure: true,
  });
  await quick();
  const { value, id } = await races.answer();
  deepEqual([value, id], ["timeout", null]);
  await quick();
});

test("a tool that another tool has defined anew is used", async () => {
  const define = (version: number) => tool("reloaded", () => version, { pure: true, key: version });
  const first = define(1);
  let inner = first;
  const outer = tool("of reloaded", () => inner());
  const reload = tool("reload", () => void (inner = define(2)), { effectful: true });
  equal(await outer(), 1);
  await reload();
  deepEqual([await outer(), await first()], [2, 1]);
  await warnings();
});

test("outer tools that a nested tool builds around samples keep them apart", async () => {
  const dice = tool("dice", () => Math.random(), { observed: true });
  const around = (inner: typeof dice) => tool("around dice", () => inner(), { key: null })();
  const inStep = (inner: typeof dice) => tool("step", () => around(inner), { volatile: true })();
  const both = async () => [await inStep(dice.sample(1)), await inStep(dice.sample(2))];
  const seen = await tool("session of dice", both, { volatile: true })();
  deepEqual(seen, [await dice.sample(1)(), await dice.sample(2)()]);
  await warnings();
});

test("an effectful tool may bind a variable anew", async () => {
  const read = tool("read bound", (call) => call.readText("file"), { version: 1 });
  let reader = read;
  const summary = tool("summary", () => reader(), { version: 1 });
  const enter = (_: unknown, dir: string) => void (reader = read.options({ dir: resolve(dir) }));
  for (const dir of ["a", "b"]) {
    mkdirSync(dir);
    writeFileSync(`${dir}/file`, dir);
    await tool("enter", enter, { effectful: true })(dir);
    equal(await summary(), dir);
  }
  match(String(await warnings()), /several different tools have that name/);
});

test("a tool that has not waited for a read is not cached", async () => {
  const impatient = tool("impatient", (call) =>
    Promise.race([call.exists("file"), Promise.resolve("too slow")]),
  );
  deepEqual(await impatient.answer(), { value: "too slow", origin: "computed", id: null });
});

test("nested calls stay on the tape of a tool that cannot be recorded", async () => {
  const model = tool("taped model", () => Math.random(), { observed: true, version: 1 });
  const agent = async function* () {
    yield await model();
    yield new URL("file:///");
    yield await model();
  };
  const items: unknown[] = [];
  for await (const item of tool("agent", agent, { version: 1, tape: "tape" })()) items.push(item);
  equal(items[2], items[0]);
  match(String(await warnings()), /is not cached/);
});

for (const edited of ["a", "c"]) {
  test(`nested calls outlast the node, with a file then ${edited}`, async () => {
    const kill = await mortalNode();
    const read = tool(`text ${edited}`, (call, name: string) => call.readText(name));
    async function pay(): Promise<string> {
      const before = await read("before");
      if (ran.push(1) === 1) await kill();
      writeFileSync("before", edited);
      return before + (await read("after"));
    }
    const paid = tool(`paid ${edited}`, pay, { observed: true, version: 1, key: null });
    writeFileSync("before", "a");
    writeFileSync("after", "b");
    equal(await paid(), "ab");
    deepEqual([await paid(), ran.length], [`${edited}b`, edited === "a" ? 1 : 2]);
    writeFileSync("after", "d");
    equal(await paid(), `${edited}d`);
  });
}

test("nested calls share one limit", async () => {
  const options = { volatile: true };
  let running = 0;
  async function wait(): Promise<number> {
    running++;
    await setTimeout(1000);
    return running--;
  }
  const leaf = tool("leaf", wait, options);
  const many = () => Promise.all(Array.from({ length: 130 }, () => leaf()));
  const branch = tool("branch", many, options);
  const counts = (await Promise.all([branch(), branch()])).flat();
  deepEqual([counts.length, counts.some((it) => it > 200)], [260, false]);
});

test("a later copy of the outer tool does not see the samples of earlier runs", async () => {
  const options = { observed: true, version: 1, key: null };
  const ballot = tool("ballot", () => Math.random(), options);
  const ask = () => ballot.sample(1)();
  const vote = tool("vote", ask, options);
  await vote();
  equal((await tool("vote", ask, options).answer()).origin, "memory");
  equal((await vote.options({ maxAge: 3600 }).answer()).origin, "memory");
});

test("a lazy promise makes its calls as part of the tool", async () => {
  const read = tool("lazily read", (call) => call.readText("file"));
  const query = () => ({ then: (done: (text: string) => void) => void read().then(done) });
  const lazy = tool("lazy", query, { pure: true, version: 1, key: null });
  for (const text of ["old", "new"]) {
    writeFileSync("file", text);
    equal(await lazy(), text);
  }
});

test("a tool of another copy of the package keeps its caller from being cached", async () => {
  cpSync(resolve(ROOT, "clients/node/dist"), "copy", { recursive: true });
  writeFileSync("copy/package.json", '{"type":"module"}');
  const copy = (await import(resolve("copy/index.js"))) as { tool: typeof tool };
  const options = { pure: true, version: 1, key: null };
  const inner = copy.tool("of a copy", () => 1, options);
  equal((await tool("around a copy", () => inner(), options).answer()).id, null);
  match(String(await warnings()), /another copy of the package/);
});

test("a timeout is not cached, although its call ends before the tool", async () => {
  const waits: Record<string, (call: Promise<unknown>) => Promise<unknown>> = {
    race: (call) => Promise.race([call, setTimeout(1)]),
    iterator: (call) => Promise.race([call, Promise.resolve()].values()),
    rejection: (call) =>
      new Promise((resolve, reject) => {
        globalThis.setTimeout(() => reject(new Error("too slow")), 1);
        call.then(resolve, reject);
      }).catch(() => undefined),
    sleep: () => setTimeout(1),
  };
  for (const [key, wait] of Object.entries(waits)) {
    let release = (): void => undefined;
    const released = new Promise<void>((resolve) => (release = resolve));
    const slow = tool(`slow for ${key}`, () => released, { observed: true, version: 1, key });
    const waiting = async () => {
      const call = slow();
      await wait(call);
      release();
      await call;
    };
    // On a tape, only the clear signs of a timeout count.
    const tape = key === "sleep" ? {} : { tape: `${key}.jsonl` };
    const outer = tool(key, waiting, { observed: true, version: 1, key, ...tape });
    equal((await outer.answer()).id, null, key);
    if (key !== "sleep") continue;
    // On a busy machine, a hit may be slow too.
    let id = null;
    for (let runs = 0; runs < 100 && !id; runs++) ({ id } = await outer.answer());
    notEqual(id, null);
  }
  match(String(await warnings()), /a timer fired/);
});

test("the sleeps of inner tools, and those between calls or items, are no timeouts", async () => {
  const options = { observed: true, version: 1 };
  const nap = tool("nap", (_, millis: number) => setTimeout(millis), options);
  const napping = async function* () {
    yield await setTimeout(1, "item");
    await setTimeout(1);
  };
  const naps = tool("naps", napping, options);
  const patient = async () => {
    await Promise.all([nap(1), nap(50)]);
    for await (const item of naps()) await setTimeout(1, item);
    await setTimeout(1);
    await nap(2);
  };
  notEqual((await tool("patient", patient, options).answer()).id, null);
});

test("a stream that is dropped does not keep its process alive", () => {
  const source = `import { tool } from "${import.meta.resolve("evalmesh")}";
    const words = tool("words", function* () { yield "one"; }, { observed: true });
    globalThis.kept = words();
    console.log((await kept.next()).value);`;
  writeFileSync("dropped.mjs", source);
  const { status, stdout } = spawnSync(process.execPath, ["dropped.mjs"], { timeout: 60_000 });
  deepEqual([status, String(stdout)], [0, "one\n"]);
});

test("a race that an abort has won is not cached", async () => {
  const options = { observed: true, version: 1, key: null };
  const search = tool("aborted search", () => "found", options);
  const skipping = async () => {
    const skipped = search().then(() => "skipped");
    await skipped;
    const searching = search();
    const first = await Promise.race([searching, searching, skipped]);
    await searching;
    return first;
  };
  equal((await tool("skips", skipping, options).answer()).id, null);
  match(String(await warnings()), /a race ended/);
});

test("a race that an ended call wins is no timeout", async () => {
  const options = { observed: true, version: 1, key: null };
  const echo = tool("raced echo", (_, text: string) => text, options);
  const collecting = async () => {
    const [early, never] = [echo("a"), new Promise(() => undefined)];
    await early;
    const late = echo("b");
    return [await Promise.race([early, never]), await late];
  };
  notEqual((await tool("collects", collecting, options).answer()).id, null);
});

test("a stream that is left keeps its directory while it cleans up", async () => {
  mkdirSync("tidied");
  writeFileSync("tidied/crumb", "");
  const sees = tool("sees a crumb", (call) => call.exists("crumb"));
  let isSeen = false;
  const tidying = async function* () {
    try {
      yield 1;
    } finally {
      isSeen = await sees();
    }
  };
  const items = tool("tidies", tidying, { observed: true, version: 1, key: null, dir: "tidied" })();
  await items.next();
  await items.return();
  equal(isSeen, true);
});

type Use = (call: () => Promise<void>) => Promise<unknown>;

async function* resultOf(call: () => Promise<void>): AsyncGenerator<string> {
  await call();
  yield "answer";
}

const unwrappedAbort = Reflect.get(AbortController.prototype, "abort") as () => void;
const outsideOfTools = AsyncLocalStorage.snapshot();

/** A timer that is not the run's aborts a signal without listeners, which the run then reads. */
function deadline(reason: unknown, derive: (signal: AbortSignal) => AbortSignal): Use {
  return (call) => {
    const controller = new AbortController();
    const signal = derive(controller.signal);
    outsideOfTools(() => globalThis.setTimeout(() => controller.abort(reason), 1));
    return call().then(() => signal.aborted);
  };
}

const USES_OF_TIMERS: Record<string, Use> = {
  map: (call) =>
    Readable.from([1, 2])
      .map(call, { signal: AbortSignal.timeout(50) })
      .toArray(),
  check: (call) => {
    const signal = AbortSignal.timeout(1);
    return call().then(() => signal.throwIfAborted());
  },
  deadline: deadline(undefined, (it) => it),
  "joined deadline": deadline("late", (it) => AbortSignal.any([it])),
  "bound deadline": (call) => {
    const controller = new AbortController();
    outsideOfTools(() => globalThis.setTimeout(unwrappedAbort.bind(controller), 1));
    return call().then(() => controller.signal.aborted);
  },
  listener: (call) =>
    addAbortSignal(AbortSignal.timeout(1), Readable.from(resultOf(call))).toArray(),
  destroy: (call) => {
    const stream = Readable.from(resultOf(call));
    globalThis.setTimeout(() => stream.destroy(new Error("too slow")), 1);
    return stream.toArray();
  },
  flag: (call) => {
    globalThis.setTimeout(() => ran.push("late"), 1).unref();
    return call();
  },
  onabort: (call) => {
    AbortSignal.timeout(1).onabort = () => ran.push("late");
    return call();
  },
  "finished request": async (call) => {
    await (await fetch("data:,text", { signal: AbortSignal.timeout(100) })).text();
    await call();
  },
};

test("any timer counts during a slow call, except that of a finished request", async () => {
  for (const [key, use] of Object.entries(USES_OF_TIMERS)) {
    const options = { observed: true, version: 1, key };
    const slow = tool(`outlasts ${key}`, () => setTimeout(150), options);
    const using = () => use(() => slow()).catch(() => undefined);
    const { id } = await tool(`timer for ${key}`, using, options).answer();
    equal(id !== null, key === "finished request", key);
  }
  match(String(await warnings()), /a timer fired/);
});

test("a tool without nested calls may abort its own signal", async () => {
  const polling = async (call: Call) => {
    await call.exists("file");
    const signal = AbortSignal.timeout(1);
    while (!signal.aborted) await setTimeout(5);
  };
  notEqual((await tool("polls", polling, { observed: true, version: 1 }).answer()).id, null);
});

test("work that outlives its tool belongs to the one around that", async () => {
  mkdirSync("below");
  writeFileSync("below/file", "");
  const hasFile = tool("has file", (call) => call.exists("file"), { version: 1 });
  let [open, job]: [(() => void)?, Promise<boolean>?] = [];
  const starting = () => void (job = new Promise<void>((it) => (open = it)).then(() => hasFile()));
  const start = tool("start job", starting, { volatile: true });
  const supervising = () => start().then(() => (open?.(), job));
  equal(await tool("supervise", supervising, { volatile: true, dir: "below" })(), true);
  const below = start.options({ dir: "below" });
  equal(await below().then(() => (open?.(), job)), false);
  match(String(await warnings()), /does not get the `dir` of `start job`/);
});

test("a call gets a place although all others wait for it", async () => {
  const model = tool("late model", () => 1, { volatile: true });
  const shared = setTimeout(1).then(() => model());
  const waits = tool("waits for it", () => shared, { volatile: true });
  const all = await Promise.all(Array.from({ length: 210 }, () => waits()));
  deepEqual(new Set(all), new Set([1]));
});

test("forget does not wait for a run that waits for it", async () => {
  const options = { observed: true, version: 1, key: null };
  const spelling = function* () {
    yield "bad";
    ran.push("went on");
  };
  const spell = tool("spells badly", spelling, options);
  for await (const item of spell()) {
    deepEqual([item, await spell.forget(), ran], ["bad", false, []]);
  }
  const regrets: Tool<[], boolean> = tool("regrets", () => regrets.forget(), options);
  equal((await regrets.answer()).id, null);
  match(String(await warnings()), /forgets an answer/);
});

test("an age that is not a number is refused", () => {
  throws(() => tool("ageless", () => 1, { maxAge: NaN }), /maxAge is NaN/);
});

test("a stream ages while its consumer holds it up", async () => {
  const pricing = function* () {
    yield ran.push(1);
  };
  const prices = tool("held prices", pricing, { observed: true, version: 1 });
  for await (const price of prices()) await setTimeout(1100, price);
  for await (const price of prices.options({ maxAge: 3600 })()) equal(price, 1);
  for await (const price of prices.options({ maxAge: 1 })()) equal(price, 2);
});

for (const kind of ["effectful", "observed"]) {
  test(`a stream does not run ahead into a tool that is ${kind}`, async () => {
    const send = tool(`sends, ${kind}`, () => ran.push("sent"), { [kind]: true, version: 1 });
    const drafting = async function* () {
      yield "draft";
      yield await send();
    };
    const draft = tool(`drafts, ${kind}`, drafting, { pure: true, version: 1 });
    const [first, second] = [draft(), draft()];
    for (const stream of [first, second]) await stream.next();
    await setTimeout(300);
    deepEqual(ran, []);
    equal((await second.next()).value, 1);
    for (const stream of [first, second]) await stream.return();
    deepEqual(ran, ["sent"]);
    match(String(await warnings()), /runs a second time/);
  });
}

test("a consumer may wait for a second call that has begun together with its own", async () => {
  const counting = function* () {
    yield ran.push(1);
  };
  const count = tool("begun together", counting, { observed: true, version: 1 });
  const streams = [count(), count()];
  await Promise.all(streams.map((it) => it.next()));
  for (const stream of streams.reverse()) equal((await stream.next()).done, true);
  deepEqual(ran, [1]);
});

test("an observed stream makes only the items that one of its consumers asks for", async () => {
  const paging = function* () {
    while (ran.length < 9) yield ran.push(1);
  };
  const pages = tool("pages", paging, { observed: true, version: 1 });
  const [first, second] = [pages(), pages()];
  for (const stream of [first, second, second]) await stream.next();
  await setTimeout(300);
  for (const stream of [second, first]) await stream.return();
  equal(ran.length, 2);
});

test("a second consumer does not change the item that the first one has", async () => {
  const growing = function* () {
    for (const batch = []; batch.push(0) < 3;) yield batch;
  };
  const batches = tool("batches", growing, { observed: true, version: 1 });
  for await (const batch of batches()) {
    for await (const other of batches()) ran.push(other.length);
    ran.push(batch.length);
  }
  deepEqual(ran, [1, 2, 1, 1, 2, 2]);
});

test("an effectful stream does not run ahead for a second consumer", async () => {
  const planning = function* () {
    yield "plan";
    ran.push("applied");
  };
  const plan = tool("plans", planning, { effectful: true });
  const streams = [plan(), plan()];
  for (const stream of streams) await stream.next();
  for (const stream of streams) await stream.return();
  deepEqual(ran, []);
});

for (const input of ["variable", "tool"]) {
  for (const again of [0, 1]) {
    test(`a stream that uses a ${input} is read again by its consumer at ${again}`, async () => {
      const options = { observed: true, version: 1, key: [input, again] };
      const model = tool(`late ${input} ${again}`, () => 1, options);
      const thinking = async function* (call: Call) {
        const run = ran.push(1);
        yield [0, run];
        await (input === "tool" ? model() : call.env("MADE_UP"));
        yield [1, run];
        yield [2, run];
      };
      const agent = tool("reads late", thinking, options);
      const ofRun = (run: number) => [0, 1, 2].map((index) => [index, run]);
      const items = [];
      for await (const item of agent()) {
        // After its input, the first run may be outdated.
        if (items.push(item) === again + 1) deepEqual(await collect(agent()), ofRun(again + 1));
      }
      deepEqual([items, (await warnings()).length <= again], [ofRun(1), true]);
    });
  }
}

test("on a tape, only a replay uses what may be the fallback of a timeout", async () => {
  const options = { observed: true, version: 1, key: null, tape: "tape" };
  const slow = tool("slow on tape", () => setTimeout(100, "answer"), options);
  const waiting = async () => {
    const call = slow();
    const first = await new Promise((resolve) => {
      if (ran.push(1) === 1) globalThis.setTimeout(resolve, 1, "fallback");
      void call.then(resolve);
    });
    await call;
    return first;
  };
  const outer = tool("falls back", waiting, { ...options, observed: false });
  const replayed = outer.options({ policy: "replay" });
  for (const value of ["fallback", "answer"]) {
    deepEqual([await outer(), await replayed()], [value, value]);
  }
  match(String(await warnings()), /kept on the tape but in doubt/);
});

test("a recording keeps to its observation that has slept, and the next one does not", async () => {
  const options = { observed: true, version: 1, key: null, tape: "tape" };
  const search = tool("staggered search", () => setTimeout(100, "found"), options);
  const planning = () => Promise.all([search(), setTimeout(1)]).then(() => ran.push(1));
  const plan = tool("staggers", planning, options);
  deepEqual([await plan(), await plan(), await tool("staggers", planning, options)()], [1, 1, 1]);
  cpSync("tape", "of another process");
  equal(await plan.options({ tape: "of another process" })(), 2);
  match(String(await warnings()), /kept on the tape but in doubt/);
});

test("a hit does not follow a run for other files that begins with the same item", async () => {
  const reading = async function* (call: Call) {
    yield "thinking";
    yield [await call.readText("file"), ran.push(1)];
  };
  const agent = tool("begins alike", reading, { observed: true, version: 1 });
  writeFileSync("file", "one");
  const recorded = await collect(agent());
  writeFileSync("file", "other");
  const open = agent();
  await open.next();
  writeFileSync("file", "one");
  deepEqual([await collect(agent()), ran], [recorded, [1]]);
  await open.return();
});

test("a circle is an error", async () => {
  const again: Tool<[], number> = tool("again", () => again());
  await rejects(again(), /circle|deep/);
  await warnings();
});

test("the policy of the inner tool holds", async () => {
  const always = tool("always", () => ran.push(0), { observed: true, policy: "write-only" });
  const outer = tool("of always", () => always());
  notEqual(await outer(), await outer());
  await warnings();
});

test("the timers of an inner stream are not its reader's after the node has died", async () => {
  const kill = await mortalNode();
  const options = { observed: true, version: 1, key: null };
  async function* generate() {
    await kill();
    for (const item of [1, 2, 3]) yield await setTimeout(20, item);
  }
  const tokens = tool("tokens of a dead node", generate, options);
  const { value, id } = await tool("their reader", () => collect(tokens()), options).answer();
  deepEqual(value, [1, 2, 3]);
  notEqual(id, null);
});
