/**
 * Notices the timeouts of running tools.
 *
 * JavaScript cannot cancel a call. One that has timed out may still end before its tool does, and
 * would then seem to have been used. Libraries build timeouts in many ways, but each needs a timer
 * to fire while the call is open. So any timer of the run counts, if one of its calls was slow.
 */

import { createHook, executionAsyncResource } from "node:async_hooks";
import { getEventListeners } from "node:events";
import { setImmediate } from "node:timers";
import { inspect } from "node:util";
import v8 from "node:v8";

import { warnOnce } from "./errors.js";
import { keepContextInLocks, traceCauses } from "./strays.js";
import { current, running } from "./variants.js";

/** What timers have done to a run while it was waiting for a nested call or a read. */
export class Timing {
  /** Whether one of its calls was no quick hit on its own node. */
  #hasSlowCall = false;
  /** Whether a timer has fired during a call. The run may only have slept. */
  #hasTimerFired = false;
  /** The signals that it has read, as every API does before it listens to one. */
  readonly signals = new WeakSet();
  /** The listeners that it has added to signals, other than through Node's own APIs. */
  readonly listeners = new WeakSet();
  /** A race was decided without the call, or a timer has led to a rejection or an abort. */
  hasTimedOut = false;
  /** No call has ended during a race. The winner may still be made from an earlier one. */
  #hasRacedWithoutCall = false;
  /** The promises that its calls have returned. */
  readonly promises = new WeakSet();
  /** What it waits for, oldest first, each with the number of timers' turns before that began. */
  readonly #waits = new Map<object, number>();
  #endedWaits = 0;
  /** Those waits that are for tools and programs. */
  readonly #calls = new Set<object>();
  /** Whether any timer of the process has fired during one that has ended. */
  #hasMetTimer = false;

  beginWait(awaited: object): void {
    this.#waits.set(awaited, turns);
  }

  beginCall(call: object): void {
    this.beginWait(call);
    this.#calls.add(call);
  }

