/**
 * Hashes a function with the project's functions, classes, constants and wrappers that it uses.
 *
 * Each value becomes a text. A function of the project gets a number, and is described once, in the
 * order in which it was found. One of a library counts by its file and name. Variables count with
 * their present values, since the inspector does not tell `const` from `let`.
 *
 * A mutable object is left out, but the code of the project that it holds is not.
 */

import { createHash } from "node:crypto";
import { inspect, parseArgs, types } from "node:util";
import { Worker } from "node:worker_threads";

import { SECRET, Texts } from "./constants.js";
import { type Facts, belowTopLevel, factsOf, isCaptured, mayBeTopLevel } from "./facts.js";
import { scopeOf, usesIn } from "./facts.js";
import { Globals } from "./globals.js";
import { Held } from "./held.js";
import { type Inspector, type Internals, type Scope, UNINITIALIZED, valueIn } from "./inspector.js";
import { addedTo, changes, classOf, drains, exportedName, isCollection } from "./objects.js";
import { isModule, isPlain, nameOf, nativeName, propertyOf, staticsOf } from "./objects.js";
import { addedToProcess, functionsIn, idOf, isMethodIn, mixinsOf, ownerOf } from "./objects.js";
import { type Home, pathInPackage } from "./project.js";
import { setUpsOf } from "./setups.js";
import type { Path, Use } from "./source.js";
import { ENTRY, isArrow, isNative } from "./source.js";

/** The result of a walk. */
export interface Code {
  digest: string;
  /** The names of what the digest must leave out. */
  unfollowed: string[];
  /** Whether the code knows the path of the project. The digest has not. */
  hasRoot: boolean;
  /** The number of functions and frozen objects. */
  size: number;
  /** The tools that it reaches without going through another. */
  named: string[];
}

/** How a value was reached. */
interface Way {
  /** What warnings call it. */
  name: string;
  /** Whether a `key` stands for the values that this function has captured. */
  skipsCaptured?: boolean;
  /** The scope of the variable, since another one may have its name. */
  scope?: string;
}

/** The function of a tool. */
export interface Root {
  value: object;
  way: Way;
}

/**
 * What stands for each tool in the keys of others. The node follows a nested call, but a queue or a
 * shared promise may make the call elsewhere. So the code counts too, unless it has a version.
 */
export const tools = new WeakMap<object, { name: string; label: () => string; followed?: Root }>();

