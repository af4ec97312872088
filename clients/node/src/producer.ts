/**
 * Runs the generator of a stream, and records what it yields.
 *
 * A generator advances only when its consumer asks, and that may be waiting for a second call of
 * the stream. So while this process has such a call, the generator runs ahead. It does not run into
 * an effect or a payment that its consumer may never ask for.
 */

import { clearInterval, setInterval } from "node:timers";

import type { Definition } from "./definition.js";
import { warnOnce } from "./errors.js";
import type { Exchange } from "./exchange.js";
import { unwatched } from "./timeouts.js";
import { encodeResult } from "./values.js";

export type AnyGenerator<I = unknown, R = unknown> = AsyncGenerator<I, R> | Generator<I, R>;
type Step = IteratorResult<unknown, unknown>;

export const TAKES_NO_VALUE = "a cached or shared stream takes no value; make its tool `volatile`";
/** A consumer that keeps an item for so long is taken to wait for the second call. */
export const STALLED_MILLIS = 5000;

/** The streams that this process is producing, by their questions. */
export const producers = new Map<string, Producer>();

export class Producer {
  readonly #exchange: Exchange;
  readonly #generator: AnyGenerator;
  /** The steps that the consumer has not taken yet. */
  readonly #ahead: Promise<Step>[] = [];
  #last: Promise<unknown> = Promise.resolve();
  /** How many steps have been queued, and have not ended. */
  #openSteps = 0;
  /** Wakes the nested calls that wait for the consumer. */
  readonly #held = new Set<() => void>();
  #followers = 0;
  readonly #onUnfollowed: (() => void)[] = [];
  #runsAhead = false;
  #isWithdrawn = false;
  #isOver = false;
  #isClosed = false;

  constructor(exchange: Exchange, private readonly tool: Definition) {
    this.#exchange = exchange;
    exchange.beforeNestedCall = (inner, callers) => this.#holdBack(inner, callers);
    this.#generator = exchange.start() as AnyGenerator;
  }

  next(sent: unknown): Promise<Step> {
    if (sent !== undefined) {
      if (this.#ahead.length > 0) throw new TypeError(TAKES_NO_VALUE);
      this.#exchange.noteInput();
    }
    this.#held.forEach((wake) => wake());
    return this.#ahead.shift() ?? this.#step(() => this.#generator.next(sent));
  }

  throw(error: unknown): Promise<Step> {
    // The generator has gone past the item that the consumer has.
    if (this.#ahead.length > 0) throw error;
    // That is an ordinary way to end a stream, so there is no warning.
    this.withdraw();
    return this.#step(() => this.#generator.throw(error));
  }

  /** Runs ahead until the result is called. */
  follow(): () => void {
    this.#followers += 1;
    if (!this.#runsAhead) void this.#runAhead();
    return () => {
      this.#followers -= 1;
      if (this.#followers === 0) this.#onUnfollowed.splice(0).forEach((it) => it());
    };
  }

  /** Gives up the claim, once no other consumer of this process needs it. */
  async giveWay(): Promise<void> {
    if (this.#followers > 0) await new Promise<void>((resolve) => this.#onUnfollowed.push(resolve));
    if (!this.#isOver) this.withdraw();
  }

  /** Its consumer has been collected. */
  async abandon(): Promise<void> {
    await this.giveWay();
    this.#exchange.close();
  }

  /** Goes on unrecorded. */
  withdraw(): void {
    const request = this.#exchange.question.withoutPolicy;
    if (producers.get(request) === this) producers.delete(request);
    this.#isWithdrawn = true;
    this.#exchange.withdraw();
  }

  async close(): Promise<void> {
    this.#isOver = this.#isClosed = true;
    this.#held.forEach((wake) => wake());
    await this.#generator.return(undefined);
  }

  async #runAhead(): Promise<void> {
    this.#runsAhead = true;
    while (this.#followers > 0 && !this.#isOver && !this.#isWithdrawn) {
      this.#ahead.push(this.#step(() => this.#generator.next()));
      await this.#last;
    }
    this.#runsAhead = false;
  }

  /** Whether the generator is in a step that its consumer has not asked for. */
  get #isAhead(): boolean {
    return this.#openSteps > 0 && this.#openSteps <= this.#ahead.length;
  }

  /** `callers` are the runs between this one and the nested call. */
  async #holdBack(inner: Definition, callers: Exchange[]): Promise<void> {
    // If this stream costs money itself, a second run would cost more than going on.
    const isHarmless = inner.isMemoised && (!inner.isObserved || this.tool.isObserved);
    if (isHarmless || !this.#isAhead) return;
    const release = (): void => [this, ...callers].forEach((run) => run.withdraw());
    // With that call, none of them can be cached.
    if (!inner.isMemoised) release();
    const onStall = (): void => {
      release();
      warnOnce(
        `the stream \`${this.tool.name}\` runs a second time, and only one run is cached; close ` +
          "the first one, or read it to its end",
      );
    };
    for (const run of [this.#exchange, ...callers]) run.pauses.setPaused(true);
    while (this.#isAhead && !this.#isClosed) await this.#untilAsked(onStall);
    for (const run of [this.#exchange, ...callers]) run.pauses.setPaused(false);
    if (this.#isClosed) throw new Error(`the consumer of \`${this.tool.name}\` has left`);
  }

  #untilAsked(onStall: () => void): Promise<void> {
    return new Promise((resolve) => {
      const check = (): void => {
        if (this.#followers > 0 && !this.#isWithdrawn) onStall();
      };
      const timer = setInterval(check, STALLED_MILLIS).unref();
      const wake = (): void => {
        clearInterval(timer);
        this.#held.delete(wake);
        resolve();
      };
      this.#held.add(wake);
    });
  }

  #step(resume: () => Step | Promise<Step>): Promise<Step> {
    const exchange = this.#exchange;
    const advance = async (): Promise<Step> => {
      if (this.#isOver) return { done: true, value: undefined };
      exchange.pauses.setPaused(false);
      const { done, value } = await exchange.running(resume);
      if (!done) {
        const encoded = (): unknown => JSON.parse(encodeResult(value).json);
        const isRepeated = exchange.delivered.isRepeated(encoded);
        const copy = await exchange.emit(value);
        exchange.pauses.setPaused(true);
        if (isRepeated) return advance();
        // The generator may change the item before the consumer gets it.
        return { value: this.#runsAhead ? copy() : value };
      }
      this.#isOver = true;
      exchange.delivered.end();
      return { done, value: (await exchange.commit(value)).value };
    };
    this.#openSteps += 1;
    const step = unwatched(() => this.#last.then(advance).finally(() => (this.#openSteps -= 1)));
    this.#last = step.catch(() => {
      this.#isOver = true;
      exchange.close();
    });
    return step;
  }
}
