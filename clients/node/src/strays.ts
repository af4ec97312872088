/**
 * Notices that a run gets the result of a call that is not nested in it.
 *
 * A queue may run a job in the promise chain of another caller. The run then lacks the inputs and
 * the age of the job's calls. Whatever the library, the end of such a call leads to settling a
 * promise of the run. So each promise remembers the last call that has led to it, as its *cause*.
 *
 * A semaphore wakes a run in the same way. But it hands over no data, or the run goes on to make
 * the same call itself.
 */

import { AsyncResource, createHook, executionAsyncResource } from "node:async_hooks";
import { inspect } from "node:util";
import v8 from "node:v8";

import { warnOnce } from "./errors.js";
import { type Run, running } from "./variants.js";

/** A call has given its caller a result, an item or an error. */
interface Cause {
  tool: string;
  caller?: Run;
  /** Whether its result is one of `TOKENS`. */
  isToken: boolean;
  /** Later ones have higher numbers. */
  number: number;
}

/** What is known of a promise or a deferred callback. */
interface Trace {
  /** The run that has made it. */
  owner?: Run;
  /** The number of the last cause before that. */
  made: number;
  cause?: Cause;
  /** The promise that it reacts to, until it has done so. */
  awaited?: object;
  /** Whether `then` has made it. A chain that serves as a lock passes results through those. */
  isDerived?: boolean;
  handed?: Handed;
}

/** What a promise hands over. A token may be that of a semaphore or pool, or a job's result. */
type Handed = "nothing" | "token" | "data";

/** The calls of others that have woken one run. */
export class Strays {
  readonly #withData = new Set<Cause>();
  /** The names of their tools. With nothing, a job may still have filled a list. */
  readonly #with = { token: new Set<string>(), nothing: new Set<string>() };
  readonly #called = new Set<string>();

  noteWake(cause: Cause, handed: Handed): void {
    if (handed === "data") this.#withData.add(cause);
    else this.#with[handed].add(cause.tool);
  }

  noteOwnCall(tool: string): void {
    this.#called.add(tool);
    this.#with.nothing.clear();
    if (present?.tool === tool) this.#withData.delete(present);
  }

  /** Or each run would keep the one before it. */
  clear(): void {
    this.#withData.clear();
  }

