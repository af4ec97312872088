import { deepEqual, equal, ok, rejects, throws } from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { copyFileSync, mkdirSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { chdir } from "node:process";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { runInNewContext } from "node:vm";

import { LimitExceeded, NodeLost, Trap, map, mapSync, run, runSync, tool } from "evalmesh";
import PQueue from "p-queue-8";

import { ROOT, collect, mortalNode, warnings } from "./support.js";

const ENDINGS = join(ROOT, "tests/fixtures/endings.wasm");
const COMPRESS = join(ROOT, "examples/guests/compress.wasm");
const stdout = Buffer.from("before\n");

test("files go in and out, with and without blocking", async () => {
  const content = randomBytes(200_000);
  const { packed } = (await run(COMPRESS, { args: ["pack", "packed"], stdin: content })).files;
  ok(packed);
  writeFileSync("a", packed);
  const args = ["unpack", "d/a", "b"];
  const files = [packed, { path: "a" }].map((file) => ({ files: { "d/a": file } }));
  for (const given of [...files, { dirs: { d: "." } }]) {
    deepEqual((await run(COMPRESS, { args, ...given })).files, { b: content });
    deepEqual(runSync(COMPRESS, { args, ...given }).files, { b: content });
  }
  throws(() => runSync(COMPRESS, { files: new Map() as never }), TypeError);
  throws(() => runSync(COMPRESS, { memory: Infinity }), /must be finite/);
});

test("options may be inherited, or getters of a class", async () => {
  const rot13 = join(ROOT, "examples/guests/rot13.wasm");
  class Options {
    readonly #text = "a";
    get stdin() {
      return this.#text;
    }
  }
  for (const options of [new Options(), Object.create({ stdin: "a" }) as Options]) {
    deepEqual((await run(rot13, options)).stdout, Buffer.from("n"));
    deepEqual(runSync(rot13, options).stdout, Buffer.from("n"));
  }
  const files = Object.create({ a: "text" }) as Record<string, string>;
  const crc = join(ROOT, "examples/guests/crc32c.wasm");
  equal(runSync(crc, { args: ["a"], files }).status, 0);
});

test("a limit and a trap are errors with the output so far", async () => {
  const grow = { entry: "grow", memory: 1 << 20 };
  const exceeded = { constructor: LimitExceeded, kind: "node", limit: "memory", stdout };
  await rejects(run(ENDINGS, grow), exceeded);
  throws(() => runSync(ENDINGS, grow), exceeded);
  ok(mapSync(ENDINGS, [{}], grow)[0] instanceof LimitExceeded);
  equal((await run(ENDINGS, { entry: "trap" })).trap, "unreachable executed");
  await rejects(run(ENDINGS, { entry: "trap", check: true }), { constructor: Trap, stdout });
});

test("inputs that share a buffer stay different", async () => {
  function* inputs() {
    const stdin = Buffer.alloc(1);
    for (const letter of "ab") yield { stdin: stdin.fill(letter) };
  }
  const rot13 = join(ROOT, "examples/guests/rot13.wasm");
  for (const outputs of [mapSync(rot13, inputs()), await collect(map(rot13, inputs()))]) {
    equal(outputs.map((it) => "stdout" in it && String(it.stdout)).join(""), "no");
  }
});

test("a lost node is an error with the output so far", async () => {
  const kill = await mortalNode();
  const running = run(ENDINGS, { entry: "spin", onOutput: () => void kill() });
  await rejects(running, { constructor: NodeLost, kind: "unavailable", stdout });
});

test("a tool runs again when its module changes", async () => {
  let runs = 0;
  const print = (module: string) => runSync(module, { stdin: "text" }).stdout.join();
  const counted = () => {
    runs += 1;
    return print("m.wasm");
  };
  const output = tool("print", counted, { pure: true, version: 1 });
  for (const module of [COMPRESS, join(ROOT, "examples/guests/crc32c.wasm"), COMPRESS]) {
    copyFileSync(module, "m.wasm");
    equal(await output(), print(module));
  }
  equal(runs, 2);
});

test("a tool that gives up on a program is not cached", async () => {
  let runs = 0;
  const attempt = () => {
    runs += 1;
    const spinning = run(ENDINGS, { entry: "spin", timeout: 0.5 }).catch(() => "limit");
    return Promise.race([spinning, setTimeout(100, "timed out")]);
  };
  const impatient = tool("impatient", attempt, { pure: true, version: 1 });
  await impatient();
  await impatient();
  equal(runs, 2);
});

test("a tool whose program runs in a queue is not stale", async () => {
  const queue = new PQueue({ concurrency: 1 });
  const print = async () => (await run("q.wasm", { stdin: "text" })).stdout.join();
  const queued = tool("queued", (_, n: number) => queue.add(async () => `${await print()}${n}`), {
    pure: true,
    version: 1,
  });
  for (const name of ["rot13", "crc32c"]) {
    copyFileSync(join(ROOT, `examples/guests/${name}.wasm`), "q.wasm");
    const text = await print();
    deepEqual(await Promise.all([queued(1), queued(2)]), [`${text}1`, `${text}2`]);
  }
  ok(String(await warnings()).includes("in another promise chain"));
});

test("a blocking call follows the working directory, also after an interrupted one", () => {
  const crc = join(ROOT, "examples/guests/crc32c.wasm");
  const check = () => String(runSync(crc, { args: ["x"], files: { x: { path: "x" } } }).stdout);
  mkdirSync("inner");
  writeFileSync("x", "1");
  writeFileSync("inner/x", "22");
  ok(check().endsWith(" 1  x\n"));
  const spin = () => runSync(ENDINGS, { entry: "spin", timeout: 0.5 });
  throws(() => runInNewContext("spin()", { spin }, { timeout: 100 }));
  chdir("inner");
  ok(check().endsWith(" 2  x\n"));
});

test("a blocking call warns in the caller's thread", async () => {
  mkdirSync("linked");
  symlinkSync(ENDINGS, "linked/out");
  runSync(COMPRESS, { dirs: { d: "linked" } });
  ok(String(await warnings()).includes("leads out of the directory"));
});
