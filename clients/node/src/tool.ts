/** `tool`, and the two kinds of functions that it makes. */

import type { Call } from "./call.js";
import type { Answer, Definition, Options, ToolFunction, ToolOptions } from "./definition.js";
import { define, keysOf, withOptions } from "./definition.js";
import { warnOnce } from "./errors.js";
import { Exchange } from "./exchange.js";
import { unwatched } from "./timeouts.js";
import { encodeResult } from "./values.js";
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

type AnyGenerator<I = unknown, R = unknown> = AsyncGenerator<I, R> | Generator<I, R>;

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
  tools.set(made, { label, followed });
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
  const value = async (...args: unknown[]) => (await answer(...args)).value;
  return Object.assign(value, methods, { answer });
}

const TAKES_NO_VALUE = "a cached or shared stream takes no value; make its tool `volatile`";

/** The streams that this process is producing, by their questions. */
const producers = new Map<string, Producer>();

/** Ends the streams that were dropped without `return`. Others may wait for them. */
const dropped = new FinalizationRegistry<Producer>((producer) => producer.abandon());

async function* stream(definition: Definition, args: unknown[]): AsyncGenerator<unknown, unknown> {
  // Only this generator refers to it.
  const consumer = {};
  const exchange = new Exchange(definition, args);
  const request = exchange.question.withoutPolicy;
  // A generator advances only when its consumer asks, and that may be this very caller.
  const policy = exchange.question.policy ?? "normal";
  if (policy !== "disabled") void producers.get(request)?.runAhead();
  let producer: Producer | undefined;
  try {
    for (let next; (next = await unwatched(() => exchange.lookUp()));) {
      exchange.setAwaited(false);
      if ((yield next.item) !== undefined) throw new TypeError(TAKES_NO_VALUE);
      exchange.setAwaited(true);
    }
    if (exchange.answer) return exchange.answer.value;
    // An observation would be paid for, and then hardly begin with the same items.
    if (definition.isObserved) exchange.delivered.end();
    producer = new Producer(exchange, definition);
    // Nobody waits for other runs, so they must not run ahead.
    const isShared = definition.isMemoised && ["normal", "once"].includes(policy);
    if (isShared && exchange.hasClaim) producers.set(request, producer);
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
    exchange.close();
    await producer?.close();
  }
}

/** Even a quick consumer may take so long for all items. */
const MIN_PAUSE_MILLIS = 1000;

type Step = IteratorResult<unknown, unknown>;

/** Runs a generator, and records what it yields. */
class Producer {
  readonly #exchange: Exchange;
  readonly #generator: AnyGenerator;
  /** The steps that the consumer has not taken yet. */
  readonly #ahead: Promise<Step>[] = [];
  #last: Promise<unknown> = Promise.resolve();
  #isOver = false;
  #runsAhead = false;
  #pausedAt?: number;
  #pausedMillis = 0;

  constructor(exchange: Exchange, private readonly tool: Definition) {
    this.#exchange = exchange;
    this.#generator = exchange.start() as AnyGenerator;
  }

  next(sent: unknown): Promise<Step> {
    if (sent !== undefined) {
      if (this.#ahead.length > 0) throw new TypeError(TAKES_NO_VALUE);
      this.#exchange.noteInput();
    }
    return this.#ahead.shift() ?? this.#step(() => this.#generator.next(sent));
  }

  throw(error: unknown): Promise<Step> {
    // The generator has gone past the item that the consumer has.
    if (this.#ahead.length > 0) throw error;
    // That is an ordinary way to end a stream, so there is no warning.
    this.#exchange.withdraw();
    return this.#step(() => this.#generator.throw(error));
  }

  /** Runs to the end, without waiting for the consumer. */
  async runAhead(): Promise<void> {
    this.#runsAhead = true;
    while (!this.#isOver) {
      this.#ahead.push(this.#step(() => this.#generator.next()));
      await this.#last;
    }
  }

  /** Gives up the claim, unless it is running ahead for another consumer. */
  abandon(): void {
    const request = this.#exchange.question.withoutPolicy;
    if (producers.get(request) === this) producers.delete(request);
    if (!this.#runsAhead) this.#exchange.close();
  }

  /** Goes on unrecorded, unless it is running to its end anyway. */
  withdraw(): void {
    if (this.#runsAhead || this.#isOver) return;
    producers.delete(this.#exchange.question.withoutPolicy);
    this.#exchange.withdraw();
  }

  async close(): Promise<void> {
    this.#isOver = true;
    await this.#generator.return(undefined);
  }

  /** The answer is dated at its end, which the consumer has put off. */
  #checkAge(): void {
    const { name, options, isMemoised } = this.tool;
    const limit = Math.max(1000 * (options.maxAge ?? Infinity), MIN_PAUSE_MILLIS);
    if (!isMemoised || this.#exchange.isTaped || this.#pausedMillis <= limit) return;
    this.#exchange.noteVolatile();
    warnOnce(
      `the result of \`${name}\` is not cached, because its consumer has held it up for more ` +
        "than its `maxAge`",
    );
  }

  #step(resume: () => Step | Promise<Step>): Promise<Step> {
    const exchange = this.#exchange;
    const advance = async (): Promise<Step> => {
      if (this.#isOver) return { done: true, value: undefined };
      this.#pausedMillis += Date.now() - (this.#pausedAt ?? Date.now());
      const { done, value } = await exchange.running(resume);
      if (!done) {
        const encoded = (): unknown => JSON.parse(encodeResult(value).json);
        const isRepeated = exchange.delivered.isRepeated(encoded);
        const copy = await exchange.emit(value);
        this.#pausedAt = Date.now();
        if (isRepeated) return advance();
        // The generator may change the item before the consumer gets it.
        return { value: this.#runsAhead ? copy() : value };
      }
      this.#isOver = true;
      exchange.delivered.end();
      this.#checkAge();
      return { done, value: (await exchange.commit(value)).value };
    };
    const step = unwatched(() => this.#last.then(advance));
    this.#last = step.catch(() => {
      this.#isOver = true;
      exchange.close();
    });
    return step;
  }
}
