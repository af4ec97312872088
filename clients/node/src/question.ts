/** What a call asks the node, and whether a result still belongs to that question. */

import { createHash, randomUUID } from "node:crypto";
import { isAbsolute } from "node:path";
import { isDeepStrictEqual } from "node:util";

import { withoutRoot } from "./constants.js";
import {
  type Definition,
  type Overrides,
  describe,
  encodeArguments,
  keysOf,
  policyOf,
} from "./definition.js";
import { EvalmeshError, warnOnce } from "./errors.js";
import { namesIn } from "./facts.js";
import type { Present } from "./identity.js";
import { type Attached, type Plain, bytesIn } from "./values.js";

/** Tells the node for which calls the policy `once` decides together. */
const RUN = randomUUID();
/** The tapes and nodes on which that policy has decided to record. The next node must be told. */
const recording = new Set<string>();

/** Its requests are JSON without braces, and without the variables and the parent. */
export class Question {
  readonly policy?: string;
  readonly request: string;
  /** Whether it is a refresh whose key does not cover all that its result depends on. */
  readonly isUnrecordedRefresh: boolean = false;
  readonly #tool: Definition;
  readonly #args: unknown[];
  readonly #encoded: Plain;
  readonly #dir: string;
  readonly #tape?: string;
  readonly #identity: Present;
  readonly #keys: string[];
  /** The arguments, with the changes that the function is known to have made itself. */
  #expected: Attached;
  #digests?: string;

  /** @param tape That of the tool's caller, or else its own. */
  constructor(tool: Definition, args: unknown[], dir: string, tape: string | undefined) {
    this.#tool = tool;
    this.#args = args;
    this.#encoded = encodeArguments(tool, args);
    this.#expected = this.#encoded;
    this.#dir = dir;
    this.#tape = tape;
    this.#identity = tool.identity.present(tape !== undefined, false);
    this.policy = policyOf(tool.options);
    if (this.policy === "write-only") this.checkReach();
    const obstacle = this.#whyNotCached();
    if (obstacle) {
      warnOnce(`the tool \`${tool.name}\` is not cached, because ${obstacle}`);
      // It stays a refresh, which ends the answer that a replay finds.
      if (this.policy === "write-only") this.isUnrecordedRefresh = true;
      else if (this.policy !== "replay" && this.policy !== "once") this.policy = "disabled";
    }
    this.#keys = keysOf(tool, this.#encoded);
    this.request = this.#with(this.#identity.text, this.#keys, { policy: this.policy, tape });
  }

