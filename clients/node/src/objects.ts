/** Looks into objects and functions without running the project's code. */

import { Module, createRequire, isBuiltin } from "node:module";
import { win32 } from "node:path";
import { types } from "node:util";

import { isArrow, textOf } from "./source.js";

/** What the language gives to functions. */
const OF_FUNCTIONS = ["length", "name", "prototype", "arguments", "caller"];
/** A build of Node may lack it. */
const TEMPORAL = (Reflect.get(globalThis, "Temporal") ?? {}) as Record<string, object>;
const OF_TEMPORAL = Object.getOwnPropertyNames(TEMPORAL).map(
  (name) => [`Temporal.${name}`, TEMPORAL[name] ?? {}] as const,
);
/** Some of their functions have the names of others, as `JSON.parse` and `Date.parse` do. */
const BUILT_IN = [...Object.entries({ JSON, Date, Number, Array, Reflect }), ...OF_TEMPORAL];
/** The functions of the runtime that are enumerable globals. Tests and emulators replace them. */
const OF_RUNTIME =
  /^((set|clear)(Timeout|Interval|Immediate)|queueMicrotask|structuredClone|atob|btoa)$/;
/** The properties that Node gives to `process`, apart from functions and a program's inputs. */
const OF_PROCESS = new Set(
  `allowedNodeEnvironmentFlags arch argv0 channel config connected debugPort domain execArgv
  execPath exitCode features finalization mainModule moduleLoadList noDeprecation permission pid
  platform ppid release report sourceMapsEnabled stderr stdin stdout throwDeprecation title
  traceDeprecation version versions`.split(/\s+/),
);
const PROTOTYPES = [
  ...[Object, Array, String, Number, BigInt, Boolean, Date, Map, Set, RegExp, Promise, Function],
  ...[Error, ArrayBuffer, DataView, Buffer, URL, URLSearchParams, WeakMap, WeakSet, Iterator],
  ...[Uint8Array, Uint8ClampedArray, Uint16Array, Uint32Array, Int8Array, Int16Array, Int32Array],
  ...[BigInt64Array, BigUint64Array, Float16Array, Float32Array, Float64Array],
  ...OF_TEMPORAL.map(([, it]) => it),
].flatMap((it) => ("prototype" in it ? [it.prototype as object] : []));
const MAX_LISTED = 64;
const ids = new WeakMap<object, number>();
let lastId = 0;
const CHANGES = new Set("push pop shift unshift splice set add delete clear".split(" "));

export function nameOf(value: object): string {
  const name: unknown = Object.getOwnPropertyDescriptor(value, "name")?.value;
  return typeof name === "string" ? name : "";
}

