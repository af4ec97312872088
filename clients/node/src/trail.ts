/** What a run has read, asked and yielded. The next node must be told if the first one is lost. */

import { isDeepStrictEqual } from "node:util";

import { type Outcome, type Read, readLocally } from "./call.js";
import type { End } from "./end.js";
import { attach } from "./events.js";
import { type Made, repeat } from "./nested.js";
import type { Address } from "./node.js";
import { type Attached, inline } from "./values.js";

export class Trail {
  readonly reads: [Read, Promise<Outcome>][] = [];
  /** As JSON. */
  readonly items: string[] = [];
  readonly calls: Made[] = [];

  /** @param variable Gives the present value of a variable. */
  constructor(private readonly variable: (name: string) => string | null) {}

  /** Whether its files and variables are still as it has read them. */
  async hasPresentInputs(dir: string): Promise<boolean> {
    for (const [{ kind, path, name, value }, first] of this.reads) {
      if (name && this.variable(name) !== value) return false;
      const second = await (path === undefined ? first : readLocally(dir, kind, path));
      if (!isDeepStrictEqual(second.value, (await first).value)) return false;
    }
    return true;
  }

  /** Reads all inputs again. Returns whether they still have their values. */
  async repeatReads(track: (read: Read) => Promise<Outcome | undefined>): Promise<boolean> {
    let areSame = true;
    for (const [read, first] of this.reads) {
      if (!isDeepStrictEqual((await track(read))?.value, (await first).value)) areSame = false;
    }
    return areSame;
  }

  /** Whether all nested calls still have their answers. A claim comes to depend on them. */
  async repeatCalls(claim?: { address: Address; id: string }): Promise<boolean> {
    for (const made of this.calls) if (!(await repeat(made, claim, this.variable))) return false;
    return true;
  }

  /** Whether another run is known to have the items of this one, and this result. */
  isSameAs(items: unknown[] | undefined, end: End, result: Attached): boolean {
    const other = attach([items, end.value], Infinity).json;
    return "value" in end && other === `[[${this.items.join()}],${inline(result).json}]`;
  }
}
