import { deepEqual, equal, match } from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { writeFileSync } from "node:fs";
import { realpath } from "node:fs/promises";
import { test } from "node:test";

import { Mutex } from "async-mutex";
import Bottleneck from "bottleneck";
import { tool } from "evalmesh";
import pLimit from "p-limit";
import PQueue from "p-queue";
import PQueue8 from "p-queue-8";

import { ran, warnings } from "./support.js";

type Queue = (job: () => Promise<string>) => Promise<unknown>;

const FILES = ["a", "b", "c", "d"];
const read = tool("read", (call, path: string) => call.readText(path));
const shout = tool("shout", (_, text: string) => text.toUpperCase(), { pure: true });

/** Runs a tool for each file, all at once. Returns a function that does so again. */
async function batch(name: string, work: (path: string) => Promise<unknown>) {
  let open: () => void;
  const haveBegun = new Promise<void>((resolve) => (open = resolve));
  const run = async (_: unknown, path: string) => {
    if (ran.push(path) === FILES.length) open();
    await haveBegun;
    return work(path);
  };
  const outer = tool(name, run, { observed: true, version: 1, key: null });
  const all = () => Promise.all(FILES.map((it) => outer(it)));
  for (const path of FILES) writeFileSync(path, "old");
  await all();
  return all;
}

const queue = new PQueue8({ concurrency: 1 });
const bottleneck = new Bottleneck({ maxConcurrent: 1 });
const losing: Record<string, Queue> = {
  "p-queue 8": (job) => queue.add(job),
  Bottleneck: (job) => bottleneck.schedule(job),
  "a job that returns nothing": async (job) => {
    let text;
    await queue.add(async () => void (text = await job()));
    return text;
  },
};

for (const [name, add] of Object.entries(losing)) {
  test(`a call in the promise chain of another run leaves no stale answer: ${name}`, async () => {
    const again = await batch(name, (path) => add(() => read(path)));
    match((await warnings()).join(), /may use a call of `read`/);
    for (const path of FILES) writeFileSync(path, "newer");
    deepEqual(new Set(await again()), new Set(["newer"]));
    await warnings();
  });
}

test("a result that looks like the token of a semaphore is data", async () => {
  const score = tool("score", async (call, path: string) => (await call.readText(path)) && "1");
  await batch("scores", async (path) => shout(String(await queue.add(() => score(path)))));
  match((await warnings()).join(), /may use a call of `score`/);
});

test("a job that returns `true` counts although the run goes on to another tool", async () => {
  const isOld = (path: string) => queue.add(async () => (await read(path)) === "old");
  await batch("verdicts", async (path) => shout(String(await isOld(path))));
  match((await warnings()).join(), /may use a call of `read`/);
});

test("a run that returns the promise of an earlier call is not cached", async () => {
  let end: (text: string) => void;
  const text = new Promise<string>((resolve) => (end = resolve));
  const options = { observed: true, version: 1, key: null };
  const shared = tool("prefetch", () => text, options)();
  const outer = tool("of prefetch", () => (end("a"), shared), options);
  equal((await outer.answer()).id, null);
  match((await warnings()).join(), /may use a call of `prefetch`/);
});

const latestQueue = new PQueue({ concurrency: 1 });
const mutex = new Mutex();
let last = Promise.resolve("");
const keeping: Record<string, Queue> = {
  "a bound job": (job) => queue.add(AsyncResource.bind(job)),
  "p-limit": pLimit(1),
  "p-queue": (job) => latestQueue.add(job),
  "navigator.locks": (job) => navigator.locks.request("queue", job),
  "async-mutex": (job) => mutex.runExclusive(job),
  "a chain": (job) => (last = last.catch(() => "").then(job)),
};

for (const [name, add] of Object.entries(keeping)) {
  test(`a run that only waits for its turn is cached: ${name}`, async () => {
    const again = await batch(name, async (path) => {
      const text = path === "c" ? "none" : await add(() => read(path));
      await add(() => realpath("."));
      return add(() => shout(String(text)));
    });
    writeFileSync("b", "newer");
    deepEqual(await again(), ["OLD", "NEWER", "NONE", "OLD"]);
    equal(ran.length, FILES.length + 1);
  });
}