export function isPlain(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Whether this is an ES module, or what a compiler has made of one. */
export function isModule(value: object): boolean {
  // A plain read would make the object behind a lazy proxy.
  if (Object.getOwnPropertyDescriptor(value, Symbol.toStringTag)?.value === "Module") return true;
  if (types.isProxy(value)) return false;
  if (Object.hasOwn(value, "__esModule")) return true;
  // A compiler's view of a CommonJS module has a getter for each of the module's properties.
  const isGetter = (key: string) => Object.getOwnPropertyDescriptor(value, key)?.get !== undefined;
  const others = () => Object.keys(value).filter((it) => it !== "default");
  return Object.hasOwn(value, "default") && others().every(isGetter);
}

function exportOf(module: object, key: string): { value?: unknown } {
  try {
    return { value: Reflect.get(module, key) };
  } catch (error) {
    // It is not initialized yet, and may get any value. Other errors are those of removed exports.
    if ((error as Error | undefined)?.name === "ReferenceError") throw error;
    return {};
  }
}

/** A property of a module or plain object. Only the getters of modules and of Node are called. */
export function propertyOf(
  owner: unknown,
  key: string,
  isOfNode?: (getter: object) => boolean,
): { value?: unknown } | undefined {
  if (typeof owner !== "object" || owner === null) return undefined;
  if (isModule(owner) && !(key in Object.prototype)) return exportOf(owner, key);
  if (types.isProxy(owner)) return undefined;
  const isExports = key === "exports" && owner instanceof Module;
  if (!isExports && !isPlain(owner)) return undefined;
  const property = Object.getOwnPropertyDescriptor(owner, key);
  if (!property) return key in owner ? undefined : {};
  if ("value" in property) return property;
  // Node loads parts such as `fs.promises` on first use.
  const isLazy = property.get && isOfNode?.(memberOf(owner, key) as object);
  return isLazy ? { value: Reflect.get(owner, key) } : undefined;
}

/** The members of a prototype that are not in the text of its class, such as decorated methods. */
export function addedTo(prototype: object, text: string): (string | symbol)[] {
  return Reflect.ownKeys(prototype).filter((key) => {
    const own: Record<string, unknown> = { ...Object.getOwnPropertyDescriptor(prototype, key) };
    if (!("value" in own)) return [own.get, own.set].some((it) => it && !isIn(text, it));
    if (!isIn(text, own.value)) return true;
    // A decorator may have given it properties.
    if (key !== "constructor" && Object.keys(own.value as object).length > 0) return true;
    // It may be another name for one of several methods.
    return typeof key === "string" && key !== "constructor" && nameOf(own.value as object) !== key;
  });
}

/** Whether a value is a function that is written in this text. */
export function isIn(text: string, value: unknown): boolean {
  return typeof value === "function" && text.includes(textOf(value));
}

/** Whether it is a method of the class with this text, and so captures no more than that. */
export function isMethodIn(text: string, value: unknown): boolean {
  if (typeof value !== "function" || !isIn(text, value)) return false;
  return !isArrow(textOf(value)) && !/^(async\s+)?(function|class)\b/.test(textOf(value));
}

export function isOfRuntime(global: string): boolean {
  return OF_RUNTIME.test(global);
}

/** The value of a property of `process`, unless it is one of Node's that are not functions. */
export function addedToProcess(key: string): unknown {
  if (OF_PROCESS.has(key)) return undefined;
  return Object.getOwnPropertyDescriptor(process, key)?.value;
}

/** The function itself, or the base class from which it inherits a property. */
export function ownerOf(value: object, key: string): object | undefined {
  if (types.isProxy(value)) return undefined;
  if (Object.hasOwn(value, key)) return value;
  const base: unknown = Object.getPrototypeOf(value);
  return typeof base === "function" ? ownerOf(base, key) : undefined;
}

/** The static fields of a function or class, and the static methods that are not in its text. */
export function staticsOf(value: object, text: string): [string, unknown][] {
  const added = addedTo(value, text).filter((key) => {
    if (typeof key !== "symbol") return !OF_FUNCTIONS.includes(key);
    if (typeof memberOf(value, key) !== "object") return true;
    // Compilers give each decorated class an object for metadata.
    return Reflect.ownKeys(memberOf(value, key) ?? {}).length > 0;
  });
  const keys = new Set([...Object.keys(value), ...added]);
  return Array.from(keys, (key) => [String(key), memberOf(value, key)]);
}

/** The value of an own property, or its accessor. */
export function memberOf(owner: object, key: string | symbol): unknown {
  const property: Record<string, unknown> = { ...Object.getOwnPropertyDescriptor(owner, key) };
  return property.value ?? property.get ?? property.set;
}

/** The class of an instance, or the parent of a prototype. */
export function classOf(value: object): object | undefined {
  if (isPlain(value)) return undefined;
  const found = memberOf(Object.getPrototypeOf(value) as object, "constructor");
  return typeof found === "function" ? found : undefined;
}

/** The objects without a constructor from which a prototype inherits. */
export function mixinsOf(prototype: object): object[] {
  const parent = Object.getPrototypeOf(prototype) as object | null;
  if (!parent || types.isProxy(parent) || Object.hasOwn(parent, "constructor")) return [];
  return [parent, ...mixinsOf(parent)];
}

export function isCollection(value: unknown): boolean {
  return Array.isArray(value) || types.isMap(value) || types.isSet(value);
}

/** Whether a method of this name changes a collection. */
export function changes(method: string): boolean {
  return CHANGES.has(method);
}

/** Whether a method of this name makes a collection a queue, and not a registry. */
export function drains(method: string): boolean {
  return method === "shift";
}

/** What a collection, module or other object holds. */
export function* entriesOf(value: object): Iterable<[unknown, unknown]> {
  if (types.isMap(value)) {
    let index = 0;
    for (const [key, item] of Map.prototype.entries.call(value) as Iterable<[unknown, unknown]>) {
      // The key of a rule may be its condition.
      if (Object(key) === key) yield [index++, key];
      yield [key, item];
    }
  } else if (types.isSet(value)) {
    yield* Set.prototype.entries.call(value);
  } else if (Array.isArray(value)) {
    yield* Array.prototype.entries.call(value);
  } else {
    const hasGetters = isModule(value);
    for (const key of isPlain(value) ? Reflect.ownKeys(value) : Object.getOwnPropertyNames(value)) {
      const isExport = hasGetters && typeof key === "string";
      yield [key, isExport ? propertyOf(value, key)?.value : memberOf(value, key)];
      if (hasGetters) continue;
      const own: Record<string, unknown> = { ...Object.getOwnPropertyDescriptor(value, key) };
      if (own.get && own.set) yield [key, own.set];
    }
  }
}

/** The members of this name in the prototypes of built-in values. */
export function builtInMembers(name: string): unknown[] {
  return PROTOTYPES.flatMap((it) => (Object.hasOwn(it, name) ? [memberOf(it, name)] : []));
}

/** The name of a native function. Those of `util.types` have none of their own. */
export function nativeName(value: object): string {
  const name = nameOf(value);
  const [owner] = BUILT_IN.find(([, it]) => memberOf(it, name) === value) ?? [];
  return owner ? `${owner}.${name}` : (exportedName(value, "node:util/types") ?? name);
}

/** The name under which a module of Node exports a function. Those of `zlib` all have one name. */
export function exportedName(value: object, module: string): string | undefined {
  if (!isBuiltin(module)) return undefined;
  if (memberOf(win32, nameOf(value)) === value) return `win32.${nameOf(value)}`;
  const exports = createRequire(process.execPath)(module) as object;
  return [nameOf(value), ...Object.keys(exports)].find((it) => memberOf(exports, it) === value);
}

/** A function, or the first ones in nested arrays and plain objects. */
export function functionsIn(value: unknown, levels = 3): object[] {
  if (typeof value === "function") return [value];
  if (typeof value !== "object" || !value || levels === 0 || types.isProxy(value)) return [];
  if (!Array.isArray(value) && !isPlain(value)) return [];
  const keys = Object.keys(value).slice(0, MAX_LISTED);
  return keys.flatMap((it) => functionsIn(memberOf(value, it), levels - 1));
}

/** A number that stands for an object while it lives. */
export function idOf(value: object): number {
  if (!ids.has(value)) ids.set(value, ++lastId);
  return ids.get(value) ?? 0;
}