/** In a bundle, libraries look like the project's code. */
const MAX_VALUES = 2000;
/** How many functions of libraries may be composed to one, as in a long pipeline. */
const MAX_COMPOSED = 64;
/** Not for `call`, `apply`, `bind` and the helpers of compilers, such as `__awaiter`. */
const PASSES_THIS = /this\[|(= ?|\.\.\.|(?<!call|apply|bind|__\w+)\()this(?![.\w]| instanceof)/;
const OF_TOOL = ["options", "sample", "forget", "answer"];
const INPUTS_OF_PROCESS = ["env", "argv", "cwd"];
const READS_INPUTS = new Map<unknown, string>([
  [parseArgs, "process.argv"],
  [Worker, "the script of a Worker"],
]);

export class Walk {
  readonly #inspector: Inspector;
  readonly #home: Home;
  readonly #texts: Texts;
  readonly #unfollowed = new Set<string>();
  readonly #numbers = new Map<object, number>();
  /** Different symbols can have one description. */
  readonly #symbols: symbol[] = [];
  readonly #pending: (() => string)[] = [];
  readonly #held: Held;
  readonly #globals: Globals;
  /** The functions of other tools. They come after all else, since they warn themselves. */
  readonly #otherTools: Root[] = [];
  readonly #named: string[] = [];
  #isQuiet = false;
  /** The packages whose functions the code names. */
  readonly #libraries = new Set<string>();
  /** The methods whose `this` has been followed, by their objects. */
  readonly #methods = new Map<unknown, Set<unknown>>();
  /** The variables of ES modules, by script. All their functions see the same ones. */
  readonly #modules = new Map<string | undefined, Scope>();
  /** The paths that the code assigns, as `placeOf` writes them. */
  readonly #assigned: Set<string>;
  /** A tape must replay under mocks and without secrets, so less counts there. */
  readonly #isTaped: boolean;
  #root?: object;

  /** @param assigned What earlier walks from the same function have found. This one adds to it. */
  constructor(inspector: Inspector, home: Home, assigned: Set<string>, isTaped: boolean) {
    this.#inspector = inspector;
    this.#home = home;
    this.#texts = new Texts(home.root, isTaped);
    this.#assigned = assigned;
    this.#isTaped = isTaped;
    this.#held = new Held(inspector, this.#texts, {
      isTaped,
      describe: (value, name) => this.#function(value, { name }),
      hasOwn: (value) => this.#hasOwn(value),
      ownClassOf: (value) => this.#ownClassOf(value),
    });
    this.#globals = new Globals({
      isTaped,
      describe: (value, name) => this.#function(value, { name }),
      follow: (value, rest, user, name) => this.#follow(value, rest, user, { name }),
      leaveOut: (name) => this.#leaveOut(name),
      isOwn: (value) => this.#isOwn(value),
      hasOwn: (value) => this.#hasOwn(value),
      libraryOf: (value) => this.#libraryOf(value),
      isLibrary: (name, importer) => home.isLibrary(name, this.#url(importer)),
      noteLibrary: (name) => this.#isQuiet || this.#libraries.add(name),
    });
  }

  from(root: object, way: Way): Code {
    this.#root = root;
    const before = this.#assigned.size;
    const hash = createHash("sha256").update(this.#function(root, way));
    // The list grows meanwhile.
    for (const [index, describe] of this.#pending.entries()) {
      hash.update(describe());
      if (index < this.#pending.length - 1) continue;
      // An instance that the code makes on first use adds nothing now, and so keeps the digest.
      for (const it of this.#held.takeLast(this.#numbers)) this.#function(it, { name: nameOf(it) });
      if (index < this.#pending.length - 1) continue;
      this.#isQuiet = true;
      for (const it of this.#otherTools) hash.update(this.#function(it.value, it.way));
      this.#otherTools.length = 0;
    }
    if (this.#assigned.size > before) {
      return new Walk(this.#inspector, this.#home, this.#assigned, this.#isTaped).from(root, way);
    }
    for (const name of setUpsOf(this.#inspector, this.#libraries)) {
      // Then the code has made the change itself, or reads that property.
      const end = name.split(".").slice(-2).join(".");
      const has = (it: object) => typeof it === "function" && this.#facts(it).text.includes(end);
      if (![...this.#numbers.keys()].some(has)) this.#unfollowed.add(`the effect of ${name}`);
    }
    const digest = hash.digest("hex").slice(0, 32);
    const { hasRoot } = this.#texts;
    const { size } = this.#numbers;
    return { digest, unfollowed: [...this.#unfollowed], hasRoot, size, named: this.#named };
  }

  #leaveOut(name: string): string {
    if (!this.#isQuiet) this.#unfollowed.add(name);
    return "?";
  }

  #value(value: unknown, way: Way): string {
    // It may be no secret, as with `padToken`. A variable that is not set gives `undefined`.
    const isBlank = !this.#isTaped && (value === "" || value === null);
    if (!isBlank && this.#texts.isSecret(way.name, value)) return SECRET;
    if (!isBlank && this.#texts.mayBeSecret(way.name, value)) {
      this.#leaveOut(way.name);
      return SECRET;
    }
    if (typeof value === "string") return this.#texts.describe(value);
    if (typeof value === "function") return this.#function(value, way);
    if (typeof value === "object" && value !== null) return this.#object(value, way.name);
    if (typeof value === "symbol") {
      if (!this.#symbols.includes(value)) this.#symbols.push(value);
      return `${String(value)}${this.#symbols.indexOf(value)}`;
    }
    return inspect(value, { colors: false, numericSeparator: false });
  }

  #object(value: object, name: string): string {
    if (types.isRegExp(value)) {
      const added = this.#later(value, () => this.#properties(value, name, Object.keys(value)));
      return String(value) + added + this.#held.codeIn(value, name);
    }
    if (value === console) return "console";
    const isData = !types.isProxy(value) && (Array.isArray(value) || isPlain(value));
    if (!isData || types.isModuleNamespaceObject(value) || !Object.isFrozen(value)) {
      return this.#leaveOut(name) + this.#held.codeIn(value, name);
    }
    // A prototype without a constructor is the project's own object, such as a table of defaults.
    const parent = Object.getPrototypeOf(value) as object | null;
    const inherited = () =>
      parent && !Object.hasOwn(parent, "constructor") ? this.#object(parent, name) : "";
    const own = () => this.#properties(value, name, Reflect.ownKeys(value));
    const type = this.#ownClassOf(value);
    const methods = () => (type ? this.#function(type, { name }) : "");
    return this.#later(value, () => own() + inherited() + methods());
  }

  #ownClassOf(value: object): object | undefined {
    const type = types.isProxy(value) ? undefined : classOf(value);
    return type && !this.#libraryOf(type) ? type : undefined;
  }

  #properties(of: object, owner: string, keys: (string | symbol)[]): string {
    const described = keys.map((key) => {
      const way = { name: `${owner}.${String(key)}` };
      const property: Record<string, unknown> = { ...Object.getOwnPropertyDescriptor(of, key) };
      const held = "value" in property ? [property.value] : [property.get, property.set];
      const name = typeof key === "symbol" ? this.#value(key, way) : key;
      return [name, ...held.map((it) => this.#value(it, way))];
    });
    return JSON.stringify(described);
  }

  #later(value: object, describe: () => string): string {
    if (!this.#numbers.has(value)) {
      if (this.#numbers.size >= MAX_VALUES) return this.#leaveOut(`more than ${MAX_VALUES} values`);
      this.#numbers.set(value, this.#numbers.size);
      this.#pending.push(describe);
    }
    return `#${this.#numbers.get(value)}`;
  }

  #function(value: object, way: Way): string {
    const tool = tools.get(value);
    if (tool?.followed) this.#otherTools.push(tool.followed);
    if (tool) {
      if (!this.#isQuiet) this.#named.push(tool.name);
      const added = Object.keys(value).filter((it) => !OF_TOOL.includes(it));
      if (added.length === 0) return tool.label();
      return tool.label() + this.#later(value, () => this.#properties(value, way.name, added));
    }
    const input = value === process.cwd ? "process.cwd" : READS_INPUTS.get(value);
    if (input) return this.#leaveOut(input);
    if (isNative(this.#facts(value).text)) return this.#later(value, () => this.#bound(value, way));
    const library = this.#libraryOf(value);
    if (!library) return this.#later(value, () => this.#code(value, way));
    if (!this.#isQuiet) this.#libraries.add(value === inspect ? "util" : library);
    const wrapped = () => this.#wrapped(value, way, new Set()).join();
    const describe = () => `${this.#label(value)}(${wrapped()})${this.#notes(value, way)}`;
    return this.#later(value, describe);
  }

  /** The texts on a library's wrapper, such as a description. Other properties may be its state. */
  #notes(wrapper: object, way: Way): string {
    const keys = Object.keys(wrapper).filter(
      (it) => typeof Object.getOwnPropertyDescriptor(wrapper, it)?.value === "string",
    );
    if (keys.length === 0 || !this.#hasOwn(wrapper)) return "";
    return this.#properties(wrapper, way.name, keys);
  }

  /** What stands for a function of a library. It changes with few upgrades, and not with Node's. */
  #label(value: object): string {
    const facts = this.#facts(value);
    if (facts.label !== undefined) return facts.label;
    const library = this.#libraryOf(value);
    const name = nameOf(value);
    if (library === "node" || library === "evalmesh") {
      // Both `node:path` and `node:url` have a `resolve`.
      const exported = this.#exportedName(value);
      facts.label = `${(exported && this.#url(facts)) || library}.${exported ?? name}`;
    } else {
      // `exports.f = function () {}` gives no name.
      facts.label = `${pathInPackage(this.#url(facts))} ${name || facts.text}`;
    }
    return facts.label;
  }

  #exportedName(value: object): string | undefined {
    const facts = this.#facts(value);
    return isNative(facts.text) ? nativeName(value) : exportedName(value, this.#url(facts));
  }

  #url({ script }: Facts): string {
    return script === undefined ? "" : this.#inspector.url(script);
  }

  /** A bound function, a proxy, or a function of the runtime. */
  #bound(value: object, way: Way): string {
    const { target } = this.#facts(value);
    if (typeof target !== "function") {
      const label = this.#label(value);
      // The `format` of `Intl` has no name, and an export of a wasm module has a number.
      return /^node\.\d*$/.test(label) ? this.#leaveOut(way.name) : `${label}()`;
    }
    const [, receiver, given = []] = this.#inspector.internals(value).parts;
    if (types.isProxy(value)) {
      const traps = this.#held.codeIn(receiver, way.name);
      return this.#leaveOut(way.name) + this.#function(target, way) + traps;
    }
    const held = [receiver, ...(given as unknown[])].map((it) => this.#captured(it, way));
    const added = this.#properties(value, way.name, Object.keys(value));
    return JSON.stringify([this.#function(target, way), ...held.filter(Boolean), added]);
  }

  /** A value, or only its code if a `key` stands for the rest. What that code captures counts. */
  #captured(value: unknown, way: Way): string {
    if (way.skipsCaptured && typeof value !== "function") return this.#held.codeIn(value, way.name);
    return this.#value(value, { name: way.name });
  }

  #libraryOf(value: object): string | undefined {
    const { script } = this.#facts(value);
    return script === undefined ? "node" : this.#home.libraryOf(this.#inspector.url(script));
  }

  /** Describes the functions that one of a library was given. Its other settings are left out. */
  #wrapped(wrapper: object, way: Way, seen: Set<object>): string[] {
    if (seen.has(wrapper)) return [String([...seen].indexOf(wrapper))];
    if (seen.add(wrapper).size > MAX_COMPOSED) return [this.#leaveOut(way.name)];
    const facts = this.#facts(wrapper);
    return this.#given(wrapper).flatMap(([name, value]) => {
      if (typeof value === "function") {
        const isWrapper = !this.#isOwn(value) && !isNative(this.#facts(value).text);
        if (!isWrapper) return this.#function(value, way);
        return [this.#label(value), ...this.#wrapped(value, way, seen)];
      }
      this.#leaveOut(`the settings of ${way.name}`);

      // The steps of a pipeline are code, but the queue of a limiter is state.
      const variable = `${facts.script} ${name}`;
      for (const { path, isAssigned } of this.#uses(facts)) {
        if (path[0] === name && (isAssigned || path.some(changes))) this.#assigned.add(variable);
      }
      return (!this.#assigned.has(variable) && this.#held.codeIn(value, way.name)) || [];
    });
  }

  /** What a function of a library uses, apart from the library's own state. */
  #given(wrapper: object): [string, unknown][] {
    const facts = this.#facts(wrapper);
    if (facts.given) return facts.given;
    const scopes = this.#exportedName(wrapper) ? [] : this.#inspector.internals(wrapper).scopes;
    // The top level has the library's own state, and the other scopes what it was given.
    const given = belowTopLevel(scopes);
    const names = new Set(this.#uses(facts).map((it) => it.path[0]));
    const found = [...names].flatMap((name): [string, unknown][] => {
      const scope = scopes.find((it) => name in it.object);
      const value = valueIn(scope, name);
      if (typeof value === "function" && this.#isOwn(value)) return [[name, value]];
      return value !== undefined && given.some((it) => it === scope) ? [[name, value]] : [];
    });
    // The inspector takes long for a large library. But one may replace what it wraps.
    const hasOwn = found.some(([, it]) => typeof it === "function" && this.#isOwn(it));
    if (!hasOwn && found.every(([, it]) => it !== UNINITIALIZED)) facts.given = found;
    return found;
  }

  /** Whether a function is the project's, or a library's wrapper around such a one. */
  #hasOwn(value: object): boolean {
    if (this.#isOwn(value)) return true;
    const search = () => {
      const all = new Set([value]);
      for (const it of all) {
        if (this.#isOwn(it)) return true;
        functionsIn(this.#facts(it).target).forEach((target) => all.add(target));
        if (all.size > MAX_COMPOSED || isNative(this.#facts(it).text)) continue;
        for (const [, given] of this.#given(it)) functionsIn(given).forEach((g) => all.add(g));
      }
      return false;
    };
    return (this.#facts(value).wrapsOwn ??= search());
  }

  #isOwn(value: object): boolean {
    if (tools.has(value)) return true;
    const { text, target } = this.#facts(value);
    if (!isNative(text)) return !this.#libraryOf(value);
    return typeof target === "function" && this.#isOwn(target);
  }

  #code(value: object, way: Way): string {
    const facts = this.#facts(value);
    const { scopes, fields } = this.#internals(value, facts);
    const uses = this.#uses(facts);
    for (const { path } of uses.filter((it) => it.isAssigned)) {
      const scope = scopeOf(path[0], scopes);
      this.#assigned.add(placeOf(facts, { name: path.join("."), scope }));
    }
    const user = { ...way, skipsCaptured: way.skipsCaptured && !this.#isWrapper(uses, scopes) };
    const texts = uses.map(({ path }) => {
      const text = this.#variable(path, scopes, facts, user);
      return text && `${path.join(".")}=${text}`;
    });
    if (facts.text.includes("import.meta")) {
      this.#texts.hasRoot = true;
      texts.push(this.#home.placeOf(this.#url(facts)));
    }
    texts.push(...this.#globals.behindMembers(facts));
    if (!/\bclass\b/.test(facts.text) && /\bsuper[.[]/.test(facts.text)) this.#leaveOut("super");
    // The name of an arrow function is not in its text.
    if (value !== this.#root) texts.push(nameOf(value));

    const name = nameOf(value) || way.name;
    const members = fields.filter(([, it]) => !isMethodIn(facts.text, it));
    for (const [key, it] of [...staticsOf(value, facts.text), ...members]) {
      const way = { name: `${name}.${key}` };
      // A singleton is made on first use, which must not change the digest.
      if (it === undefined || it === null) continue;
      if (typeof it === "object" && this.#ownClassOf(it) === value) {
        this.#leaveOut(way.name);
        this.#held.noteState(it, way.name);
      } else {
        texts.push(`${key}=${this.#value(it, way)}`);
      }
    }
    // `Function.prototype` is plain, and a base class is not.
    const base: unknown = Object.getPrototypeOf(value);
    if (typeof base === "function" && !isPlain(base)) texts.push(this.#function(base, { name }));
    if (base && typeof base === "object" && !Object.hasOwn(base, "constructor")) {
      texts.push(this.#object(base, name));
    }
    const { prototype } = value as { prototype?: object };
    if (prototype) {
      texts.push(this.#properties(prototype, name, addedTo(prototype, facts.text)));
      // Without `class`, only the prototypes are linked.
      const parent = classOf(prototype);
      if (parent && parent !== base) texts.push(this.#function(parent, { name }));
      for (const it of mixinsOf(prototype)) {
        texts.push(this.#properties(it, name, Reflect.ownKeys(it)));
      }
    }
    return JSON.stringify([facts.text, ...texts.filter(Boolean)]);
  }

  /** Whether it has captured a function. The `key` that was written for that says nothing of it. */
  #isWrapper(uses: Use[], scopes: Scope[]): boolean {
    return uses.some(({ path: [name] }) => {
      const scope = scopes.find((it) => name in it.object);
      const value = scope && isCaptured(scope, scopes) ? valueIn(scope, name) : undefined;
      return typeof value === "function" && this.#hasOwn(value);
    });
  }

  /** Spares most questions to the inspector, each of which copies all variables in scope. */
  #internals(value: object, facts: Facts): Pick<Internals, "scopes" | "fields"> {
    const known = this.#modules.get(facts.script);
    if (facts.captures === "nothing") return { scopes: [], fields: [] };
    if (facts.captures === "module" && known) return { scopes: [known], fields: [] };

    const { scopes, fields } = this.#inspector.internals(value);
    const module = scopes.find((it) => it.description === "Module");
    if (module) this.#modules.set(facts.script, module);
    const names = this.#uses(facts).map(({ path }) => path[0]);
    const used = scopes.filter((scope) => names.some((it) => it in scope.object));
    if (fields.length > 0 || used.some((it) => it !== module)) facts.captures = "more";
    else facts.captures = used.length > 0 ? "module" : "nothing";
    return { scopes, fields };
  }

  #variable(path: Path, scopes: Scope[], facts: Facts, user: Way): string {
    const [name] = path;
    if (name === "this") {
      // That of another function is the object in which it was found.
      return isArrow(facts.text) ? this.#leaveOut(path.slice(0, 2).join(".")) : "";
    }
    const scope = scopes.find((it) => name in it.object);
    if (!scope) return this.#globals.describe(path, facts);
    const isLocal = isCaptured(scope, scopes) && !mayBeTopLevel(scope, scopes);
    const skipsCaptured = user.skipsCaptured && isLocal;
    const way = { name, skipsCaptured, scope: scopeOf(name, scopes) };
    const value = valueIn(scope, name);
    // It may get any value before the code reads it.
    if (value === UNINITIALIZED) throw new Error(`${name} is not initialized yet`);
    return this.#follow(value, path.slice(1), facts, way);
  }

  /** Goes through modules and plain objects, so that only the property that is used counts. */
  #follow(value: unknown, rest: string[], facts: Facts, way: Way): string {
    const { name } = way;
    const [next, ...others] = rest;
    const place = placeOf(facts, way);
    const state = () => {
      if (!this.#assigned.has(`${place} as a queue`)) this.#held.noteState(value, name);
      return this.#leaveOut(name);
    };
    if (this.#assigned.has(place)) return state();
    if (value === process.env) {
      return this.#leaveOut(next && next !== ENTRY ? `${name}.${next}` : name);
    }
    if (value === process) {
      if (next === "env") return this.#follow(process.env, others, facts, { name: `${name}.env` });
      if (!next) return this.#leaveOut(name);
      if (INPUTS_OF_PROCESS.includes(next)) return this.#leaveOut(`${name}.${next}`);
      const added = addedToProcess(next);
      if (added === undefined || (typeof added === "function" && !this.#isOwn(added))) return "";
      return this.#follow(added, others, facts, { name: `${name}.${next}` });
    }
    const entries = `${place}.${ENTRY}`;
    const whole = () => (this.#assigned.has(entries) ? state() : this.#captured(value, way));
    if (next === undefined || next === ENTRY) return whole();
    if (isCollection(value) && changes(next)) this.#assigned.add(entries);
    if (isCollection(value) && drains(next)) this.#assigned.add(`${place} as a queue`);
    const inner = { ...way, name: `${name}.${next}` };
    if (typeof value === "function") {
      const property = this.#undescribed(value, next);
      const text = property ? this.#follow(property.value, others, facts, inner) : "";
      return this.#function(value, { name }) + text;
    }
    if (typeof value === "object" && value !== null) {
      // Another file has the same object under another name.
      const shared = `${idOf(value)}.${next}`;
      if (this.#assigned.has(placeOf(facts, inner))) this.#assigned.add(shared);
      if (this.#assigned.has(shared)) this.#assigned.add(placeOf(facts, inner));
    }

    const property = propertyOf(value, next, (getter) => this.#libraryOf(getter) === "node");
    if (!property) return whole();
    const text = this.#follow(property.value, others, facts, inner);
    return text + this.#receiver(value as object, property.value, facts, way);
  }

  /** A property of a function that is not part of its description. */
  #undescribed(value: object, key: string): { value?: unknown } | undefined {
    const owner = ownerOf(value, key);
    if (!owner || tools.has(value) || key === "prototype") return undefined;
    // Which properties of Node's functions are getters depends on its version.
    const isOfPackage = (this.#libraryOf(owner) ?? "node") !== "node";
    if (key !== "name" && !isOfPackage) return undefined;
    const property = Object.getOwnPropertyDescriptor(owner, key);
    return property && "value" in property ? property : undefined;
  }

  /** What a method of a module or plain object uses through `this`. */
  #receiver(owner: object, method: unknown, user: Facts, way: Way): string {
    if (typeof method !== "function" || tools.has(method)) return "";
    const facts = this.#facts(method);
    const library = this.#libraryOf(method);
    if (library === "node" && !isNative(facts.text) && this.#hasOwn(method)) {
      // As `promisify` does, it may pass its `this` on.
      const wrapped = this.#given(method).filter(
        ([, it]) => typeof it === "function" && this.#isOwn(it),
      );
      return wrapped.map(([, it]) => this.#receiver(owner, it, user, way)).join("");
    }
    if (library === "node" || /^class\b/.test(facts.text) || isArrow(facts.text)) return "";
    let uses = this.#uses(facts).filter((it) => it.path[0] === "this");
    if (uses.length === 0) return "";
    if (isModule(owner)) {
      if (!library && PASSES_THIS.test(facts.text)) return this.#captured(owner, way);
      // The `this` of a constructor function is not its module.
      uses = uses.filter(({ path: [, key] }) => !library && key !== undefined && key in owner);
    } else if (library) {
      return this.#captured(owner, way);
    }

    const followed = this.#methods.get(owner) ?? new Set();
    if (followed.has(method)) return "";
    this.#methods.set(owner, followed.add(method));
    const texts = uses.map(({ path: [, ...rest], isAssigned }) => {
      if (isAssigned) this.#assigned.add([placeOf(user, way), ...rest].join("."));
      return this.#follow(owner, rest, user, way);
    });
    if (!library && /\.(apply|call)\(this\b/.test(facts.text)) {
      const wrapped = functionsIn(this.#held.capturedBy(method), 1);
      texts.push(...wrapped.map((it) => this.#receiver(owner, it, user, way)));
    }
    return texts.filter(Boolean).join();
  }

  #facts(value: object): Facts {
    return factsOf(this.#inspector, value);
  }

  #uses(facts: Facts): Use[] {
    return usesIn(this.#inspector, facts);
  }
}

function placeOf(user: Facts, way: Way): string {
  return `${user.script} ${way.scope} ${way.name}`;
}
