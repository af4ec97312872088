/** A function with its options, and how its calls become requests. */

import { createHash, randomUUID } from "node:crypto";
import { isAbsolute } from "node:path";

import type { Call } from "./call.js";
import { messageOf, warnOnce } from "./errors.js";
import { Identity } from "./identity.js";
import { normal } from "./paths.js";
import { Home } from "./project.js";
import { type Plain, encodePlain, inline, wrap } from "./values.js";
import { Registry, type Variant, defining } from "./variants.js";

export type Policy = "normal" | "read-only" | "write-only" | "disabled" | "replay" | "once";

/** What `tool` and `Tool.options` can both set. */
export interface Options {
  /** How calls use the cache. The default is `EVALMESH_TAPE_POLICY`, or else `normal`. */
  policy?: Policy;
  /** Each number has its own cached answer. */
  sample?: number;
  /** Ignores answers that are older than so many seconds. */
  maxAge?: number;
  /** Tools share answers only within one scope. */
  scope?: string;
  /** Whose answers to use: `own`, `members`, or `label:NAME` and node ids separated by commas. */
  accept?: string;
  /** Reads files at each lookup, even if their size and times are unchanged. */
  strict?: boolean;
  /** The directory of the tool's files. The default is the calling tool's, or the current one. */
  dir?: string;
  /** A file to use in place of the node's cache. The default is `EVALMESH_TAPE`. */
  tape?: string;
}

export interface ToolOptions extends Options {
  /** Stands for the function's code and all that it uses, so that an edit keeps the answers. */
  version?: number;
  /** Stands for the project and the file that define the tool. */
  identity?: string;
  /** The captured or mutable values that affect the result. `null` says that none does. */
  key?: unknown;
  /**
   * The result depends only on the arguments. Without this or `observed`, a call is cached only if
   * it read something through its `Call`.
   */
  pure?: boolean;
  /** The result may differ each time, as a model's does. The first one is cached. */
  observed?: boolean;
  /** The function runs for each call. */
  volatile?: boolean;
  /** The function runs for each call, and is logged. */
  effectful?: boolean;
}

/** A result, and where it came from. */
export interface Answer<T> {
  value: T;
  /** For example `computed`, `memory`, `disk` or `peer`. */
  origin: string;
  /** For `evalmesh explain`. `null` if the result is not recorded. */
  id: string | null;
}

export type ToolFunction = (call: Call, ...args: unknown[]) => unknown;

export interface Definition {
  name: string;
  function: ToolFunction;
  isStream: boolean;
  /** Whether its answers may be reused. */
  isMemoised: boolean;
  isObserved: boolean;
  /** Whether it needs `pure`, `observed` or a read to be cached. */
  isTracked: boolean;
  /** Whether it has an identity and a version, so that other languages may share its answers. */
  isShared: boolean;
  /** Its option `key` at the definition. It is `null` if the user has said that none is needed. */
  key?: Plain | null;
  /** That option itself, if it is an object, whose content may change. */
  mutableKey?: object;
  identity: Identity;
  /** The members of a request that never change, as JSON without braces. */
  fields: string;
  options: Options;
  /** The variables that lookups need. */
  variables: Set<string>;
  /** A random name of the function with the values that it has captured. */
  copy: string;
  /** What the lookup of a tool that asks this one finds. */
  variant?: Variant<Definition>;
  /** Its options, if a running tool has derived it. Later tools may have captured it. */
  derived?: Variant<Definition>;
  /** Its directory, if a running tool has given it that. */
  derivedDir?: string;
}

export const registry = new Registry<Definition>();

const CLASSES = ["pure", "observed", "volatile", "effectful"] as const;
const OPTIONS = ["policy", "sample", "maxAge", "scope", "accept", "strict", "dir", "tape"];
const FIXED_OPTIONS: string[] = ["version", "identity", "key", ...CLASSES];

/** The first function of each tool with a version and without a key. */
const keyless = new Map<string, ToolFunction>();

/** @param definer The function whose caller defines the tool. */
export function define(
  name: string,
  toolFunction: ToolFunction,
  options: ToolOptions,
  definer: (...args: never[]) => unknown,
): Definition {
  if (typeof name !== "string" || typeof toolFunction !== "function") {
    throw new TypeError("a tool needs a name and a function");
  }
  const classes = CLASSES.filter((it) => options[it]);
  if (classes.length > 1) throw new TypeError(`a tool cannot be both ${classes.join(" and ")}`);
  const hasVersion = options.version !== undefined;
  const hasKey = options.key !== undefined;
  const isMemoised = !options.volatile && !options.effectful;
  // JavaScript may pass `null` for none.
  const identity = options.identity ?? undefined;
  const given = { name, identity, hasVersion, hasKey, isMemoised };
  const isStream = /GeneratorFunction/.test(Object.prototype.toString.call(toolFunction));
  const { version = 0, key } = options;
  const fixed = { name, version, class: classes[0] ?? "tracked", stream: isStream };
  const definition: Definition = {
    name,
    function: toolFunction,
    isStream,
    isMemoised,
    isObserved: classes[0] === "observed",
    isTracked: classes.length === 0,
    isShared: hasVersion && identity !== undefined,
    key: key === undefined || key === null ? key : inline(encodePlain(key)),
    mutableKey: typeof key === "object" && key !== null ? key : undefined,
    identity: new Identity(toolFunction, given, new Home(definer)),
    fields: JSON.stringify(fixed).slice(1, -1),
    options: {},
    variables: new Set(),
    copy: randomUUID(),
  };
  if (hasVersion && !hasKey && isMemoised) warnOfCopies(definition);
  const rest = Object.entries(options).filter(([option]) => !FIXED_OPTIONS.includes(option));
  return withOptions(definition, Object.fromEntries(rest), true);
}