  noteClaim(): void {
    if (this.policy === "once" && this.#tool.isMemoised) recording.add(this.#store);
  }

  /** Whether the policy is `once`, and has decided to record. */
  get isRecording(): boolean {
    return this.policy === "once" && recording.has(this.#store);
  }

  get #store(): string {
    return JSON.stringify([this.#tape, process.env.EVALMESH_DATA, process.env.EVALMESH_API_URL]);
  }

  /** The same for all calls that may wait for each other, as a refresh does for a run. */
  get withoutPolicy(): string {
    const settings = { policy: undefined, tape: this.#tape };
    return this.#with(this.#identity.text, this.#keys, settings) + this.#digestsOfAttachments();
  }

  /** Whether both have one key and directory, whichever answers they accept. */
  isSameAs(other: Question): boolean {
    const keyOf = (it: Question) => {
      const rules = { policy: undefined, max_age: undefined, accept: undefined, run: undefined };
      return { ...(JSON.parse(`{${it.request}}`) as object), ...rules };
    };
    return this.arguments === other.arguments && isDeepStrictEqual(keyOf(this), keyOf(other));
  }

  /** The request that only looks the answer up. */
  get replayed(): string {
    return this.#with(this.#identity.text, this.#keys, { policy: "replay", tape: this.#tape });
  }

  /** A text that tells the arguments from others. It begins with their JSON. */
  get arguments(): string {
    return this.#encoded.json + this.#digestsOfAttachments();
  }

  /** What follows each of its requests. */
  get attachments(): Uint8Array[] {
    return this.#encoded.attachments;
  }

  #digestsOfAttachments(): string {
    const digest = (it: Uint8Array) => createHash("sha256").update(it).digest("hex");
    return (this.#digests ??= this.attachments.map(digest).join());
  }

  /** The arguments with the names of their parameters, by which the node knows a password. */
  get named(): [string, unknown][] {
    const names = namesIn(this.#tool.function);
    return this.#args.map((it, index) => [names[index + 1] ?? "", it]);
  }

  /** Those names, unless the arguments are wrapped because their number is another. */
  get parameters(): string | undefined {
    if (this.#args.length !== this.#tool.function.length - 1) return undefined;
    return this.named.map(([name]) => name).join();
  }

  /** The request for a node's answer of version 0.1. It may be stale, so it is not the default. */
  former(settings: Overrides = { policy: "replay" }): string | undefined {
    const { identity, key, isMemoised, isShared } = this.#tool;
    if (!isMemoised || isShared) return undefined;
    if (this.#tape !== undefined || !process.env.EVALMESH_OLD_ANSWERS) return undefined;
    return this.#with(identity.former, key ? [key.json] : [], settings);
  }

  /** The identity and keys of version 0.1 as JSON, if the call has a tape. */
  get formerKey(): string | undefined {
    const { identity, key, isMemoised } = this.#tool;
    if (!isMemoised || this.#tape === undefined) return undefined;
    const hasChanged = !!key && key.json !== this.#keys[0];
    const doubtful = hasChanged || this.#identity.failure !== undefined;
    const fields = JSON.stringify({ identity: identity.former, doubtful });
    return `{"keys":[${key?.json ?? ""}],${fields.slice(1)}`;
  }

  /** Throws if the caller may have changed the arguments. */
  checkArguments(): void {
    if (!this.#tool.isMemoised) return;
    const { json, attachments } = encodeArguments(this.#tool, this.#args);
    const expected = this.#expected;
    if (json !== expected.json || !isDeepStrictEqual(attachments, expected.attachments)) {
      throw new Error("its arguments were changed during the call; copy them before changing them");
    }
  }

  /** Throws if other calls may have an answer that this one, which must end it, cannot find. */
  checkReach(): void {
    if (this.#identity.failure === undefined) return;
    const what = `the answer of \`${this.#tool.name}\` cannot be found`;
    throw new EvalmeshError("node", `${what}, because ${this.#whyNotCached()}`);
  }

  #whyNotCached(): string | undefined {
    const [{ failure }, { hidden }] = [this.#identity, this.#encoded];
    if (failure !== undefined) {
      return (
        `what its code uses cannot be examined (${failure}); call it after its declarations, or ` +
        "add a `version`"
      );
    }
    if (!hidden || !this.#tool.isMemoised || this.#tool.key !== undefined) return undefined;
    return (
      `its arguments have ${hidden}; pass plain values, or add \`key: null\` if that does not ` +
      "affect its answers"
    );
  }

  /** Takes the arguments as they are now. Only the function has run since they were checked. */
  acceptArguments(): void {
    if (this.#tool.isMemoised) this.#expected = encodeArguments(this.#tool, this.#args);
  }

  /** Throws if the key no longer stands for the code. */
  checkCode(): void {
    if (this.#tool.identity.present(this.#tape !== undefined).text !== this.#identity.text) {
      throw new Error("a variable that it uses was changed during the call");
    }
    if (keysOf(this.#tool, this.#encoded).join() !== this.#keys.join()) {
      throw new Error("its key was changed during the call");
    }
  }

  /** Throws if a result is right only in this checkout. */
  checkResult(json: string): void {
    if (this.hasCheckout(json)) {
      throw new Error("it has the path of this checkout, and others share its key");
    }
  }

  /** Whether the same code may arrive at another path in another checkout. */
  mayBeOfCheckout(path: unknown): boolean {
    return typeof path === "string" && isAbsolute(path) && !!this.#tool.identity.repository;
  }

  /** Whether a result has a path in the repository, however the code has come by it. */
  hasRepository(result: Attached): boolean {
    const { repository } = this.#tool.identity;
    if (!repository || this.#tape !== undefined) return false;
    if (bytesIn(result).some((it) => it.includes(repository))) return true;
    return withoutRoot(result.json.replace(/\\[nrt]/g, " "), repository).includes("\0");
  }

  /** Whether JSON has the path of the checkout, which was left out of the key. */
  hasCheckout(json: string): boolean {
    const { root } = this.#identity;
    // An escape such as that of a line break would look like a part of the path.
    return !!root && withoutRoot(json.replace(/\\[nrt]/g, " "), root).includes("\0");
  }

  #with(identity: string, keys: string[], settings: Overrides): string {
    const described = describe(this.#tool, identity, keys, { ...settings, dir: this.#dir });
    const run = settings.policy === "once" || settings.tape ? `"run":"${RUN}",` : "";
    return `${described},${run}"arguments":${this.#encoded.json}`;
  }
}
