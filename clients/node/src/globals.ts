/** Describes the variables that no scope has, and what the project has made of built-in objects. */

import { types } from "node:util";

import type { Facts } from "./facts.js";
import { builtInMembers, isOfRuntime, isPlain, memberOf, nameOf } from "./objects.js";
import { META_ENV, type Path, importOf, isNative, textOf } from "./source.js";

/** What that needs of the walk. */
interface Walker {
  isTaped: boolean;
  describe(value: object, name: string): string;
  follow(value: unknown, rest: string[], user: Facts, name: string): string;
  leaveOut(name: string): string;
  isOwn(value: object): boolean;
  hasOwn(value: object): boolean;
  libraryOf(value: object): string | undefined;
  isLibrary(name: string, importer: Facts): boolean;
  noteLibrary(name: string): void;
}

const DYNAMIC = new Map([
  [META_ENV, "import.meta.env"],
  ["eval", "eval"],
  ["localStorage", "localStorage"],
  ["sessionStorage", "sessionStorage"],
]);
const READS_REGION =
  /\b(new Date|Date\.parse|Intl|[gs]et(Minutes|Hours|Da(te|y)|Month|FullYear))\b/;
const ASKS_FOR_REGION = /\b(Temporal\.Now\b|navigator\.language|Date\(\))/;
const FORMATS = /\.(toLocale|localeCompare|to(Date|Time)String|getTimezoneOffset)/;
let region: { variable?: string; text: string } | undefined;

export class Globals {
  readonly #walk: Walker;

  constructor(walk: Walker) {
    this.#walk = walk;
  }

  /** What the methods that a function names depend on, if they are those of built-in values. */
  behindMembers(facts: Facts): string[] {
    // `JSON.stringify` calls `toJSON`.
    facts.members ??= [...new Set(["toJSON", ...(facts.text.match(/(?<=\.)[\w$]+/g) ?? [])])];
    const texts = facts.members.flatMap(builtInMembers).map((it) => this.#extension(it));
    const hasRegion = [READS_REGION, ASKS_FOR_REGION, FORMATS].some((it) => it.test(facts.text));
    return hasRegion && !this.#walk.isTaped ? [...texts, presentRegion()] : texts;
  }

  describe([name, ...rest]: Path, facts: Facts): string {
    const dynamic = DYNAMIC.get(name);
    if (dynamic) return this.#walk.leaveOut(dynamic);
    const imported = importOf(name);
    if (imported !== undefined) return this.#import(imported, facts);
    if (name === "process" && rest[0] === "getBuiltinModule") {
      return this.#walk.leaveOut("process.getBuiltinModule()");
    }
    if (name === "process") return this.#walk.follow(process, rest, facts, name);
    if (name === "globalThis" || name === "global") {
      const [first, ...others] = rest;
      return first ? this.describe([first, ...others], facts) : this.#walk.leaveOut(name);
    }
    // Those of the runtime can be deleted, and are functions or not enumerable.
    const property = Object.getOwnPropertyDescriptor(globalThis, name);
    const value: unknown = property?.value;
    // A class does not capture the variable in the computed name of a member.
    const path = [name, ...rest].join(".");
    const isMemberName = /^class\b/.test(facts.text) && facts.text.includes(`[${path}]`);
    if (!property && isMemberName) return this.#walk.leaveOut(path);
    const get: unknown = property && Reflect.get(property, "get");
    if (typeof get === "function" && this.#walk.isOwn(get)) return this.#walk.describe(get, name);
    const isReplaced = typeof value === "function" && name !== "fetch" && this.#walk.isOwn(value);
    if (isReplaced && !this.#walk.isTaped) return this.#walk.follow(value, rest, facts, name);
    // Node makes these on first use.
    if (name === "crypto" || name === "performance") {
      return this.#extension(memberOf(globalThis[name], rest[0] ?? ""));
    }
    if (!property || value === undefined) return "";
    if (!property.enumerable && property.configurable && Object(value) === value) {
      return this.#hidden(value as object, [name, ...rest], facts);
    }
    if (typeof value === "function" && property.configurable) {
      if (name === "fetch") return this.#fetch(value);
      const library = this.#walk.libraryOf(value);
      if (library && isOfRuntime(name)) return "";
      if (library === "node" && nameOf(value) === name) return "";
    }
    return this.#walk.follow(value, rest, facts, name);
  }

  /** A global that is not enumerable, as the built-in ones are. */
  #hidden(value: object, [name, ...rest]: Path, facts: Facts): string {
    const [key = ""] = rest;
    if (name === "console") return "";
    if (name === "Reflect" && /Metadata/.test(key)) return this.#walk.leaveOut(`Reflect.${key}`);
    const member = Object.getOwnPropertyDescriptor(value, key);
    // No constant of the runtime can be changed.
    if (member?.writable && member.enumerable && typeof member.value !== "function") {
      return this.#walk.follow(member.value, rest.slice(1), facts, `${name}.${key}`);
    }
    if (typeof value === "function" || Symbol.toStringTag in value || !isPlain(value)) {
      // The functions of `Temporal` are one step further down.
      const inner: unknown = member?.value;
      const hasMembers = Object(inner) === inner;
      const below = hasMembers ? memberOf(inner as object, rest[1] ?? "") : undefined;
      return this.#extension(value) + this.#extension(inner) + this.#extension(below);
    }
    return this.#walk.follow(value, rest, facts, name);
  }

  /** What the project has put into a built-in object. A tape must replay under mocks. */
  #extension(value: unknown): string {
    if (typeof value !== "function" || isNative(textOf(value))) return "";
    if (!this.#walk.isOwn(value)) return "";
    const name = "a function that was put into a built-in object";
    if (!this.#walk.isTaped) return this.#walk.describe(value, name);
    this.#walk.leaveOut(name);
    return "";
  }

  /** Tests replace it. The answer of their stand-in must not reach the program. */
  #fetch(value: object): string {
    if (this.#walk.isTaped) return "";
    const isMock = types.isProxy(value) || "mock" in value;
    if (isMock) this.#walk.leaveOut("a mock of fetch");
    return isMock || this.#walk.hasOwn(value) ? this.#walk.describe(value, "fetch") : "";
  }

  #import(name: string, facts: Facts): string {
    if (!name) return this.#walk.leaveOut("import()");
    this.#walk.noteLibrary(name.split("/", name[0] === "@" ? 2 : 1).join("/"));
    facts.imports ??= new Map();
    if (!facts.imports.has(name)) {
      facts.imports.set(name, this.#walk.isLibrary(name, facts));
    }
    return facts.imports.get(name) ? "" : this.#walk.leaveOut(`import("${name}")`);
  }
}

/** The time zone and the language. */
function presentRegion(): string {
  if (!region || region.variable !== process.env.TZ) {
    const { timeZone, locale } = new Intl.DateTimeFormat().resolvedOptions();
    region = { variable: process.env.TZ, text: `${timeZone} ${locale}` };
  }
  return region.text;
}
