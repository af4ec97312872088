/** The node of a payer ends during its run. */

import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, rmSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { type Call, type Tool, run, tool } from "evalmesh";

import { PROGRAM, ROOT, collect, mortalNode, ran, useData, warnings } from "./support.js";

const PAID = { observed: true, version: 1, key: null };

test("a run that was retracted stays so on the next node", async () => {
  const kill = await mortalNode();
  writeFileSync("file", "");
  async function read(call: Call): Promise<number> {
    await call.readText("file");
    if (ran.push(1) > 1) return 2;
    execFileSync(PROGRAM, ["forget", "--path", "file"], { stdio: "ignore" });
    // The next node is told of these before the commit, which takes time.
    for (let number = 0; number < 300; number++) await call.exists(String(number));
    await kill();
    return 1;
  }
  const reader = tool("retracted reader", read, PAID);
  deepEqual([await reader(), await reader()], [1, 2]);
});

test("an inner answer that has expired since is still part of the run", async () => {
  const kill = await mortalNode();
  const price = tool("price", () => ran.push(1), { ...PAID, maxAge: 0.2 });
  const slowly = async () => (await setTimeout(300, await price()), await kill(), ran.length);
  const quote = tool("quote", slowly, PAID);
  ok((await quote.answer()).id);
  equal(await quote(), 2);
});

test("a session that records anew outlasts its node", async () => {
  const kill = await mortalNode();
  const count = tool("count", () => ran.push(1), PAID);
  const outer = tool("of count", async () => (await count(), await kill(), ran.push(1)), PAID);
  process.env.EVALMESH_TAPE_POLICY = "write-only";
  await outer().finally(() => delete process.env.EVALMESH_TAPE_POLICY);
  equal(await outer(), 2);
});

test("a circle is the same error after the node has ended", async () => {
  const kill = await mortalNode();
  async function recurse(_: Call, endsNode: boolean): Promise<void> {
    if (endsNode) await kill();
    return again.options({ maxAge: 5 })(endsNode);
  }
  const again: Tool<[boolean], void> = tool("again", recurse, PAID);
  for (const endsNode of [false, true]) {
    await rejects(again(endsNode), { kind: "node", message: /in a circle/ });
  }
});

test("the node may end before the first request", async () => {
  useData();
  const script = `"${PROGRAM}" "$@"; if mkdir stopped; then "${PROGRAM}" stop >&2; fi`;
  writeFileSync("stopping", `#!/bin/sh\n${script}`, { mode: 0o755 });
  process.env.EVALMESH = "./stopping";
  const first = tool("first", () => 1, PAID).answer();
  ok((await first.finally(() => (process.env.EVALMESH = PROGRAM))).id);
});

test("a hit for other files during the run is not its answer", async () => {
  const kill = await mortalNode();
  async function read(call: Call): Promise<string> {
    if ((await call.readText("file")) === "old") return "old";
    writeFileSync("file", "old");
    await setTimeout(3000, await kill());
    writeFileSync("file", "new");
    return "new";
  }
  const reader = tool("stashed reader", read, PAID);
  for (const text of ["old", "new"]) {
    writeFileSync("file", text);
    equal(await reader(), text);
  }
  equal(await reader.options({ policy: "replay" })(), "new");
});

test("a tape has the items that the consumer has got", async () => {
  const kill = await mortalNode();
  process.env.EVALMESH_TAPE = "tape.jsonl";
  const inner = tool("constant", () => 1, { pure: true });
  async function* generate() {
    yield ran.push(await inner());
    if (ran.length === 2) await kill();
  }
  const tokens = tool("taped tokens", generate, PAID);
  deepEqual(await collect(tokens()), [1]);
  await inner.forget();
  deepEqual([await collect(tokens()), await collect(tokens())], [[2], [2]]);
});

for (const [where, options] of [
  ["node", PAID],
  ["tape", { ...PAID, tape: "tape.jsonl" }],
] as const) {
  test(`a refresh on a ${where} replaces the answer for the files of its start`, async () => {
    const kill = await mortalNode();
    async function create(call: Call): Promise<number> {
      if (ran.push(await call.exists("file")) === 2) {
        writeFileSync("file", "");
        await kill();
      }
      return ran.length;
    }
    const creator = tool(`creator on a ${where}`, create, options);
    deepEqual([await creator(), await creator.options({ policy: "write-only" })()], [1, 2]);
    match(String(await warnings()), /has changed during the run|not on the tape/);
    rmSync("file");
    equal(await creator(), 3);
  });

  test(`the policy once goes on recording on a ${where}`, async () => {
    const kill = await mortalNode();
    const write = async (_: Call, number: number) => void (number === 1 && (await kill()));
    const chapter = tool(`chapter on a ${where}`, write, { ...options, policy: "once" });
    for (const number of [0, 1, 2]) ok((await chapter.answer(number)).id);
  });

  test(`a resumed run on a ${where} may ask its own tool in another directory`, async () => {
    const kill = await mortalNode();
    mkdirSync("below");
    async function descend(call: Call): Promise<number> {
      if (!(await call.exists("below"))) return 0;
      await setTimeout(3000, await kill());
      return (await depth.options({ dir: resolve("below") })()) + 1;
    }
    const depth: Tool<[], number> = tool(`depth on a ${where}`, descend, options);
    equal(await depth(), 1);
  });
}

for (const [kind, policy] of [
  ["pure", "normal"],
  ["observed", "normal"],
  ["observed", "write-only"],
] as const) {
  test(`two ${kind} streams, one ${policy}, go on side by side after their node`, async () => {
    const kill = await mortalNode();
    function* generate() {
      yield* "abc";
    }
    const letters = tool(`${kind} ${policy} letters`, generate, { [kind]: true, version: 1 });
    const streams = [letters.options({ policy })(), letters()];
    for (const value of ["a", "b", "c", undefined]) {
      for (const stream of streams) equal((await stream.next()).value, value);
      if (value === "a") await setTimeout(1500, await kill());
    }
  });
}

test("a tool is not cached if only its lost node knew who ran its program", async () => {
  const kill = await mortalNode();
  async function checksum(): Promise<number> {
    await run(resolve(ROOT, "tests/fixtures/endings.wasm"), { entry: "exit" });
    if (ran.length === 0) await kill();
    return ran.push(1);
  }
  const cached = tool("checksum", checksum, PAID);
  deepEqual([await cached(), await cached(), await cached()], [1, 2, 2]);
  match((await warnings()).join(), /whose answers/);
});
