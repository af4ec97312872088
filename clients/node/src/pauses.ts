/**
 * Measures how long a run stands still.
 *
 * An answer is dated at the end of its run, so the node adds that time to its age.
 */

// Not the global ones, which a test may have replaced.
import { clearInterval, setInterval } from "node:timers";

import { unwatched } from "./timeouts.js";

/** A busy machine can make a timer this late. */
const MIN_SUSPENSION_MILLIS = 20_000;
const BEAT_MILLIS = 1000;

/** As `performance.now`, which a test may have replaced. */
export function now(): number {
  return 1000 * process.uptime();
}

/** Its clock may stop while the machine sleeps. The node notices that itself. */
export class Pauses {
  #millis = 0;
  #began = 0;
  #since = 0;
  #isPaused = false;
  #timer?: NodeJS.Timeout;

  /** Counts the suspensions of this process, until `stop`. */
  start(): void {
    this.#began = this.#since = now();
    this.#timer = unwatched(() => setInterval(() => this.#beat(), BEAT_MILLIS).unref());
  }

  /** Says whether the run waits for the consumer of its stream. */
  setPaused(isPaused: boolean): void {
    this.#beat();
    this.#isPaused = isPaused;
  }

  /** Returns what a commit tells the node. */
  query(): string {
    this.#beat();
    return `paused=${this.#millis.toFixed()}&ran=${(this.#since - this.#began).toFixed()}`;
  }

  /** Not at a commit, which another node may have to get later. */
  stop(): void {
    clearInterval(this.#timer);
    this.#timer = undefined;
  }

  #beat(): void {
    if (!this.#timer) return;
    const gap = Math.max(0, now() - this.#since);
    if (this.#isPaused || gap > MIN_SUSPENSION_MILLIS) this.#millis += gap;
    this.#since += gap;
  }
}