  /** A tool whose result the run may have used. `named` gives the tools that its code names. */
  suspect(named: () => string[]): string | undefined {
    const [first] = this.#withData;
    const { token, nothing } = this.#with;
    const uncalled = [...token, ...nothing].filter((it) => !this.#called.has(it));
    if (first || uncalled.length === 0) return first?.tool;
    return named().find((it) => uncalled.includes(it));
  }
}

/** Timers and sockets pass no cause on, since they serve whoever comes later. */
const DEFERRED = new Set(["Immediate", "TickObject", "Microtask"]);
/** A promise of what most semaphores hand over: nothing, or a function that releases them. */
const PERMIT = /^[^{]*\{\s*(undefined|(\[\s*\d+,\s*)?\[(Async)?Function)/;
/** Others hand over one of these. */
const TOKENS: unknown[] = [null, true, "1"];
const OF_TOKEN = /^[^{]*\{\s*(null|true|'1')/;
/** A pool hands over an instance of a class that results do not have, such as a connection. */
const RESOURCE = /^[^{]*\{\s*(\[(?!Object|Map|Set|Buffer|\w*Array)[A-Z]|[A-Z]\w* \{\})/;
const ARRAY = /^[^{]*\{\s*\[Array\]/;
const BRIEFLY = {
  depth: 0,
  colors: false,
  customInspect: false,
  maxArrayLength: 2,
  maxStringLength: 2,
};

/** As a base class, this lets a class add its private fields to any object. */
const Existing = function (object: object) {
  return object;
} as unknown as new (object: object) => object;

/** With a `WeakMap`, each `await` would take three times as long. */
class Traced extends Existing {
  readonly #trace: Trace;

  constructor(resource: object, trace: Trace) {
    super(resource);
    this.#trace = trace;
  }

  static of(resource: object): Trace | undefined {
    return #trace in resource ? resource.#trace : undefined;
  }
}

/** The cause of the code that is running. */
let present: Cause | undefined;
/** The last one, until all promises have reacted to it. */
let recent: Cause | undefined;
let count = 0;
let isTracing = false;

/** Follows causes until the result is called. */
export function traceCauses(): () => void {
  const stop = v8.promiseHooks.createHook({ init: onMade, settled: onSettled }) as () => void;
  const hook = createHook({
    init: (_id, type, _trigger, resource) => DEFERRED.has(type) && onMade(resource),
    before: beforeCallback,
    after: () => (present = undefined),
  }).enable();
  isTracing = true;
  return () => {
    stop();
    hook.disable();
    isTracing = false;
    present = undefined;
  };
}

/** `navigator.locks` would run a callback that has waited outside the run that has given it. */
export function keepContextInLocks(): void {
  const locks: unknown = globalThis.navigator?.locks;
  if (!locks) return;
  const bound = (it: unknown) => (typeof it === "function" ? AsyncResource.bind(it as never) : it);
  const apply = (request: () => unknown, manager: unknown, args: unknown[]): unknown =>
    Reflect.apply(request, manager, args.map(bound));
  const prototype = Object.getPrototypeOf(locks) as { request: () => unknown };
  prototype.request = new Proxy(prototype.request, { apply });
}

/** The present code is about to give the outcome of a call to its caller. */
export function noteOutcome(tool: string, caller: Run | undefined, result: unknown): void {
  if (!isTracing) return;
  // A tick that a microtask adds comes after all microtasks.
  if (!recent) queueMicrotask(() => process.nextTick(() => (recent = undefined)));
  present = recent = { tool, caller, isToken: TOKENS.includes(result), number: ++count };
}

/** A tool's function gets only its arguments from the code that starts or resumes it. */
export function forgetCause(): void {
  present = undefined;
}

export function warnOfStray(tool: string, inner: string, isForReplay: boolean): void {
  const fate = isForReplay ? "kept on the tape but in doubt" : "not cached";
  warnOnce(
    `this result of \`${tool}\` is ${fate}, because it may use a call of \`${inner}\` in ` +
      "another promise chain; wrap a queue's jobs in `AsyncResource.bind`, and share no promises",
  );
}

function onMade(resource: object, awaited?: object): void {
  if (Traced.of(resource)) return;
  const owner = running();
  // If the run goes on to wait for something else, the call has only given it its turn.
  const cause = present && awaited && isStray(present, owner) ? undefined : present;
  new Traced(resource, { owner, made: count, cause, awaited, isDerived: awaited !== undefined });
}

function onSettled(promise: object): void {
  const trace = Traced.of(promise);
  if (trace) trace.cause = present;
  // It is older than the hooks, as that of a call which has begun before any run.
  else if (recent) new Traced(promise, { made: 0, cause: recent });
}

function beforeCallback(): void {
  const own = Traced.of(executionAsyncResource());
  const awaited = own?.awaited;
  present = own?.cause;
  if (!awaited) return;
  own.awaited = undefined;
  const trace = Traced.of(awaited) ?? { made: count };
  const { cause, owner, made, isDerived } = trace;
  // A queue has waited for a job that is bound to its run, and passes on only that result.
  if (present && owner !== own.owner && isStray(present, owner)) present = undefined;
  if (!cause) return;

  const hasWoken = !isDerived && made < cause.number && isStray(cause, owner);
  const isNewer = cause.number > (present?.number ?? 0);
  if (hasWoken || (isNewer && isStray(cause, own.owner))) {
    const handed = (trace.handed ??= handedBy(awaited, cause));
    if (hasWoken) owner?.strays.noteWake(cause, handed);
    if (handed === "nothing" || (handed === "token" && hasWoken)) return;
  }
  if (isNewer) present = own.cause = cause;
}

function isStray({ caller }: Cause, run: Run | undefined): boolean {
  return run !== undefined && run.isMemoised && !run.isClosed && !caller?.isWithin(run);
}

function handedBy(promise: object, { isToken }: Cause): Handed {
  try {
    // Looking into a large object would take long.
    let text = inspect(promise, BRIEFLY);
    if (ARRAY.test(text)) text = inspect(promise, { ...BRIEFLY, depth: 1 });
    if (PERMIT.test(text)) return "nothing";
    return RESOURCE.test(text) || (!isToken && OF_TOKEN.test(text)) ? "token" : "data";
  } catch {
    // An exception in a hook would end the process.
    return "data";
  }
}
