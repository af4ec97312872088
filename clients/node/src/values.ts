/**
 * Converts between JavaScript values and the API's values, which are JSON with a few tags.
 *
 * What the API would not give back with its type is wrapped as `{"@js": TYPE, "value": ..}`.
 */

import { isDeepStrictEqual, types } from "node:util";

const TYPE = "@js";
const MAX_DEPTH = 120;
const LONE_SURROGATE = /\p{Surrogate}/u;
const { isRawJSON } = JSON as { isRawJSON?: (value: unknown) => boolean };
export const MIN_ATTACHED_BYTES = 65_536;

/** JSON, and the long bytes that travel beside it. `{"$attached":0}` stands for the first. */
export interface Attached {
  json: string;
  attachments: Uint8Array[];
}

/** An argument or key in the form that all languages and versions share. */
export interface Plain extends Attached {
  /** What tells it from other values with that JSON, such as where a property is `undefined`. */
  details: string[];
  /** The names in each object with several properties, whose order the API drops. */
  orders: string[][];
  /** A description of state that neither of them has. */
  hidden?: string;
}

/** Throws a `TypeError` for a type that the API does not have. */
export function encodePlain(value: unknown): Plain {
  const encoder = new Encoder(false);
  const json = encoder.encode(value);
  const { details, orders, hidden, attachments } = encoder;
  return { json, attachments, details: details.sort(), orders, hidden };
}

/** For where the API takes no attachments: in keys and items, and in version 0.1. */
export function inline<T extends Attached>(value: T): T {
  if (value.attachments.length === 0) return value;
  const tags = value.attachments.map((it) => JSON.stringify(tagBytes(it)));
  const json = value.json.replace(/\{"\$attached":(\d+)\}/g, (tag, at) => tags[Number(at)] ?? tag);
  return { ...value, json, attachments: [] };
}

export interface Result extends Attached {
  /** Whether other languages can read it. */
  isPortable: boolean;
}

/** Throws a `TypeError` unless the result comes back equal, and with the same types. */
export function encodeResult(value: unknown): Result {
  const encoder = new Encoder(true);
  const json = encoder.encode(value);
  if (encoder.hidden) throw new TypeError(`it has ${encoder.hidden}`);
  const { attachments, details } = encoder;
  return { json, attachments, isPortable: value !== undefined && details.length === 0 };
}

class Encoder {
  /** Copies, since the caller may change its bytes while they are sent. */
  readonly attachments: Uint8Array[] = [];
  readonly details: string[] = [];
  readonly orders: string[][] = [];
  hidden?: string;
  /** Whether the JSON has the details too. */
  readonly #isExact: boolean;
  readonly #path: (string | number)[] = [];

  constructor(isExact: boolean) {
    this.#isExact = isExact;
  }

  encode(value: unknown): string {
    switch (typeof value) {
      case "string":
        return this.#string(value);
      case "boolean":
        return JSON.stringify(value);
      case "number":
        return encodeNumber(value);
      case "bigint":
        return isLarge(value) ? `{"$int":"${value}"}` : wrap("bigint", `"${value}"`);
      case "undefined":
        return wrap("undefined", "null");
      case "object":
        return value === null ? "null" : this.#object(value);
      default:
        throw new TypeError(`a ${typeof value} is not JSON or bytes`);
    }
  }

  #string(value: string): string {
    const json = JSON.stringify(value);
    if (!json.includes("\\ud") || !LONE_SURROGATE.test(value)) return json;
    // The API has only Unicode, and `slice` can cut an emoji in half.
    if (this.#isExact) this.#note("lone surrogate");
    return wrap("String", JSON.stringify(json));
  }

