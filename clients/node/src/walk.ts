/**
 * Hashes a function with the project's functions, classes, constants and wrappers that it uses.
 *
 * Each value becomes a text. A function of the project gets a number, and is described once, in the
 * order in which it was found. One of a library counts by its name. Variables count with their
 * present values, since the inspector does not tell `const` from `let`.
 */

import { createHash } from "node:crypto";
import { inspect, types } from "node:util";

import { SECRET, Texts } from "./constants.js";
import type { Inspector, Internals, Scope } from "./inspector.js";
import type { Home } from "./project.js";
import type { Path, Use } from "./source.js";
import { IMPORT, META_ENV, isArrow, isNative, textOf, usesOf } from "./source.js";

/** The result of a walk. */
export interface Code {
  digest: string;
  /** The names of what the digest must leave out. */
  unfollowed: string[];
  /** Whether the code knows the path of the project. The digest has not. */
  hasRoot: boolean;
  /** The number of functions and frozen objects. */
  size: number;
}

/** How a value was reached. */
interface Way {
  /** What warnings call it. */
  name: string;
  /** Whether a `key` stands for the values that this function has captured. */
  skipsCaptured?: boolean;
}

/** What never changes about a function. */
interface Facts {
  text: string;
  script?: string;
  uses?: Use[];
  /** Where the variables are that it uses. `module` is the top level of an ES module. */
  captures?: "nothing" | "module" | "more";
}

/** What stands for each tool in the keys of others. The node follows its code and inputs. */
export const labels = new WeakMap<object, string>();

/** In a bundle, libraries look like the project's code. */
const MAX_VALUES = 2000;
/** How many functions of a library may lie between a wrapper and the function that it wraps. */
const MAX_WRAPPERS = 3;
/** The functions that Node, Jest and compilers put around a CommonJS module. */
const AROUND_MODULE = /^(Script|Closure|Closure \(Object\.<anonymous>\))$/;
const INPUTS_OF_PROCESS = ["env", "argv", "cwd"];
const DYNAMIC = new Map([
  [IMPORT, "import()"],
  [META_ENV, "import.meta.env"],
  ["eval", "eval"],
]);
const factsByFunction = new WeakMap<object, Facts>();
const usesByText = new Map<string, Use[]>();

export class Walk {
  readonly #inspector: Inspector;
  readonly #home: Home;
  readonly #texts: Texts;
  readonly #unfollowed = new Set<string>();
  readonly #numbers = new Map<object, number>();
  readonly #pending: (() => string)[] = [];
  /** The variables of ES modules, by script. All their functions see the same ones. */
  readonly #modules = new Map<string | undefined, Scope>();
  /** The paths that the code assigns, each after the id of its script. */
  readonly #assigned: Set<string>;

  /** @param assigned What earlier walks from the same function have found. This one adds to it. */
  constructor(inspector: Inspector, home: Home, assigned: Set<string>) {
    this.#inspector = inspector;
    this.#home = home;
    this.#texts = new Texts(home.root);
    this.#assigned = assigned;
  }