function warnOfCopies({ name, fields, identity, function: toolFunction }: Definition): void {
  const id = fields + identity.present(true).text;
  if (!keyless.has(id)) keyless.set(id, toolFunction);
  if (keyless.get(id) === toolFunction) return;
  warnOnce(
    `the tool \`${name}\` is defined twice and has no key, so its copies share their answers ` +
      "whatever they captured; add `key: value`, or `key: null` if that does not matter",
  );
}

export function withOptions(definition: Definition, options: Options, isNew = false): Definition {
  const unknown = Object.keys(options).filter((option) => !OPTIONS.includes(option));
  if (unknown.length > 0) throw new TypeError(`unknown option ${unknown.join(", ")}`);
  // JSON would turn these into `null`, which is no limit.
  if (Number.isNaN(options.maxAge) || options.maxAge === -Infinity) {
    throw new TypeError(`maxAge is ${options.maxAge}; give it a number of seconds`);
  }
  const { dir, tape, ...rest } = { ...definition.options, ...options };
  const other = {
    ...definition,
    options: { ...rest, dir: dir && normal(dir), tape: tape && normal(tape) },
  };
  const run = defining();
  const { name, variant } = definition;
  // No lookup would notice if the running tool got another current directory.
  const isUntraceable = run && options.dir !== undefined && !isAbsolute(options.dir);
  if (!isUntraceable && (isNew || !run || variant?.definedIn === run)) {
    other.variant = registry.register(name, other, variant);
    other.derived = other.derivedDir = undefined;
  } else {
    other.derived = registry.register(name, other, variant, true);
    if (options.dir !== undefined) other.derivedDir = other.options.dir;
    if (isUntraceable) other.variant = undefined;
  }
  return other;
}

/** The fields of a request that differ from those of its definition. */
export interface Overrides {
  dir?: string;
  policy?: string;
  tape?: string;
  max_age?: undefined;
}

/** The members of a request that describe a tool, as JSON without braces. */
export function describe(
  { fields, options }: Definition,
  identity: string,
  keys: string[],
  overrides: Overrides = {},
): string {
  const { maxAge, ...rest } = options;
  const settings = JSON.stringify({
    identity,
    ...rest,
    max_age: maxAge,
    policy: policyOf(options),
    tape: tapeOf(options),
    ...overrides,
  });
  return `${fields},"keys":[${keys.join()}],${settings.slice(1, -1)}`;
}

/** The keys of a request. The details of values are among them, except for other languages. */
export function keysOf(definition: Definition, args?: Plain): string[] {
  const key = presentKey(definition);
  const keys = key ? [key.json] : [];
  const details = [key?.details ?? [], args?.details ?? []];
  if (definition.isShared) return keys;
  if (key?.orders.length) {
    // The node sorts properties, but the order of a table of rules matters.
    const digest = createHash("sha256").update(JSON.stringify(key.orders)).digest("hex");
    keys.push(wrap("order", `"${digest.slice(0, 32)}"`));
  }
  if (details.flat().length > 0) keys.push(wrap("details", JSON.stringify(details)));
  return keys;
}

function presentKey({ name, key, mutableKey, isShared }: Definition): Plain | null | undefined {
  if (!mutableKey) return key;
  let present: Plain | undefined;
  try {
    present = inline(encodePlain(mutableKey));
  } catch (error) {
    const message = `the key of \`${name}\` is no longer a value: ${messageOf(error)}`;
    if (!isShared) throw new TypeError(message, { cause: error });
  }
  const hidden = present?.hidden;
  if (hidden) warnOnce(`the key of \`${name}\` has ${hidden}, which does not count`);
  if (!isShared) return present;

  // Tapes and other languages have its answers under the first key.
  if (present?.json !== key?.json) {
    warnOnce(
      `the key of \`${name}\` was changed after its definition, which is not noticed with an ` +
        "`identity` and a `version`; define the tool when its key is complete",
    );
  }
  return key;
}

export function tapeOf(options: Options): string | undefined {
  const { EVALMESH_TAPE } = process.env;
  return options.tape ?? (EVALMESH_TAPE ? normal(EVALMESH_TAPE) : undefined);
}

export function policyOf(options: Options): string | undefined {
  return options.policy ?? (process.env.EVALMESH_TAPE_POLICY || undefined);
}

/** As in Rust: `null` for no parameter, the value for one, and a list for several. */
export function encodeArguments(definition: Definition, args: unknown[]): Plain {
  try {
    const count = args.length;
    // Or `f(1, 2)` and `f([1, 2])` would have the same key.
    if (count !== Math.max(definition.function.length - 1, 0)) {
      const all = encodePlain(args);
      return { ...all, json: wrap("arguments", all.json) };
    }
    return encodePlain(count > 1 ? args : count === 1 ? args[0] : null);
  } catch (error) {
    const message = `the arguments of \`${definition.name}\` cannot be a key: ${messageOf(error)}`;
    throw new TypeError(message, { cause: error });
  }
}
