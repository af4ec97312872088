/** `tool`, and the two kinds of functions that it makes. */

import { clearInterval, setInterval } from "node:timers";

import type { Call } from "./call.js";
import type { Answer, Definition, Options, ToolFunction, ToolOptions } from "./definition.js";
import { define, keysOf, withOptions } from "./definition.js";
import { Exchange, type Found } from "./exchange.js";
import { now } from "./pauses.js";
import { type AnyGenerator, Producer, TAKES_NO_VALUE, producers } from "./producer.js";
import { noteOwnPromise, unwatched } from "./timeouts.js";
import { decode } from "./values.js";
import { tools } from "./walk.js";

interface Methods<A extends unknown[]> {
  /** The same tool with other options. */
  options(options: Options): this;
  /** The same tool with answers of its own. Sample 0 is the tool itself. */
  sample(number: number): this;
  /** Retracts the answer for these arguments. Returns whether there was one. */
  forget(...args: A): Promise<boolean>;
}

/** A function whose results are cached. */
export interface Tool<A extends unknown[], R> extends Methods<A> {
  (...args: A): Promise<R>;
  /** Calls the tool, and says where the result came from. */
  answer(...args: A): Promise<Answer<R>>;
}

/** A generator whose items and result are cached. */
export interface StreamTool<A extends unknown[], I, R> extends Methods<A> {
  (...args: A): AsyncGenerator<I, R, undefined>;
}

/** Caches a function or generator function. It gets a `Call` before its arguments. */
export function tool<A extends unknown[], I, R>(
  name: string,
  generator: (call: Call, ...args: A) => AnyGenerator<I, R>,
  options?: ToolOptions,
): StreamTool<A, I, R>;
export function tool<A extends unknown[], R>(
  name: string,
  toolFunction: (call: Call, ...args: A) => R,
  options?: ToolOptions,
): Tool<A, Awaited<R>>;
export function tool(name: string, toolFunction: ToolFunction, options: ToolOptions = {}): unknown {
  return wrap(define(name, toolFunction, options, tool));
}

function wrap(definition: Definition): object {
  const made = callable(definition);
  const { sample = 0, scope } = definition.options;
  const { fields, identity } = definition;
  const { followed } = identity;
  const origin = () => (followed ? "" : identity.present(true).text);
  const label = () => JSON.stringify([fields, keysOf(definition), sample, scope, origin()]);
  tools.set(made, { name: definition.name, label, followed });
  return made;
}

function callable(definition: Definition): object {
  const methods = {
    options: (options: Options) => wrap(withOptions(definition, options)),
    sample: (sample: number) => wrap(withOptions(definition, { sample })),
    forget: async (...args: unknown[]) => {
      const exchange = new Exchange(definition, args);
      // The node waits for a run under way, whose consumer may be this very caller.
      producers.get(exchange.question.withoutPolicy)?.withdraw();
      return exchange.forget();
    },
  };
  if (definition.isStream) {
    return Object.assign((...args: unknown[]) => stream(definition, args), methods);
  }
  const answer = async (...args: unknown[]) => {
    noteOwnPromise();
    const exchange = new Exchange(definition, args);
    try {
      return await exchange.withPermit(async () => {
        await exchange.lookUp();
        return exchange.answer ?? exchange.commit(await exchange.start());
      });
    } finally {
      exchange.close();
    }
  };
  const value = async (...args: unknown[]) => {
    noteOwnPromise();
    return (await answer(...args)).value;
  };
  return Object.assign(value, methods, { answer });
}

/** How often a call that waits for an item tells the run of its stream in this process. */
const ASK_MILLIS = 100;

/** Ends the streams that were dropped without `return`. Others may wait for them. */
const dropped = new FinalizationRegistry<Producer>((producer) => producer.abandon());

/** Returns a function that gives the next item of a hit, or of another caller's run. */
function reader(exchange: Exchange, consumer: Set<object | undefined>): () => Promise<Found> {
  const { delivered, question } = exchange;
  const other = (): Producer | undefined => {
    if (question.policy === "disabled") return undefined;
    const producer = producers.get(question.withoutPolicy);
    consumer.add(producer?.consumer.deref());
    return producer;
  };
  const lookUp = (): Promise<Found> => {
    const since = now();
    const ask = (): void => other()?.serve(exchange, since);
    ask();
    const timer = setInterval(ask, ASK_MILLIS).unref();
    return exchange.lookUp().finally(() => clearInterval(timer));
  };
  if (other()?.mayStrandCalls) {
    const held: unknown[] = (delivered.held = []);
    return async () => {
      if (!exchange.answer) await lookUp();
      return exchange.answer && held.length > 0 ? { item: decode(held.shift()) } : undefined;
    };
  }
  let followed: Producer | undefined;
  return async () => {
    const found = (await followed?.itemFor(exchange)) ?? (await lookUp());
    if (delivered.items.length === 1 && other()?.addFollower(exchange)) followed = other();
    return found;
  };
}

async function* stream(definition: Definition, args: unknown[]): AsyncGenerator<unknown, unknown> {
  // Only this generator refers to it, and those that have waited for its items.
  const consumer = new Set<object | undefined>();
  const exchange = new Exchange(definition, args);
  const request = exchange.question.withoutPolicy;
  const policy = exchange.question.policy ?? "normal";
  const read = reader(exchange, consumer);
  let producer: Producer | undefined;
  try {
    for (let next; (next = await unwatched(read));) {
      exchange.setAwaited(false);
      if ((yield next.item) !== undefined) throw new TypeError(TAKES_NO_VALUE);
      exchange.setAwaited(true);
    }
    if (exchange.answer) return exchange.answer.value;
    // An observation would be paid for, and then hardly begin with the same items.
    if (definition.isObserved) exchange.delivered.end();
    producer = new Producer(exchange, definition, new WeakRef(consumer));
    // Nobody waits for other runs, so they must not run ahead.
    const isShared = definition.isMemoised && ["normal", "once"].includes(policy);
    producer.isShared = isShared && exchange.claimId !== undefined;
    if (producer.isShared) producers.set(request, producer);
    dropped.register(consumer, producer, consumer);
    for (let step = producer.next(undefined); ;) {
      const next = await step;
      if (next.done) return next.value;
      let sent: unknown;
      try {
        exchange.setAwaited(false);
        sent = yield next.value;
        exchange.setAwaited(true);
      } catch (error) {
        step = producer.throw(error);
        continue;
      }
      step = producer.next(sent);
    }
  } finally {
    dropped.unregister(consumer);
    if (producers.get(request) === producer) producers.delete(request);
    exchange.withdraw();
    try {
      // What the generator calls while it is closed is nested too.
      if (producer) await producer.close();
    } finally {
      exchange.close();
    }
  }
}