  endWait(awaited: object): void {
    this.#hasMetTimer ||= this.wasCalling();
    this.#calls.delete(awaited);
    if (this.#waits.delete(awaited)) this.#endedWaits += 1;
  }

  /** Returns what to call when the race is decided, as by a timer or an `AbortSignal`. */
  beginRace(): () => void {
    const ended = this.#endedWaits;
    return () => {
      const isWithoutCall = this.#waits.size > 0 && this.#endedWaits === ended;
      this.#hasRacedWithoutCall ||= isWithoutCall;
      this.hasTimedOut ||= (isWithoutCall && ended === 0) || (isTurnOfTimer && this.wasWaiting());
    };
  }

  /** The present timer is its own, or wakes it. */
  noteTimer(): void {
    this.#hasTimerFired ||= this.wasCalling();
  }

  /** It has read a signal that a timer has aborted. An earlier call may have used up the time. */
  noteAbort(wasDuringCall: boolean): void {
    this.#hasTimerFired = true;
    this.hasTimedOut ||= wasDuringCall;
  }

  /** The same, if it is not known which timer that was. */
  noteSilentAbort(): void {
    this.noteAbort(this.#hasMetTimer || this.wasCalling());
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

  /** As `wasWaiting`, but not for a read. */
  wasCalling(): boolean {
    const [oldest] = this.#calls;
    return oldest !== undefined && (this.#waits.get(oldest) ?? turns) < turns;
  }

  get isCalling(): boolean {
    return this.#calls.size > 0;
  }

  get mayHaveTimedOut(): boolean {
    const mayBeLate = this.#hasTimerFired && this.#hasSlowCall;
    return this.hasTimedOut || this.#hasRacedWithoutCall || mayBeLate;
  }
}

/** The variable that marks such an entry of a tape. */
export const DOUBT = "a nested call may have timed out";

const BRIEFLY = { depth: 0, colors: false, customInspect: false, maxStringLength: 0 };
/** A hit that takes longer has waited, as for the run of another caller. */
const MAX_HIT_MILLIS = 100;

/** The callbacks to which timers have left their work. */
const deferred = new WeakSet();
/** The timers that runs have set, and where. */
const timers = new WeakMap<object, { timing: Timing; stack?: unknown }>();
/**
 * The signals that timers have aborted. Node sends no event to one without listeners, so reasons
 * are keys too. A signal of `AbortSignal.any` has the reason of its source.
 */
const aborts = new WeakMap<object, { turn: number; calling: Timing[] }>();
/** The signals and reasons of aborts that were seen, and were not those of timers. */
const byOtherCode = new WeakSet();
/** The key for all reasons that are no objects. */
const PRIMITIVE_REASON = {};
const watched = new Set<Timing>();
/** Grows whenever a promise is made or settled, or a callback is scheduled. */
let activity = 0;
let stopHook: (() => void) | undefined;
/** Whether the present code is a timer's, or reacts to a promise that this has settled. */
let isTurnOfTimer = false;
let turns = 0;
let newestResource: object | undefined;
let hasWrapped = false;

/** Looks for timeouts until the result is called. The hook costs a little for each promise. */
export function watchTimers(timing: Timing): () => void {
  if (watched.size === 0) {
    if (!hasWrapped) {
      hasWrapped = true;
      wrapRaces();
      wrapSignals();
      keepContextInLocks();
    }
    try {
      const stopSettled = v8.promiseHooks.onSettled(onSettled) as () => void;
      const hook = createHook({ init: onInit, before: beforeCallback }).enable();
      const stopTracing = traceCauses();
      stopHook = () => {
        stopTracing();
        stopSettled();
        hook.disable();
        newestResource = undefined;
      };
    } catch {
      // Other runtimes lack it. There, only a call that outlasts its tool is noticed.
    }
  }
  watched.add(timing);
  return () => {
    if (watched.delete(timing) && watched.size === 0) stopHook?.();
  };
}

export function warnOfTimer(tool: string, isForReplay: boolean): void {
  const fate = isForReplay ? "kept on the tape but in doubt" : "not cached";
  warnOnce(
    `this result of \`${tool}\` is ${fate}, because a timer fired ` +
      "or a race ended during a nested call, as in a timeout; " +
      "if it only sleeps or limits a rate, do that in the inner tool",
  );
}

/** Runs the client's own work, whose timers and promises are not those of the calling tool. */
export function unwatched<T>(work: () => T): T {
  return current.run(undefined, work);
}

/** Ends outside the turn of any timer, as a request to the node does. */
export async function leaveTurnOfTimer(): Promise<void> {
  if (isTurnOfTimer) await new Promise((resolve) => deferred.delete(setImmediate(resolve)));
}

/** The first statement of a call's async function, whose promise has thus just been made. */
export function noteOwnPromise(): void {
  if (newestResource) running()?.timing.promises.add(newestResource);
}

function onInit(_id: number, type: string, _trigger: number, resource: object): void {
  activity += 1;
  newestResource = resource;
  if (type === "Immediate" && isTurnOfTimer) deferred.add(resource);
  const timing = type === "Timeout" && running()?.timing;
  if (!timing) return;
  const timer = { timing };
  Error.captureStackTrace(timer, onInit);
  timers.set(resource, timer);
}

function beforeCallback(): void {
  const resource = executionAsyncResource();
  if (resource.constructor?.name !== "Timeout" && !deferred.has(resource)) return;
  if (!isTurnOfTimer) beginTurn();
  const timer = timers.get(resource);
  if (timer?.timing.wasCalling() && !isOfRuntime(String(timer.stack))) timer.timing.noteTimer();
}

/** Whether Node itself has set a timer or listener. That counts only if it wakes a run. */
function isOfRuntime(stack: string): boolean {
  const frames = stack.split("\n").slice(1);
  // Another copy of this package adds a frame of its own.
  const passesOn =
    /node:(internal\/)?(async_hooks|timers|event_target|child_process)|addAbortListener|\blisten .*timeouts\./;
  const setter = frames.find((it) => !passesOn.test(it));
  return /[( ]node:|node_modules.undici/.test(setter ?? "");
}

function beginTurn(): void {
  isTurnOfTimer = true;
  turns += 1;
  // A tick that a microtask adds comes after all microtasks.
  queueMicrotask(() => process.nextTick(() => (isTurnOfTimer = false)));
}

function onSettled(promise: Promise<unknown>): void {
  activity += 1;
  if (!isTurnOfTimer) return;
  const timing = running()?.timing;
  if (!timing?.wasWaiting()) return;
  timing.noteTimer();
  // The hook comes before the promise has its state.
  queueMicrotask(() => (timing.hasTimedOut ||= stateOf(promise) === "rejected"));
}

/** A handler would hide an unhandled rejection. */
function stateOf(promise: unknown): string {
  return /^[^{]*\{\s*<(pending|rejected)>/.exec(inspect(promise, BRIEFLY))?.[1] ?? "fulfilled";
}

/** Whether a race may be one against a deadline. */
function mayDropCall(entries: object[], { promises }: Timing): boolean {
  const calls = entries.filter((it) => promises.has(it));
  // The first entry wins if it is there, whatever the timing of the others.
  if (calls[0] === entries[0] && stateOf(entries[0]) === "fulfilled") return false;
  // A pool races many jobs, and goes on waiting for those that lose.
  return entries.length === 2 || (calls.length > 0 && calls.length < entries.length);
}

/** Notes that the present timer aborts a signal. Returns the runs that are in a call. */
function noteAbortByTimer(key: object): Timing[] {
  const calling = [...watched].filter((it) => it.wasCalling());
  aborts.set(key, { turn: turns, calling });
  return calling;
}

function keyOfReason(reason: unknown): object {
  return Object(reason) === reason ? (reason as object) : PRIMITIVE_REASON;
}

/** `reason` is that of the signal, and `undefined` unless it is aborted. */
function noteRead(timing: Timing, signal: object, reason: unknown): void {
  timing.signals.add(signal);
  if (reason === undefined && !aborts.has(signal)) return;
  const abort = aborts.get(signal) ?? aborts.get(keyOfReason(reason));
  if (!abort) {
    const isTimeout = reason instanceof DOMException && reason.name === "TimeoutError";
    const isExplained = byOtherCode.has(signal) || byOtherCode.has(keyOfReason(reason));
    if (isTimeout || !isExplained) timing.noteSilentAbort();
    return;
  }
  // Listeners that were left behind read it at once.
  if (!(isTurnOfTimer && abort.turn === turns)) timing.noteAbort(abort.calling.includes(timing));
}

/** The signal of a finished request expires too, but that starts no work and nobody reads it. */
function wrapSignals(): void {
  const { prototype } = AbortSignal;
  const getReason = Reflect.getOwnPropertyDescriptor(prototype, "reason")?.get;
  const abort = (method: () => unknown, controller: AbortController, args: unknown[]): unknown => {
    const result: unknown = Reflect.apply(method, controller, args);
    const key = keyOfReason(getReason?.call(controller.signal));
    if (isTurnOfTimer) noteAbortByTimer(key);
    else byOtherCode.add(key === PRIMITIVE_REASON ? controller.signal : key);
    return result;
  };
  const ofController = Reflect.get(AbortController.prototype, "abort") as () => unknown;
  Reflect.set(AbortController.prototype, "abort", new Proxy(ofController, { apply: abort }));
  const dispatch = (method: () => unknown, signal: object, args: unknown[]): unknown => {
    if (!isTurnOfTimer) return Reflect.apply(method, signal, args);
    const calling = noteAbortByTimer(signal);
    const listeners = listenersOf(signal as AbortSignal);
    const before = activity;
    const result: unknown = Reflect.apply(method, signal, args);
    for (const timing of calling) {
      const hasStartedWork = activity > before && timing.signals.has(signal);
      if (hasStartedWork || listeners.some((it) => timing.listeners.has(it))) timing.noteTimer();
    }
    return result;
  };
  const read = (method: () => unknown, signal: object, args: unknown[]): unknown => {
    const timing = running()?.timing;
    if (timing) noteRead(timing, signal, getReason?.call(signal));
    return Reflect.apply(method, signal, args);
  };
  const listen = (method: () => unknown, signal: object, args: unknown[]): unknown => {
    const timing = running()?.timing;
    if (timing && args[1] instanceof Object) {
      const site: { stack?: unknown } = {};
      Error.captureStackTrace(site, listen);
      if (!isOfRuntime(String(site.stack))) timing.listeners.add(args[1]);
    }
    return Reflect.apply(method, signal, args);
  };
  const methods = { dispatchEvent: dispatch, throwIfAborted: read, addEventListener: listen };
  for (const [name, apply] of Object.entries(methods)) {
    const method = Reflect.get(prototype, name) as (() => unknown) | undefined;
    if (method) Reflect.set(prototype, name, new Proxy(method, { apply }));
  }
  for (const name of ["aborted", "reason"]) {
    const get = Reflect.getOwnPropertyDescriptor(prototype, name)?.get;
    if (get) Reflect.defineProperty(prototype, name, { get: new Proxy(get, { apply: read }) });
  }
}

function listenersOf(signal: AbortSignal): object[] {
  try {
    return getEventListeners(signal, "abort");
  } catch {
    // The class may be that of a polyfill.
    return [];
  }
}

/** An iterator can be read only once. */
function* noting<T>(items: Iterable<T>, seen: T[]): Generator<T> {
  for (const item of items) {
    seen.push(item);
    yield item;
  }
}

function wrapRaces(): void {
  for (const name of ["race", "any"] as const) {
    const apply = (race: () => unknown, kind: unknown, args: unknown[]): Promise<unknown> => {
      const run = running();
      const entries = Array.isArray(args[0]) ? (args[0] as object[]) : [];
      const isOther = run?.isMemoised && entries !== args[0] && Symbol.iterator in Object(args[0]);
      const given = isOther ? [noting(args[0] as Iterable<object>, entries)] : args;
      const first = Reflect.apply(race, kind, given) as Promise<unknown>;
      if (!run?.isMemoised || !mayDropCall(entries, run.timing)) return first;
      return first.finally(run.timing.beginRace());
    };
    Reflect.set(Promise, name, new Proxy(Reflect.get(Promise, name) as () => unknown, { apply }));
  }
}