  from(root: object, way: Way): Code {
    const before = this.#assigned.size;
    const hash = createHash("sha256").update(this.#function(root, way));
    // The list grows meanwhile.
    for (const describe of this.#pending) hash.update(describe());
    if (this.#assigned.size > before) {
      return new Walk(this.#inspector, this.#home, this.#assigned).from(root, way);
    }
    const digest = hash.digest("hex").slice(0, 32);
    const { hasRoot } = this.#texts;
    return { digest, unfollowed: [...this.#unfollowed], hasRoot, size: this.#numbers.size };
  }

  #leaveOut(name: string): string {
    this.#unfollowed.add(name);
    return "?";
  }

  #value(value: unknown, way: Way): string {
    if (this.#texts.isSecret(way.name, value)) return SECRET;
    if (this.#texts.mayBeSecret(way.name, value)) {
      this.#leaveOut(way.name);
      return SECRET;
    }
    if (typeof value === "string") return this.#texts.describe(value);
    if (typeof value === "function") return this.#function(value, way);
    if (typeof value === "object" && value !== null) return this.#object(value, way.name);
    return inspect(value, { colors: false, numericSeparator: false });
  }

  #object(value: object, name: string): string {
    if (types.isRegExp(value)) return String(value);
    if (value === console) return "console";
    if (types.isProxy(value)) return this.#leaveOut(name);
    if (!isPlain(value) && !Array.isArray(value)) {
      const { constructor } = Object.getPrototypeOf(value) as { constructor?: unknown };
      const isOwn = typeof constructor === "function" && !this.#libraryOf(constructor);
      return this.#leaveOut(name) + (isOwn ? this.#function(constructor, { name }) : "");
    }
    if (types.isModuleNamespaceObject(value) || !Object.isFrozen(value)) {
      return this.#leaveOut(name);
    }
    return this.#later(value, () => this.#properties(value, name, Reflect.ownKeys(value)));
  }

  #properties(of: object, owner: string, keys: (string | symbol)[]): string {
    const described = keys.map((key) => {
      const way = { name: `${owner}.${String(key)}` };
      const property: Record<string, unknown> = { ...Object.getOwnPropertyDescriptor(of, key) };
      const held = "value" in property ? [property.value] : [property.get, property.set];
      return [String(key), ...held.map((it) => this.#value(it, way))];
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
    const label = labels.get(value);
    if (label !== undefined) return label;
    if (isNative(this.#facts(value).text)) return this.#later(value, () => this.#bound(value, way));
    const library = this.#libraryOf(value);
    if (!library) return this.#later(value, () => this.#code(value, way));
    const wrapped = () => this.#wrapped(value, way, MAX_WRAPPERS).join();
    return this.#later(value, () => `${library}.${nameOf(value)}(${wrapped()})`);
  }

  /** A bound function, a proxy, or a function of the runtime. */
  #bound(value: object, way: Way): string {
    const [target, receiver, given = []] = this.#inspector.internals(value).parts;
    if (typeof target !== "function") return `node.${nameOf(value)}()`;
    if (types.isProxy(value)) return this.#leaveOut(way.name) + this.#function(target, way);
    const held = [target, receiver, ...(given as unknown[])];
    const keyed = way.skipsCaptured ? held.filter((it) => typeof it === "function") : held;
    return JSON.stringify(keyed.map((it) => this.#value(it, way)));
  }

  #libraryOf(value: object): string | undefined {
    const { script } = this.#facts(value);
    return script === undefined ? "node" : this.#home.libraryOf(this.#inspector.url(script));
  }

  /** The functions of the project that one of a library has captured. */
  #wrapped(wrapper: object, way: Way, levels: number): string[] {
    const facts = this.#facts(wrapper);
    if (facts.captures === "nothing" || levels === 0) return [];
    const { scopes } = this.#inspector.internals(wrapper);
    // The top level has the library's own state, and the other scopes what it was given.
    const given = belowTopLevel(scopes);
    const isOfNode = this.#libraryOf(wrapper) === "node";
    const names = new Set(this.#uses(facts).map((it) => it.path[0]));
    const found = [...names].flatMap((name) => {
      const scope = scopes.find((it) => name in it.object);
      const value = scope?.object[name];
      if (typeof value === "function" && this.#isOwn(value)) return [this.#function(value, way)];
      if (value === undefined || !given.some((it) => it === scope)) return [];
      if (typeof value === "function" && !isNative(this.#facts(value).text)) {
        return this.#wrapped(value, way, levels - 1);
      }
      if (!isOfNode) this.#leaveOut(`the settings of ${way.name}`);
      return [];
    });
    if (found.length === 0 && given.length === 0) facts.captures = "nothing";
    return found;
  }

  #isOwn(value: object): boolean {
    if (labels.has(value)) return true;
    if (!isNative(this.#facts(value).text)) return !this.#libraryOf(value);
    const [target] = this.#inspector.internals(value).parts;
    return typeof target === "function" && this.#isOwn(target);
  }

  #code(value: object, way: Way): string {
    const facts = this.#facts(value);
    const { scopes, fields } = this.#internals(value, facts);
    const uses = this.#uses(facts);
    if (facts.text.includes("import.meta")) this.#texts.hasRoot = true;
    for (const { path } of uses.filter((it) => it.isAssigned)) {
      this.#assigned.add(`${facts.script} ${path.join(".")}`);
    }
    const texts = uses.map(({ path }) => this.#variable(path, scopes, facts, way));

    const name = nameOf(value) || way.name;
    texts.push(this.#properties(value, name, Object.keys(value)));
    texts.push(...fields.map(([key, it]) => this.#value(it, { name: `${name}.${key}` })));
    const base: unknown = Object.getPrototypeOf(value);
    if (typeof base === "function" && nameOf(base)) texts.push(this.#function(base, { name }));
    const { prototype } = value as { prototype?: object };
    if (prototype) texts.push(this.#properties(prototype, name, addedTo(prototype, facts.text)));
    return JSON.stringify([facts.text, ...texts.filter(Boolean)]);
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
    if (!scope) return this.#global(path, facts);
    // The outermost function may be the one around a module.
    const inner = scopes.filter((it) => it.description !== "Script").slice(0, -1);
    const lastOfFunction = inner.findLastIndex((it) => it.description.startsWith("Closure"));
    const isCaptured = scopes.indexOf(scope) <= lastOfFunction;
    const way = { name, skipsCaptured: user.skipsCaptured && isCaptured };
    return this.#follow(scope.object[name], path.slice(1), facts, way);
  }

  #global([name, ...rest]: Path, facts: Facts): string {
    const dynamic = DYNAMIC.get(name);
    if (dynamic) return this.#leaveOut(dynamic);
    if (name === "process") return this.#follow(process, rest, facts, { name });
    if (name === "globalThis" || name === "global") {
      const [first, ...others] = rest;
      return first ? this.#global([first, ...others], facts) : this.#leaveOut(name);
    }
    // Those of the runtime are not enumerable, or are functions that can be deleted.
    const property = Object.getOwnPropertyDescriptor(globalThis, name);
    const value: unknown = property?.value;
    if (!property?.enumerable || value === undefined) return "";
    if (typeof value === "function" && property.configurable) {
      // Tests replace `fetch`.
      if (name === "fetch" || this.#libraryOf(value)) return "";
    }
    return this.#follow(value, rest, facts, { name });
  }

  /** Goes through modules and plain objects, so that only the property that is used counts. */
  #follow(value: unknown, rest: string[], facts: Facts, way: Way): string {
    const { name } = way;
    const [next, ...others] = rest;
    if (this.#assigned.has(`${facts.script} ${name}`)) return this.#leaveOut(name);
    if (value === process.env) return this.#leaveOut(next ? `${name}.${next}` : name);
    if (value === process) {
      if (next === "env") return this.#follow(process.env, others, facts, { name: `${name}.env` });
      if (!next) return this.#leaveOut(name);
      return INPUTS_OF_PROCESS.includes(next) ? this.#leaveOut(`${name}.${next}`) : "";
    }
    const property = next === undefined ? undefined : propertyOf(value, next);
    if (!property) {
      return way.skipsCaptured && typeof value !== "function" ? "" : this.#value(value, way);
    }
    const text = this.#follow(property.value, others, facts, { ...way, name: `${name}.${next}` });
    const needsOwner = !isModule(value as object) && this.#usesThis(property.value);
    return needsOwner && !way.skipsCaptured ? text + this.#value(value, way) : text;
  }

  #usesThis(value: unknown): boolean {
    if (typeof value !== "function" || labels.has(value)) return false;
    const facts = this.#facts(value);
    if (facts.text.startsWith("class") || this.#libraryOf(value) === "node") return false;
    return this.#uses(facts).some((it) => it.path[0] === "this");
  }

  #facts(value: object): Facts {
    let facts = factsByFunction.get(value);
    if (!facts) {
      facts = { text: textOf(value), script: this.#inspector.internals(value).script };
      factsByFunction.set(value, facts);
    }
    return facts;
  }

  #uses(facts: Facts): Use[] {
    facts.uses ??= usesByText.get(facts.text) ?? usesOf(this.#inspector, facts.text);
    if (usesByText.size < MAX_VALUES) usesByText.set(facts.text, facts.uses);
    return facts.uses;
  }
}

function nameOf(value: object): string {
  const name: unknown = Object.getOwnPropertyDescriptor(value, "name")?.value;
  return typeof name === "string" ? name : "";
}

function belowTopLevel(scopes: Scope[]): Scope[] {
  const module = scopes.findIndex((it) => it.description === "Module");
  if (module >= 0) return scopes.slice(0, module);
  return scopes.slice(0, scopes.findLastIndex((it) => !AROUND_MODULE.test(it.description)) + 1);
}

function isPlain(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Whether this is an ES module, or what a compiler has made of one. */
function isModule(value: object): boolean {
  if (Object.prototype.toString.call(value) === "[object Module]") return true;
  if (types.isProxy(value)) return false;
  if (Object.hasOwn(value, "__esModule")) return true;
  // A compiler's view of a CommonJS module has a getter for each of the module's properties.
  const isGetter = (key: string) => Object.getOwnPropertyDescriptor(value, key)?.get !== undefined;
  const others = () => Object.keys(value).filter((it) => it !== "default");
  return Object.hasOwn(value, "default") && others().every(isGetter);
}

/** A property of a module or plain object. Only the getters of modules are called. */
function propertyOf(owner: unknown, key: string): { value?: unknown } | undefined {
  if (typeof owner !== "object" || owner === null) return undefined;
  try {
    if (isModule(owner) && !(key in Object.prototype)) return { value: Reflect.get(owner, key) };
  } catch {
    // The module has not initialised it yet.
    return {};
  }
  if (types.isProxy(owner) || !isPlain(owner)) return undefined;
  const property = Object.getOwnPropertyDescriptor(owner, key);
  if (!property) return key in owner ? undefined : {};
  return "value" in property ? property : undefined;
}

/** The members of a prototype that are not in the text of its class, such as decorated methods. */
function addedTo(prototype: object, text: string): (string | symbol)[] {
  return Reflect.ownKeys(prototype).filter((key) => {
    const property: Record<string, unknown> = {
      ...Object.getOwnPropertyDescriptor(prototype, key),
    };
    const member = property.value ?? property.get ?? property.set;
    return typeof member !== "function" || !text.includes(textOf(member));
  });
}
