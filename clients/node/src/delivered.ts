/**
 * The items that the caller of a stream has got from the node.
 *
 * They cannot be taken back. Whatever takes the place of their run must begin with the same ones.
 */

import { isDeepStrictEqual } from "node:util";

import { EvalmeshError } from "./errors.js";

export class Delivered {
  items: unknown[] = [];
  /** Those that must come again, the next one last. */
  #due: unknown[] = [];

  constructor(private readonly tool: string) {}

  rewind(): void {
    this.#due = [...this.items].reverse();
  }

  /** Whether the caller has this item already. Throws if it has got another in its place. */
  isRepeated(item: () => unknown): boolean {
    if (this.#due.length === 0) return false;
    if (!isDeepStrictEqual(this.#due.pop(), item())) throw this.#mismatch();
    return true;
  }

  /** Follows an event of the node. Returns whether it is an item that the caller has already. */
  skips(name: string, data: unknown): boolean {
    if (["env", "restart", "claim"].includes(name)) this.rewind();
    if (name === "end") this.end();
    return name === "item" && this.isRepeated(() => data);
  }

  end(): void {
    if (this.#due.length > 0) throw this.#mismatch();
    this.items = [];
  }

  #mismatch(): Error {
    const message =
      `the producer of the stream \`${this.tool}\` has failed, or its result does not hold for ` +
      "this caller, who has some of its items; call it again";
    return new EvalmeshError("node", message);
  }
}
