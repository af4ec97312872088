/** Real nodes for the tests. The program is `$EVALMESH`. */

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, beforeEach } from "node:test";
import { setImmediate, setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";

export const ROOT = fileURLToPath(new URL("../../..", import.meta.url));
export const PROGRAM = process.env.EVALMESH ?? join(ROOT, "target/debug/evalmesh");
/** Tools add to this when they run. The warning that it is not in their keys is ignored. */
export const ran: unknown[] = [];

const warned: string[] = [];
const cleanUps: (() => unknown)[] = [];
process.removeAllListeners("warning").on("warning", ({ message }) => {
  if (!message.includes(" uses ran, which ")) warned.push(message);
});

/** The warnings since the last call. */
export async function warnings(): Promise<string[]> {
  await setImmediate();
  return warned.splice(0);
}

const shared = spawn(PROGRAM, ["api", "--memory", "--format", "json"]);
const door = JSON.parse(String(await once(shared.stdout, "data"))) as Record<string, string>;
after(() => shared.kill());

function temporary(): string {
  const directory = mkdtempSync(join(tmpdir(), "evalmesh-"));
  cleanUps.push(() => rmSync(directory, { recursive: true, maxRetries: 5 }));
  return directory;
}

beforeEach(() => {
  for (const name in process.env) if (name.startsWith("EVALMESH")) delete process.env[name];
  Object.assign(process.env, { EVALMESH: PROGRAM, EVALMESH_GPU: "false" });
  Object.assign(process.env, { EVALMESH_API_URL: door.url, EVALMESH_API_TOKEN: door.token });
  process.chdir(temporary());
  ran.length = 0;
});

afterEach(async () => {
  for (const cleanUp of cleanUps.splice(0).reverse()) cleanUp();
  const unexpected = await warnings();
  if (unexpected.length > 0) throw new Error(unexpected.join("\n"));
});

/** Lets the test use a new data directory, in place of the shared node. */
export function useData(): void {
  const data = (process.env.EVALMESH_DATA = temporary());
  delete process.env.EVALMESH_API_URL;
  cleanUps.push(() => spawnSync(PROGRAM, ["stop", "--data", data]));
}

/** Starts a node with a new data directory, and returns a function that kills it. */
export async function mortalNode(): Promise<() => Promise<unknown>> {
  useData();
  const node = spawn(PROGRAM, ["up"], { stdio: "ignore" });
  const exited = once(node, "exit");
  cleanUps.push(() => node.kill("SIGKILL"));
  while (spawnSync(PROGRAM, ["api", "--no-daemon"]).status !== 0) {
    if (node.exitCode !== null) throw new Error("the node did not start");
    await setTimeout(50);
  }
  return () => (node.kill("SIGKILL"), exited);
}

export async function collect<T>(stream: AsyncIterable<T>): Promise<T[]> {
  const items = [];
  for await (const item of stream) items.push(item);
  return items;
}
