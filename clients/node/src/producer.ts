/**
 * Runs the generator of a stream, and records what it yields.
 *
 * A generator advances only when its consumer asks, and that may be waiting for a second call of
 * the stream. So that call may advance it too, or else gets a run of its own. Invariant: the
 * generator makes no step that none of its consumers has asked for.
 */

import { isDeepStrictEqual } from "node:util";

import type { Definition } from "./definition.js";
import { warnOnce } from "./errors.js";
import type { Exchange, Found } from "./exchange.js";
import { now } from "./pauses.js";
import { leaveTurnOfTimer, unwatched } from "./timeouts.js";
import { decode, encodeResult, inline } from "./values.js";

export type AnyGenerator<I = unknown, R = unknown> = AsyncGenerator<I, R> | Generator<I, R>;
type Step = IteratorResult<unknown, unknown>;

export const TAKES_NO_VALUE = "a cached or shared stream takes no value; make its tool `volatile`";
/** A consumer that keeps an item for so long is taken to wait for the second call. */
const STALLED_MILLIS = 5000;
/** The same if that call has items of an observation, and so fails without this run. */
const LONG_STALLED_MILLIS = 60_000;

/** The streams that this process is producing, by their questions. */
export const producers = new Map<string, Producer>();

export class Producer {
  /** Whether other calls may wait for it. */
  isShared = false;
  readonly #exchange: Exchange;
  readonly #generator: AnyGenerator;
  /** The steps that the consumer has not taken yet. */
  readonly #ahead: Promise<Step>[] = [];
  #last: Promise<unknown> = Promise.resolve();
  /** How many steps have been queued, and have not ended. */
  #openSteps = 0;
  #itemCount = 0;
  /** When the generator last gave an item. */
  #pausedAt = 0;
  #isOver = false;
  #hasFollowers = false;
  /** Whether the consumer has an item that the generator may still change. */
  #hasOriginal = false;

  constructor(
    exchange: Exchange,
    private readonly tool: Definition,
    readonly consumer: WeakRef<object>,
  ) {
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
    this.withdraw();
    return this.#step(() => this.#generator.throw(error));
  }

  /** Whether a call that begins now may get some items that it can neither go on from nor undo. */
  get mayStrandCalls(): boolean {
    return this.tool.isObserved && this.#exchange.hasInputs;
  }

  /** Takes on a call that has just got its first item, if that is from this run. */
  addFollower(waiting: Exchange): boolean {
    if (waiting.delivered.claim !== this.#exchange.claimId || this.#hasOriginal) return false;
    const { isObserved, options } = this.tool;
    // With other terms, the call may have hit an answer that this run is to replace.
    const hasSameTerms = options.maxAge === undefined && waiting.accept === this.#exchange.accept;
    const first = this.#exchange.sharedItems?.[0];
    if (!isObserved || !hasSameTerms || first === undefined) return false;
    const isSame = isDeepStrictEqual(decode(JSON.parse(first)), decode(waiting.delivered.items[0]));
    this.#hasFollowers ||= isSame;
    return isSame;
  }

  /**
   * The next item for such a call, or nothing if the node must give the rest. Once this run has an
   * input, the node keeps the items until the end, which the consumer may never ask for. But that
   * call has the same directory and variables, and has begun before any input was read.
   */
  async itemFor({ delivered }: Exchange): Promise<Found> {
    for (let items; (items = this.#exchange.sharedItems) && !this.#isOver;) {
      const json = items[delivered.items.length];
      if (json !== undefined) {
        delivered.anticipate(JSON.parse(json));
        return { item: decode(JSON.parse(json)) };
      }
      if (this.#openSteps > 0) await this.#last;
      else this.#stepAhead();
    }
    return undefined;
  }

  /** Another call of this process has been waiting for its next item since that time. */
  serve(waiting: Exchange, since: number): void {
    if (this.#isOver || this.#openSteps > 0) return;
    const { name, isObserved } = this.tool;
    const count = waiting.delivered.items.length;
    const patience = isObserved && count > 0 ? LONG_STALLED_MILLIS : STALLED_MILLIS;
    if (this.#mayStepAhead && count === this.#itemCount) {
      this.#stepAhead();
    } else if (now() - Math.max(since, this.#pausedAt) > patience) {
      this.withdraw();
      warnOnce(
        `the stream \`${name}\` runs a second time, and only one run is cached; close the first ` +
          "one, or read it to its end",
      );
    }
  }

  /** Its consumer has been collected. */
  abandon(): void {
    this.withdraw();
    this.#exchange.close();
  }

  /** Goes on unrecorded, unless it has ended. */
  withdraw(): void {
    const request = this.#exchange.question.withoutPolicy;
    if (producers.get(request) === this) producers.delete(request);
    if (!this.#isOver) this.#exchange.withdraw();
  }

  async close(): Promise<void> {
    this.#isOver = true;
    await this.#exchange.running(() => this.#generator.return(undefined));
  }

  /** Only a payment is worth that. A nested call may have an effect, which nobody can share. */
  get #mayStepAhead(): boolean {
    return this.isShared && this.tool.isObserved && !this.#exchange.hasChildren;
  }

  #stepAhead(): void {
    this.#ahead.push(this.#step(() => this.#generator.next()));
  }

  #step(resume: () => Step | Promise<Step>): Promise<Step> {
    const exchange = this.#exchange;
    const advance = async (): Promise<Step> => {
      if (this.#isOver) return { done: true, value: undefined };
      exchange.pauses.setPaused(false);
      const { done, value } = await exchange.running(resume);
      if (!done) {
        const encoded = (): unknown => JSON.parse(inline(encodeResult(value)).json);
        const isRepeated = exchange.delivered.isRepeated(encoded);
        const copy = await exchange.emit(value);
        // Without a node, a timer of the generator would seem to wake its consumer.
        await leaveTurnOfTimer();
        exchange.pauses.setPaused(true);
        this.#pausedAt = now();
        this.#itemCount += 1;
        if (isRepeated) return advance();
        // The generator may change the item while the consumer still uses it.
        this.#hasOriginal = !this.#mayStepAhead && !this.#hasFollowers;
        return { value: this.#hasOriginal ? value : copy() };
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