  #at(step: string | number, value: unknown): string {
    if (this.#path.push(step) > MAX_DEPTH) {
      throw new TypeError("it contains itself, or is nested too deeply");
    }
    const json = this.encode(value);
    this.#path.pop();
    return json;
  }

  #list(items: Iterable<unknown>): string {
    return `[${Array.from(items, (item, index) => this.#at(index, item)).join()}]`;
  }

  #note(detail: string, ...steps: string[]): void {
    const path = [...this.#path, ...steps];
    this.details.push(path.length > 0 ? `${detail} at ${JSON.stringify(path)}` : detail);
  }

  /** Unlike `instanceof`, these tests also work for objects from a `vm` context, as under Jest. */
  #object(value: object): string {
    if (types.isProxy(value)) this.hidden ??= "a proxy";
    if (isRawJSON?.(value)) this.hidden ??= "raw JSON";
    if (Array.isArray(value)) return this.#array(value);
    if (types.isUint8Array(value)) return this.#bytes(value);
    const type = Object.prototype.toString.call(value).slice(8, -1);
    if (!["Date", "Map", "Set"].includes(type)) return this.#record(value);

    this.#expect(value, type, Reflect.ownKeys(value).length > 0);
    if (type === "Date") return wrap(type, encodeNumber((value as Date).getTime()));
    return wrap(type, this.#list(value as Iterable<unknown>));
  }

  #expect(value: object, type: string, hasOtherProperties: boolean): void {
    if (classOf(value) !== type) this.hidden ??= `an instance of ${classOf(value)}`;
    if (hasOtherProperties) this.hidden ??= `properties that were added to its ${type}`;
  }

  #array(value: unknown[]): string {
    // The indices come first.
    const keys = Reflect.ownKeys(value);
    this.#expect(value, "Array", keys.at(-1) !== "length");
    if (keys.length <= value.length) this.hidden ??= "an array with holes";
    return this.#list(value);
  }

  #bytes(value: Uint8Array): string {
    const json =
      value.length < MIN_ATTACHED_BYTES
        ? JSON.stringify(tagBytes(value))
        : `{"$attached":${this.attachments.push(new Uint8Array(value)) - 1}}`;
    const type = Buffer.isBuffer(value) ? "Buffer" : "Uint8Array";
    // Listing the keys would take long.
    const hasOthers = classOf(value) === type && !isDeepStrictEqual(value, value.subarray());
    this.#expect(value, type, hasOthers);
    if (type === "Buffer") return json;
    this.#note(type);
    return this.#isExact ? wrap(type, json) : json;
  }

  #record(value: object): string {
    const prototype: unknown = Object.getPrototypeOf(value);
    if (prototype !== null && Object.getPrototypeOf(prototype) !== null) {
      throw new TypeError(`an instance of ${classOf(value)} is not JSON or bytes`);
    }
    if (prototype === null) this.#note("object without a prototype");
    else this.#expect(value, "Object", false);
    for (const key of Reflect.ownKeys(value)) {
      const property = Object.getOwnPropertyDescriptor(value, key);
      if (typeof key === "symbol" || !property?.enumerable || !("value" in property)) {
        this.hidden ??= `the hidden or computed property ${String(key)}`;
      } else if (property.value === undefined) {
        this.#note("undefined", key);
      }
    }

    const entries = Object.entries(value).filter(([, it]) => this.#isExact || it !== undefined);
    if (this.#isExact && prototype === null) return wrap("Dictionary", this.#list(entries));
    const looksTagged = TYPE in value || (entries.length === 1 && entries[0]?.[0].startsWith("$"));
    if (looksTagged || entries.some(([key]) => LONE_SURROGATE.test(key))) {
      return wrap("Object", this.#list(entries));
    }
    if (!this.#isExact && entries.length > 1) this.orders.push(entries.map(([key]) => key));
    const fields = entries.map(([key, item]) => `${JSON.stringify(key)}:${this.#at(key, item)}`);
    return `{${fields.join()}}`;
  }
}

function classOf(value: object): string {
  const prototype = Object.getPrototypeOf(value) as { constructor?: { name: string } } | null;
  return prototype?.constructor?.name || "a class without a name";
}

export function wrap(type: string, json: string): string {
  return `{"${TYPE}":"${type}","value":${json}}`;
}

/** Whether an integer is too large for a `number`, and small enough for Rust. */
function isLarge(value: bigint): boolean {
  return !Number.isSafeInteger(Number(value)) && BigInt.asIntN(128, value) === value;
}

function encodeNumber(value: number): string {
  if (Number.isNaN(value)) return '{"$float":"nan"}';
  if (!Number.isFinite(value)) return `{"$float":"${value < 0 ? "-" : ""}inf"}`;
  if (Object.is(value, -0)) return "-0.0";
  // Plain digits would come back as a bigint.
  return Math.abs(value) > Number.MAX_SAFE_INTEGER ? value.toExponential() : String(value);
}

export function tagBytes(bytes: Uint8Array): { $bytes: string } {
  return { $bytes: viewOf(bytes).toString("base64") };
}

/** All byte strings of a value, short and long. */
export function bytesIn({ json, attachments }: Attached): Buffer[] {
  const parts = json.split('{"$bytes":"').slice(1);
  const short = parts.map((it) => Buffer.from(it.slice(0, it.indexOf('"')), "base64"));
  return [...short, ...attachments.map(viewOf)];
}

function viewOf(bytes: Uint8Array): Buffer {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
}

type Entries = [unknown, unknown][];

/** The value for parsed JSON. */
export function decode(data: unknown): unknown {
  if (typeof data !== "object" || data === null || Buffer.isBuffer(data)) return data;
  if (Array.isArray(data)) return data.map(decode);
  const entries = Object.entries(data).map(([key, item]) => [key, decode(item)] as const);
  const [tag, content] = (entries.length === 1 && entries[0]) || [];
  switch (tag) {
    case "$bytes":
      return Buffer.from(content as string, "base64");
    case "$int":
      return BigInt(content as string);
    case "$float":
      return Number((content as string).replace("inf", "Infinity"));
    case "$set":
      return content;
    case "$map": {
      const isObject = (content as Entries).every(([key]) => typeof key === "string");
      return isObject ? Object.fromEntries(content as Entries) : new Map(content as Entries);
    }
  }
  return unwrap(Object.fromEntries(entries));
}

function unwrap(object: Record<string, unknown>): unknown {
  switch (object[TYPE]) {
    case "undefined":
      return undefined;
    case "bigint":
      return BigInt(object.value as string);
    case "String":
      return JSON.parse(object.value as string);
    case "Date":
      return new Date(object.value as number);
    case "Map":
      return new Map(object.value as Entries);
    case "Set":
      return new Set(object.value as unknown[]);
    case "Object":
      return Object.fromEntries(object.value as Entries);
    case "Dictionary":
      return Object.setPrototypeOf(Object.fromEntries(object.value as Entries), null);
    case "Uint8Array":
      return new Uint8Array(object.value as Buffer);
    default:
      return object;
  }
}
