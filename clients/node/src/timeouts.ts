/**
 * Notices the timeouts of running tools.
 *
 * JavaScript cannot cancel a call. One that has timed out may still end before its tool does, and
 * would then seem to have been used. So a timer counts as a timeout if it decides a `Promise.race`
 * or `Promise.any`, or settles a promise in any other way than a plain sleep does.
 */

import { executionAsyncResource } from "node:async_hooks";
import v8 from "node:v8";

import { running } from "./variants.js";

/** The fields of Node's `Timeout`. */
interface Timer {
  _onTimeout?: (() => void) | null;
  _timerArgs?: unknown[];
  _repeat?: number | null;
}

/** How `resolve` prints, or a function that only calls it. */
const ENDS_SLEEP = /^function \(\) \{ \[native code\] \}$|^\(\)\s*=>[\s{]*resolve\(\)[\s;}]*$/;

let watchers = 0;
let stopHook: (() => void) | undefined;
/** Whether the present code is a timer's, or reacts to a promise that this has settled. */
let isTurnOfTimer = false;
let hasWrappedRaces = false;

/** Looks for timeouts until the result is called. The hook costs a little for each promise. */
export function watchTimers(): () => void {
  if (watchers++ === 0) {
    wrapRaces();
    try {
      stopHook = v8.promiseHooks.onSettled(onSettled) as () => void;
    } catch {
      // Other runtimes lack it. There, only a call that outlasts its tool is noticed.
    }
  }
  return () => {
    if (--watchers === 0) stopHook?.();
  };
}

function onSettled(): void {
  const timer: Timer = executionAsyncResource();
  if (!timer._onTimeout || timer._repeat) return;
  const hasValue = timer._timerArgs?.[0] !== undefined;
  if (hasValue || !ENDS_SLEEP.test(String(timer._onTimeout))) running()?.noteTimeout();
  if (isTurnOfTimer) return;
  isTurnOfTimer = true;
  // A tick that a microtask adds comes after all microtasks.
  queueMicrotask(() => process.nextTick(() => (isTurnOfTimer = false)));
}

function wrapRaces(): void {
  if (hasWrappedRaces) return;
  hasWrappedRaces = true;
  for (const name of ["race", "any"] as const) {
    const apply = (race: () => unknown, kind: unknown, args: unknown[]): Promise<unknown> => {
      const first = Reflect.apply(race, kind, args) as Promise<unknown>;
      const run = running();
      return run?.isMemoised ? first.finally(() => isTurnOfTimer && run.noteTimeout()) : first;
    };
    Reflect.set(Promise, name, new Proxy(Reflect.get(Promise, name) as () => unknown, { apply }));
  }
}
