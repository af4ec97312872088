import { deepEqual, equal, match, ok } from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { readFileSync } from "node:fs";
import type { ClientRequest } from "node:http";
import { test } from "node:test";
import { inspect } from "node:util";

import { tool } from "evalmesh";

import { collect, warnings } from "./support.js";

const SEED = 52;

class Point {
  x = 1;
}
class Stack extends Array<unknown> {}
class Table extends Map<unknown, unknown> {}

const LEAVES = [
  ...[null, undefined, true, 0, -0, 1.5, NaN, 2 ** 70, 1n, 3n ** 90n, "", "é", "$bytes"],
  ...[new Date(1), Buffer.from("a"), new Uint8Array([97]), {}, []],
  ...["\ud800", { "\udc00": "\\ud800" }],
];
/** Values that no hit could give back. */
const INEXACT = [
  ...[new Point(), Stack.of(1), new Table(), new Array<unknown>(2), /a/.exec("a"), /a/],
  ...[{ [Symbol("hidden")]: 1 }, Object.defineProperty({}, "hidden", { value: 1 })],
  (JSON as unknown as { rawJSON(text: string): object }).rawJSON("1"),
  ...[new Float32Array(1), new Proxy({}, {}), Object.assign(new Date(1), { zone: "UTC" })],
];
const NAMES = ["a", "b", "0", "$int", "$map", "@js", "value", "__proto__"];

function generate(random: (below: number) => number, leaves: unknown[], depth = 0): unknown {
  const items = () => Array.from({ length: random(4) }, () => generate(random, leaves, depth + 1));
  const named = (item: unknown) => [String(NAMES[random(NAMES.length)]), item] as const;
  const record = () => Object.fromEntries(items().map(named));
  const makers = [
    () => leaves[random(leaves.length)],
    items,
    record,
    () => Object.setPrototypeOf(record(), null) as unknown,
    () => new Set(items()),
    () => new Map(items().map((it) => [it, generate(random, leaves, depth + 1)])),
  ];
  return makers[depth < 2 ? random(makers.length) : 0]?.();
}

function show(value: unknown, sorted = false): string {
  return inspect(value, { depth: null, showHidden: true, showProxy: true, sorted });
}

test("a tool returns what the plain function does", async () => {
  let state = SEED;
  const random = (below: number) => (state = (state * 48271) % 0x7fffffff) % below;
  const exact = [...LEAVES, ...Array.from({ length: 25 }, () => generate(random, LEAVES))];
  const mixed = Array.from({ length: 10 }, () => generate(random, [...LEAVES, ...INEXACT]));
  const values = [...exact, ...INEXACT, ...mixed];
  const pick = tool("pick", (_, index: number) => values[index], { pure: true, key: null });
  const shown = tool("shown", (_, value: unknown) => show(value, true), { pure: true, key: null });

  for (const [index, value] of values.entries()) {
    ok(Object.is(await pick(index), value), show(value));
    const second = await pick.answer(index);
    equal(show(second.value), show(value));
    if (index >= exact.length) continue;
    equal(second.origin, "memory", show(value));
    equal(await shown(value), show(value, true));
  }
  ok((await warnings()).every((it) => it.startsWith("the result of `pick` is not cached")));
});

test("arguments that differ in what JSON does not show share no answer", async () => {
  const shown = tool("details", (_, value: unknown) => show(value), { pure: true });
  const hidden = [1, 2].map((value) => Object.defineProperty({}, "hidden", { value }));
  for (const value of [{}, { a: undefined }, ...hidden, [undefined], new Array(1), Stack.of()]) {
    equal(await shown(value), show(value));
  }
  const warned = await warnings();
  deepEqual(
    warned.map((it) => /its arguments have (.*);/.exec(it)?.[1]),
    ["the hidden or computed property hidden", "an array with holes", "an instance of Stack"],
  );
});

test("a result is not stored under arguments that were changed meanwhile", async () => {
  const count = tool("changed", (_, list: number[]) => list.length, { pure: true });
  const list = [1];
  const first = count(list);
  list.push(2);
  deepEqual([await first, await count([1])], [2, 1]);
  match(String(await warnings()), /arguments were changed/);

  const items = function* (_: unknown, all: number[]) {
    yield* all;
  };
  const each = tool("changed later", items, { pure: true });
  const growing = [1];
  for await (const it of each(growing)) if (it === 1) growing.push(2);
  for await (const it of each([1])) equal(it, 1);
  match(String(await warnings()), /arguments were changed/);

  const sorts = tool("sorts", (_, all: number[]) => all.sort(), { pure: true });
  await sorts([2, 1]);
  equal((await sorts.answer([2, 1])).origin === "computed", false);
});

test("what is thrown into a stream arrives, and that run is not cached", async () => {
  const recovers = function* () {
    try {
      yield "first";
    } catch {
      yield "recovered";
    }
  };
  const made = tool("recovers", recovers, { pure: true });
  for (const stream of [made(), made()]) {
    await stream.next();
    equal((await stream.throw(new Error())).value, "recovered");
    equal((await stream.next()).done, true);
  }
});

test("a result that other languages could not read depends on the language", async () => {
  const options = { pure: true, version: 1, identity: "example.com/lookup", tape: "tape" };
  const lookUp = tool("look up", () => ({ found: undefined }), options);
  await lookUp();
  deepEqual(await lookUp.options({ policy: "replay" })(), { found: undefined });
  match(readFileSync("tape", "utf8"), /the caller is JavaScript/);
});

test("long bytes travel beside the JSON, and keep their types and their differences", async () => {
  const echo = tool("echo", (_, it: unknown) => it, { pure: true });
  const lengths = new Set<unknown>();
  const note = (message: unknown) => {
    lengths.add((message as { request: ClientRequest }).request.getHeader("evalmesh-attachments"));
  };
  subscribe("http.client.request.start", note);
  for (const fill of [1, 2]) {
    const long = [Buffer.alloc(70_000, fill), new Uint8Array(80_000), "\ufeffé".repeat(20_000)];
    const value = [...long, { $attached: 0 }, { $attached: 0, $attached_text: 0 }];
    equal((await echo.answer(value)).origin, "computed");
    const hit = await echo.answer(value);
    deepEqual([hit.origin, hit.value], ["memory", value]);
  }
  unsubscribe("http.client.request.start", note);
  deepEqual([...lengths], ["70000,80000"]);
});

test("long bytes are keys and items too", async () => {
  const items = function* (_: unknown, it: Buffer) {
    yield it;
  };
  const made = tool("items", items, { observed: true, key: Buffer.alloc(70_000) });
  const all = [1, 2, 1].map((fill) => Buffer.alloc(70_000, fill));
  deepEqual((await Promise.all(all.map((it) => collect(made(it))))).flat(), all);
});

test("a call that is too large runs without the cache", async () => {
  const size = tool("size", (_, it: Buffer) => it.length, { pure: true });
  equal(await size(Buffer.alloc(97 << 20)), 97 << 20);
  match(String(await warnings()), /its call is too large/);
});
