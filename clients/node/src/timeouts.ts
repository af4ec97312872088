/**
 * Notices the timeouts of running tools.
 *
 * JavaScript cannot cancel a call. One that has timed out may still end before its tool does, and
 * would then seem to have been used. Libraries build timeouts in many ways, but each needs a timer
 * to wake the tool while the call is open, or to abort a signal that the tool reads afterwards.
 */

import { createHook, executionAsyncResource } from "node:async_hooks";
import { inspect } from "node:util";
import v8 from "node:v8";

import { warnOnce } from "./errors.js";
import { current, running } from "./variants.js";

/** What timers have done to a run while it was waiting for a nested call or a read. */
export class Timing {
  /** Whether one of its calls was no quick hit on its own node. */
  #hasSlowCall = false;
  /** It may only have slept. */
  wasWoken = false;
  /** A race was decided without the call, or a timer has led to a rejection or an abort. */
  hasTimedOut = false;
  /** What it waits for, oldest first, each with the number of timers' turns before that began. */
  readonly #waits = new Map<object, number>();
  #endedWaits = 0;
  /** The number of timers' turns before its first wait. */
  #firstWait = Infinity;

  beginWait(awaited: object): void {
    this.#waits.set(awaited, turns);
    this.#firstWait = Math.min(this.#firstWait, turns);
  }

  endWait(awaited: object): void {
    if (this.#waits.delete(awaited)) this.#endedWaits += 1;
  }

  /** Returns what to call when the race is decided, as by a timer or an `AbortSignal`. */
  beginRace(): () => void {
    const ended = this.#endedWaits;
    return () => {
      const isWithoutCall = this.#waits.size > 0 && this.#endedWaits === ended;
      this.hasTimedOut ||= isWithoutCall || (isTurnOfTimer && this.wasWaiting());
    };
  }

  /** It has read a signal that a timer aborted in that turn. */
  noteAbort(turn: number): void {
    this.hasTimedOut ||= this.#firstWait < turn;
  }

  noteCall(origin: string | undefined, millis: number): void {
    const wasHeld = origin === "memory" || origin === "disk";
    if (!wasHeld || millis > MAX_HIT_MILLIS) this.#hasSlowCall = true;
  }

  /** Whether it was waiting before the present timer fired. */
  wasWaiting(): boolean {
    const [oldest = turns] = this.#waits.values();
    return oldest < turns;
  }

  get mayHaveTimedOut(): boolean {
    return this.hasTimedOut || (this.wasWoken && this.#hasSlowCall);
  }
}

/** The variable that marks such an entry of a tape. */
export const DOUBT = "a nested call may have timed out";

const BRIEFLY = { depth: 0, colors: false, customInspect: false, maxStringLength: 0 };
/** A hit that takes longer has waited, as for the run of another caller. */
const MAX_HIT_MILLIS = 100;

/** The callbacks to which timers have left their work. */
const deferred = new WeakSet();
let watchers = 0;
let stopHook: (() => void) | undefined;
/** Whether the present code is a timer's, or reacts to a promise that this has settled. */
let isTurnOfTimer = false;
let turns = 0;
let hasWrapped = false;

/** Looks for timeouts until the result is called. The hook costs a little for each promise. */
export function watchTimers(): () => void {
  if (watchers++ === 0) {
    if (!hasWrapped) {
      hasWrapped = true;
      wrapRaces();
      wrapSignals();
    }
    try {
      const stopSettled = v8.promiseHooks.onSettled(onSettled) as () => void;
      const hook = createHook({ init: onInit, before: beforeCallback }).enable();
      stopHook = () => {
        stopSettled();
        hook.disable();
      };
    } catch {
      // Other runtimes lack it. There, only a call that outlasts its tool is noticed.
    }
  }
  return () => {
    if (--watchers === 0) stopHook?.();
  };
}

export function warnOfTimer(tool: string, isForReplay: boolean): void {
  const fate = isForReplay ? "kept only for replays" : "not cached";
  warnOnce(
    `this result of \`${tool}\` is ${fate}, because a timer woke it or aborted its signal, ` +
      "or a race ended, during a nested call, as in a timeout; " +
      "if it only sleeps or limits a rate, do that in the inner tool",
  );
}

/** Runs the client's own work, whose timers and promises are not those of the calling tool. */
export function unwatched<T>(work: () => T): T {
  return current.run(undefined, work);
}

function isInTimer(): boolean {
  const resource = executionAsyncResource();
  return resource.constructor?.name === "Timeout" || deferred.has(resource);
}

function onInit(_id: number, type: string, _trigger: number, resource: object): void {
  if (type === "Immediate" && isTurnOfTimer) deferred.add(resource);
}

function beforeCallback(): void {
  if (isTurnOfTimer || !isInTimer()) return;
  isTurnOfTimer = true;
  turns += 1;
  // A tick that a microtask adds comes after all microtasks.
  queueMicrotask(() => process.nextTick(() => (isTurnOfTimer = false)));
}

function onSettled(promise: Promise<unknown>): void {
  if (!isTurnOfTimer) return;
  const timing = running()?.timing;
  if (!timing?.wasWaiting()) return;
  timing.wasWoken = true;
  // The hook comes before the promise has its state.
  queueMicrotask(() => (timing.hasTimedOut ||= isRejected(promise)));
}

/** A handler would hide an unhandled rejection. */
function isRejected(promise: Promise<unknown>): boolean {
  const text = inspect(promise, BRIEFLY);
  return /^[^{]*\{\s*<rejected>/.test(text);
}

/** An abort counts only when it is read, since the signal of a finished request expires too. */
function wrapSignals(): void {
  const turnOfAbort = new WeakMap<object, number>();
  const { prototype } = AbortSignal;
  const spy = (original: unknown, note: (signal: object) => void) =>
    new Proxy(original as () => unknown, {
      apply(method, signal: object, args): unknown {
        note(signal);
        return Reflect.apply(method, signal, args);
      },
    });
  const onAbort = (signal: object): void => {
    if (isTurnOfTimer) turnOfAbort.set(signal, turns);
  };
  const onRead = (signal: object): void => {
    const turn = turnOfAbort.get(signal);
    // Listeners that were left behind read it at once. `onSettled` sees those that wake the tool.
    if (turn === undefined || (isTurnOfTimer && turn === turns)) return;
    running()?.timing.noteAbort(turn);
  };
  for (const [name, note] of Object.entries({ dispatchEvent: onAbort, throwIfAborted: onRead })) {
    const method: unknown = Reflect.get(prototype, name);
    if (method) Reflect.set(prototype, name, spy(method, note));
  }
  for (const name of ["aborted", "reason"]) {
    const get = Reflect.getOwnPropertyDescriptor(prototype, name)?.get;
    if (get) Reflect.defineProperty(prototype, name, { get: spy(get, onRead) });
  }
}

function wrapRaces(): void {
  for (const name of ["race", "any"] as const) {
    const apply = (race: () => unknown, kind: unknown, args: unknown[]): Promise<unknown> => {
      const first = Reflect.apply(race, kind, args) as Promise<unknown>;
      const run = running();
      // A pool races many jobs, and goes on waiting for those that lose.
      const isPair = Array.isArray(args[0]) && args[0].length === 2;
      if (!run?.isMemoised || !isPair) return first;
      return first.finally(run.timing.beginRace());
    };
    Reflect.set(Promise, name, new Proxy(Reflect.get(Promise, name) as () => unknown, { apply }));
  }
}
