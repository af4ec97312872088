/** What tells one function from another in keys. */

import { createHash, randomUUID } from "node:crypto";

import { messageOf, warnOnce } from "./errors.js";
import { Inspector } from "./inspector.js";
import type { Home } from "./project.js";
import { isNative, textOf } from "./source.js";
import { type Code, type Root, Walk } from "./walk.js";

/** A walk over so many functions takes longer than many tools do. */
const LARGE = 500;

/** What the user has said of a tool. */
export interface Given {
  name: string;
  identity?: string;
  hasVersion: boolean;
  hasKey: boolean;
  isMemoised: boolean;
}

/** The identity at one moment. */
export interface Present {
  text: string;
  /** The path of the checkout, if the code has it. The text has not. */
  root?: string;
  /** Why the text lacks all that the function uses, so that no answer may be reused. */
  failure?: string;
}

export class Identity {
  /** The identity in version 0.1, under which its tapes have their entries. */
  readonly former: string;
  readonly #function: object;
  readonly #given: Given;
  readonly #home: Home;
  readonly #base: string;
  readonly #assigned = new Set<string>();

  constructor(toolFunction: object, given: Given, home: Home) {
    this.#function = toolFunction;
    this.#given = given;
    this.#home = home;
    this.#base = given.identity ?? `node:${home.stem}`;
    if (!given.hasVersion && isNative(textOf(toolFunction))) {
      throw new TypeError(`the tool \`${given.name}\` has no source, so it needs a version`);
    }
    const former = given.identity ?? `node:${home.formerStem}`;
    this.former = given.hasVersion ? former : `${former} ${sourceHash(toolFunction)}`;
  }

  get checkout(): string | undefined {
    return this.#home.root;
  }

  /** Where a walk begins, if the code is in the key. */
  get followed(): Root | undefined {
    const { name, hasVersion, hasKey, isMemoised } = this.#given;
    if (hasVersion || !isMemoised) return undefined;
    return { value: this.#function, way: { name, skipsCaptured: hasKey } };
  }

  /** As the code and its variables are now. Warns of what it must leave out, unless it is quiet. */
  present(isTaped: boolean, isQuiet = true): Present {
    const { name, identity, hasVersion, hasKey, isMemoised } = this.#given;
    if (!isMemoised) return { text: this.former };
    const place = identity === undefined ? ` in ${this.#home.name(isTaped)}` : "";
    if (hasVersion) return { text: this.#base + place };

    const { digest, unfollowed, hasRoot, size, failure } = this.#code(isTaped);
    if (size > LARGE && !isQuiet) {
      warnOnce(
        `the tool \`${name}\` uses more than ${LARGE} functions, perhaps of bundled libraries, ` +
          "so its calls are slow and an edit may not be noticed; add a `version`",
      );
    }
    if (unfollowed.length > 0 && !hasKey && !isQuiet) {
      warnOnce(
        `the tool \`${name}\` uses ${unfollowed.join(", ")}, which cannot be part of its key, so ` +
          "a change is not noticed; add `key: value`, or `key: null` if that does not affect its " +
          "answers",
      );
    }
    const text = `${this.#base}${place} =${digest}`;
    return { text, root: hasRoot ? this.#home.root : undefined, failure };
  }

  /** Its repository, if its clones share answers only because they are clones. */
  get repository(): string | undefined {
    const { identity, isMemoised } = this.#given;
    return identity === undefined && isMemoised ? this.#home.repository : undefined;
  }

  /** The other tools that its code uses. */
  namedTools(): string[] {
    return this.#code(false).named.filter((it) => it !== this.#given.name);
  }

  #code(isTaped: boolean): Examined {
    const inspector = Inspector.shared();
    if (!inspector) return this.#ownText("this runtime has no inspector");
    const way = { name: this.#given.name, skipsCaptured: this.#given.hasKey };
    try {
      return new Walk(inspector, this.#home, this.#assigned, isTaped).from(this.#function, way);
    } catch (error) {
      return failed(messageOf(error));
    }
  }

  #ownText(reason: string): Code {
    const unfollowed = [`outer variables, perhaps (${reason})`];
    return { digest: sourceHash(this.#function), unfollowed, hasRoot: false, size: 1, named: [] };
  }
}

type Examined = Code & Pick<Present, "failure">;

/** No other call gets this digest, whatever its policy is. */
function failed(failure: string): Examined {
  return { digest: randomUUID(), unfollowed: [], hasRoot: false, size: 1, named: [], failure };
}

function sourceHash(toolFunction: object): string {
  return createHash("sha256").update(textOf(toolFunction)).digest("hex").slice(0, 32);
}
