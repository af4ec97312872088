/**
 * The items that the caller of a stream has got from the node.
 *
 * They cannot be taken back. Whatever takes the place of their run must begin with the same ones.
 */

import { isDeepStrictEqual } from "node:util";

import { EvalmeshError } from "./errors.js";
import { decode } from "./values.js";

export class Delivered {
  items: unknown[] = [];
  /** If set, items collect here until the node has confirmed them. */
  held?: unknown[];
  /** The claim of the run that they are from, if the node has named one. */
  claim?: string;
  /** Those that must come again. */
  #due: unknown[] = [];
  /** If set, it collects the items of another run, until this side gets a claim. */
  others?: unknown[];

  constructor(private readonly tool: string) {}

  rewind(): void {
    this.#due = [...this.items];
    this.held?.splice(0);
  }

  /** Adds an item that the node has yet to send. */
  anticipate(item: unknown): void {
    this.items.push(item);
    this.#due.push(item);
  }

  /** Whether the caller has this item already. Throws if it has got another in its place. */
  isRepeated(item: () => unknown): boolean {
    if (this.#due.length === 0) return false;
    if (!isDeepStrictEqual(decode(this.#due.shift()), decode(item()))) throw this.#mismatch();
    return true;
  }

  /** Follows an event of the node. Returns whether it is an item that is not to be passed on. */
  skips(name: string, data: unknown): boolean {
    if (name === "claim") this.others = undefined;
    if (name === "env" || name === "restart") this.others?.splice(0);
    if (name === "item") this.others?.push(data);
    if (["env", "restart", "claim"].includes(name)) this.rewind();
    if (name === "joined") this.claim = (data as { claim: string }).claim;
    if (name === "end") this.end();
    if (name !== "item") return false;
    this.held?.push(data);
    return this.held !== undefined || this.isRepeated(() => data);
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
