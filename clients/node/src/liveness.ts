/**
 * Notices a node that is suspended.
 *
 * A call may wait for long for another caller's run. So a silence only leads to a probe.
 */

import { get } from "node:http";

import { EvalmeshError } from "./errors.js";
import { unwatched } from "./timeouts.js";

export const SILENCE_MILLIS = 10_000;
const PROBE_MILLIS = 10_000;
/** While a node is known not to respond, only a short probe is made, and only so often. */
const SHORT_PROBE_MILLIS = 200;
const PROBE_INTERVAL_MILLIS = 5_000;

const silentSince = new Map<string, number>();
const probes = new Map<string, Promise<boolean>>();

/** Asking again, or starting a node, would only take more time. */
export class Unresponsive extends EvalmeshError {
  constructor(url: string) {
    super("unavailable", `the node at ${url} does not respond; is it suspended?`);
  }
}

/** Throws if the node was silent, and still is. */
export async function checkNotSilent(url: string): Promise<void> {
  const since = silentSince.get(url);
  if (since === undefined) return;
  const isDue = performance.now() >= since + PROBE_INTERVAL_MILLIS;
  if (!isDue || !(await probe(url, SHORT_PROBE_MILLIS))) throw new Unresponsive(url);
}

/** Waits for something that the node sends, for as long as the node responds to probes. */
export function whileAlive<T>(url: string, awaited: Promise<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    let isOver = false;
    const check = async (): Promise<void> => {
      if (!(await probe(url, PROBE_MILLIS))) reject(new Unresponsive(url));
      else if (!isOver) timer.refresh();
    };
    const timer = unwatched(() => setTimeout(() => void check(), SILENCE_MILLIS).unref());
    void awaited.then(resolve, reject).finally(() => {
      isOver = true;
      clearTimeout(timer);
    });
  });
}

/** Whether a new request gets any reaction. The one that waits notices a node that has ended. */
function probe(url: string, millis: number): Promise<boolean> {
  const running = probes.get(url);
  if (running) return running;
  const started = new Promise<boolean>((resolve) => {
    const request = get(new URL("/v1/", url), { agent: false });
    const end = (isAlive: boolean): void => {
      clearTimeout(timer);
      resolve(isAlive);
      request.destroy();
    };
    // If this process was busy, the response may be waiting to be read.
    const timer = setTimeout(() => setTimeout(end, SHORT_PROBE_MILLIS / 2, false), millis);
    request.on("response", () => end(true)).on("error", () => end(true));
  }).then((isAlive) => {
    probes.delete(url);
    if (isAlive) silentSince.delete(url);
    else silentSince.set(url, performance.now());
    return isAlive;
  });
  probes.set(url, started);
  return started;
}
