/** Finds the project's code in objects whose data is not part of a key, for a walk. */

import { types } from "node:util";

import type { Texts } from "./constants.js";
import { belowTopLevel, factsOf, usesIn } from "./facts.js";
import { type Inspector, valueIn } from "./inspector.js";
import { changes, classOf, drains, entriesOf, isCollection, isIn, isPlain } from "./objects.js";
import { functionsIn, memberOf, nameOf } from "./objects.js";

/** What a search needs of the walk. */
interface Walker {
  /** What the code changes depends on the order of calls, and so does not count on a tape. */
  isTaped: boolean;
  describe(value: object, name: string): string;
  /** Whether a function is the project's, or wraps one. */
  hasOwn(value: object): boolean;
  ownClassOf(value: object): object | undefined;
}

/** Where a search is. */
interface Position {
  name: string;
  /** How much deeper it may go. */
  levels: number;
  /** Whether the code changes what is here. */
  isState: boolean;
}

/** A search for functions in one object. */
interface Search {
  found: string[];
  /** How many more entries it may look at. */
  left: number;
  seen: Set<object>;
  isInInstance: boolean;
}

/** How much of a mutable object is searched for functions at each call. */
const MAX_ENTRIES = 2000;
const MAX_LEVELS = 4;
/** A question to the inspector takes as long as so many entries. */
const ENTRIES_PER_QUESTION = 20;
/** Objects that have more than `MAX_ENTRIES` entries, and no function among the first ones. */
const largeData = new WeakSet<object>();

export class Held {
  readonly #inspector: Inspector;
  readonly #texts: Texts;
  readonly #walk: Walker;
  /** What `codeIn` has returned. */
  readonly #searched = new Map<object, string>();
  /** The classes of instances, and the functions in what the code changes. */
  readonly #last = new Set<object>();

  constructor(inspector: Inspector, texts: Texts, walk: Walker) {
    this.#inspector = inspector;
    this.#texts = texts;
    this.#walk = walk;
  }

  /** Describes the class of an object, and the functions in it. */
  codeIn(value: unknown, name: string): string {
    if (typeof value !== "object" || value === null) return "";
    let text = this.#searched.get(value);
    if (text !== undefined) return text;

    const type = this.#walk.ownClassOf(value);
    text = (type ? this.#walk.describe(type, name) : "") + this.#begin(value, name, false);
    this.#searched.set(value, text);
    return text;
  }

  /** For a value that the code may change, such as a registry or a cache. */
  noteState(value: unknown, name: string): void {
    if (this.#walk.isTaped) return;
    if (typeof value === "function" && this.#walk.hasOwn(value) && !this.#last.has(value)) {
      this.#last.add(value);
      // A registry may put a closure of its own around what it is given.
      for (const it of functionsIn(this.capturedBy(value))) this.noteState(it, name);
    }
    if (typeof value === "object" && value !== null) this.#begin(value, name, true);
  }

  /** The code that counts last, without what the `known` functions may have made while they ran. */
  takeLast(known: Map<object, unknown>): object[] {
    const found = [...this.#last].filter((it) => !known.has(it));
    this.#last.clear();
    if (found.length === 0) return [];
    const functions = [...known.keys()].filter((it) => typeof it === "function");
    const texts = functions.map((it) => factsOf(this.#inspector, it).text);
    return found.filter((it) => !texts.some((text) => isIn(text, it)));
  }

  #begin(value: object, name: string, isState: boolean): string {
    if (largeData.has(value)) return "";
    const isInInstance = this.#walk.ownClassOf(value) !== undefined;
    const search: Search = { found: [], left: MAX_ENTRIES, seen: new Set(), isInInstance };
    const last = this.#last.size;
    this.#search(value, { name, levels: MAX_LEVELS, isState }, search);
    const hasCode = search.found.length > 0 || this.#last.size > last;
    if (search.left < 0 && !hasCode) largeData.add(value);
    return search.found.join();
  }

  #search(owner: object, at: Position, search: Search): void {
    if (at.isState && this.#walk.isTaped) return;
    if (at.levels === 0 || search.seen.has(owner)) return;
    search.seen.add(owner);
    if (types.isProxy(owner)) {
      this.#search(this.#inspector.internals(owner).parts, at, search);
      return;
    }
    const type = this.#walk.ownClassOf(owner);
    const levels = at.levels - 1;
    if (type) {
      this.#last.add(type);
    } else if (!isCollection(owner) && !isPlain(owner)) {
      // The instances of libraries hold sockets and listeners, which come and go.
      if (classOf(owner)) return;
      this.#search(Object.getPrototypeOf(owner) as object, { ...at, levels }, search);
    }

    for (const [key, value] of type ? this.#fields(owner, type, search) : entriesOf(owner)) {
      if (--search.left < 0) return;
      if (typeof value !== "function" && (typeof value !== "object" || value === null)) continue;
      const step = typeof key === "string" || typeof key === "number" ? String(key) : "";
      const name = `${at.name}.${step}`;
      const methods = type && isCollection(value) ? this.#calledOn(type, step) : [];
      if (methods.some(drains)) continue;
      if (typeof value === "object") {
        // In a table, it matters which class is where. An instance may fill its fields later.
        const isInTable = !type && !at.isState && !search.isInInstance;
        const kind = isInTable && this.#walk.ownClassOf(value);
        if (kind) search.found.push(this.#texts.describe(step) + nameOf(kind));
        this.#search(value, { name, levels, isState: at.isState || methods.some(changes) }, search);
      } else if (type && isIn(factsOf(this.#inspector, type).text, value)) {
        search.left -= ENTRIES_PER_QUESTION;
        this.#search(this.capturedBy(value), { name, levels, isState: true }, search);
      } else if (at.isState) {
        this.noteState(value, name);
      } else if (this.#walk.hasOwn(value)) {
        const place = this.#texts.describe(name.slice(name.indexOf(".")));
        search.found.push(place + this.#walk.describe(value, name));
      }
    }
  }

  /** Those of an instance, with the private ones. */
  *#fields(owner: object, type: object, search: Search): Iterable<[unknown, unknown]> {
    yield* entriesOf(owner);
    if (isCollection(owner)) for (const it of Object.keys(owner)) yield [it, memberOf(owner, it)];
    if (!/\.#|\bextends\b/.test(factsOf(this.#inspector, type).text)) return;
    search.left -= ENTRIES_PER_QUESTION;
    yield* this.#inspector.internals(owner).fields;
  }

  /** The methods that a class calls on one of its fields. */
  #calledOn(type: object, field: string): string[] {
    const paths = usesIn(this.#inspector, factsOf(this.#inspector, type)).map((it) => it.path);
    return paths.filter(([of, it]) => of === "this" && it === field.replace("#", "_")).flat();
  }

  /** What a function has captured of a constructor or method. */
  capturedBy(value: object): unknown[] {
    const scopes = belowTopLevel(this.#inspector.internals(value).scopes);
    const uses = usesIn(this.#inspector, factsOf(this.#inspector, value));
    const scopeWith = (name: string) => scopes.find((it) => name in it.object);
    return uses.map(({ path: [name] }) => valueIn(scopeWith(name), name));
  }
}
