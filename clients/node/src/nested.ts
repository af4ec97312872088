/** What the node is told about the tools that ask each other. It travels among the variables. */

import { isAbsolute } from "node:path";

import { type Definition, type Options, describe, keysOf, registry } from "./definition.js";
import { warnOnce } from "./errors.js";
import { type Address, post, postTo } from "./node.js";
import { now } from "./pauses.js";
import { moduleFingerprint } from "./paths.js";
import { type Run, TOOL_PREFIX, type Variant } from "./variants.js";

/** A variable that other clients find unset. A result that they cannot read depends on it. */
export const JAVASCRIPT = "the caller is JavaScript";
/** Stands for the path of the checkout that has a tool, whose name follows. */
export const CHECKOUT = "the checkout of ";
/** Stands for the content of a wasm module, whose path follows. */
const MODULE = "the module ";

const UNKNOWN =
  "which is defined while it runs, so its answer is not reused; define both beforehand, with " +
  "any relative `dir`";
const AMBIGUOUS =
  "and several different tools have that name, so its answers are not reused by other " +
  "processes, and a switch between them is not noticed; give them different names";
const FORMER = "whose answer is one of version 0.1, so its own is not recorded; record both anew";

/** A tool as it is now, for a caller with or without a tape. */
function description({ definition }: Variant<Definition>, isTaped: boolean, mark = ""): string {
  const identity = mark + definition.identity.present(isTaped).text;
  return `{${describe(definition, identity, keysOf(definition))}}`;
}

function listed(variants: Variant<Definition>[], descriptions: string[], isTaped: boolean): string {
  const described = new Set(descriptions);
  const newest = variants.at(-1);
  if (newest && described.size > 1) {
    // A variable may have been bound anew to a tool like one that is not collected yet.
    described.add(description(newest, isTaped, "=newest "));
  }
  return `[${[...described].join(",")}]`;
}

function checkouts(owner: string, tool: Definition): string {
  const owners =
    owner === tool.name ? [tool] : registry.visible(owner, undefined).map((it) => it.definition);
  const paths = new Set(owners.map((it) => it.identity.checkout ?? process.cwd()));
  return JSON.stringify([...paths].sort());
}

/** The variables for a wasm module. In another checkout, the code may arrive at another path. */
export function ofModule(path: string, tool: Definition): string[] {
  return isAbsolute(path) ? [MODULE + path, CHECKOUT + tool.name] : [MODULE + path];
}

export function isRelativeModule(name: string): boolean {
  return name.startsWith(MODULE) && !isAbsolute(name.slice(MODULE.length));
}

/** Running a module is no sign that a function reads its inputs through its `Call`. */
export function isOfModule(name = ""): boolean {
  return name.startsWith(MODULE) || name.startsWith(CHECKOUT);
}

/** The value of a variable, or the definitions of the tools with a name. */
export function variable(name: string, tool: Definition, isTaped: boolean): string | null {
  if (name === JAVASCRIPT) return "yes";
  if (name.startsWith(CHECKOUT)) return checkouts(name.slice(CHECKOUT.length), tool);
  if (name.startsWith(MODULE)) return moduleFingerprint(name.slice(MODULE.length));
  if (!name.startsWith(TOOL_PREFIX)) {
    return Object.hasOwn(process.env, name) ? (process.env[name] ?? null) : null;
  }
  const found = registry.visible(name.slice(TOOL_PREFIX.length), tool.variant);
  const descriptions = found.map((it) => description(it, isTaped));
  return listed(found, descriptions, isTaped);
}

/** Why the lookup of a tool cannot find the answers for which it has asked another one. */
export function unexamined(tool: Definition, isTaped: boolean): string | undefined {
  for (const name of tool.variables) {
    if (!name.startsWith(TOOL_PREFIX)) continue;
    for (const { definition } of registry.visible(name.slice(TOOL_PREFIX.length), tool.variant)) {
      const { failure } = definition.identity.present(isTaped);
      if (failure === undefined) continue;
      return (
        `the answer of \`${tool.name}\` cannot be found, because what \`${definition.name}\` ` +
        `uses cannot be examined (${failure}); call it after the declarations, or add a \`version\``
      );
    }
  }
  return undefined;
}

/** What the lookup of the outer tool will find of the inner one. */
export function asNested(
  inner: Definition,
  outer: Definition,
  run: Run,
  isTaped: boolean,
): Record<string, string> {
  const told: Record<string, string> = {};
  if (inner.options.dir !== undefined) told["=dir"] = inner.derivedDir ? "chosen" : "own";
  const [own, found] = [inner.variant, registry.visible(inner.name, outer.variant)];
  const all = found.map((it) => description(it, isTaped));
  const described = own && (all[found.indexOf(own)] ?? description(own, isTaped));
  // A tool that the run has defined is as good as an equal one with the same code.
  const isTwin = (it: Variant<Definition>, index: number): boolean =>
    all[index] === described && String(it.definition.function) === String(inner.function);
  // The options that another run has given it are not part of the outer tool's code.
  const { derived } = inner;
  const isOfOtherRun = derived && derived.definedIn !== run && !found.includes(derived);
  if (!described || isOfOtherRun || !found.some(isTwin)) {
    warn(inner, outer, UNKNOWN);
    return told;
  }
  if (all.some((it) => it !== described)) warn(inner, outer, AMBIGUOUS);
  const list = listed(found, all, isTaped);
  return { ...told, "=variant": described, [TOOL_PREFIX + inner.name]: list };
}

/** The settings that a nested call takes from its caller. */
export function inherited(own: Options, { accept, strict }: Options): Options {
  const settings: Options = {};
  // All members would be more than the node's own setting may allow.
  if (own.accept === undefined && accept && accept !== "members") settings.accept = accept;
  if (own.dir === undefined && own.strict === undefined && strict) settings.strict = true;
  return settings;
}

/** A nested call, kept in case the node ends before its caller does. */
export interface Made {
  /** Its request with the policy `replay`, as JSON without braces. */
  request: string;
  attachments: Uint8Array[];
  env: Record<string, unknown>;
  started: number;
  digest?: string;
}

/** Returns whether a call has the same answer. The caller's new claim comes to depend on it. */
export async function repeat(
  made: Made,
  claim: { address: Address; id: string } | undefined,
  valueOf: (name: string) => string | null,
): Promise<boolean> {
  if (!made.digest) return false;
  made.env["=waited"] = (now() - made.started).toFixed();
  const rest = JSON.stringify({ env: made.env, parent: claim?.id });
  const send = claim ? postTo.bind(null, claim.address) : post;
  const json = `{${made.request},${rest.slice(1)}`;
  const response = await send("/v1/calls", { json, attachments: made.attachments });
  let event;
  try {
    do event = await response.event();
    while (!["end", "env", "error"].includes(event.name));
    await response.drain();
  } finally {
    response.close();
  }
  const { names, digest } = event.data as { names?: string[]; digest?: string };
  if (!names) return digest === made.digest;
  for (const name of names) made.env[name] = valueOf(name);
  return repeat(made, claim, valueOf);
}

/** Whether a running tool has given it a policy that reads no cache, whatever the session's. */
export function isDerivedToRun({ options: { policy }, variant }: Definition): boolean {
  const isDerived = variant?.definition.options.policy !== policy;
  return isDerived && (policy === "write-only" || policy === "disabled");
}

/** Warns if a call lacks a setting only because the tool that has started its work has ended. */
export function warnIfLate(inner: Definition, ended: Definition[], settings: Options): void {
  for (const outer of ended) {
    for (const name of ["dir", "tape", "accept"] as const) {
      const lost = (name === "tape" || inner.options[name] === undefined) && outer.options[name];
      if (!lost || lost === settings[name]) continue;
      warnOnce(
        `\`${inner.name}\` does not get the \`${name}\` of \`${outer.name}\`, which has ended; ` +
          "let that wait for the work that it starts",
      );
    }
  }
}

export function warnOfFormer(inner: Definition, outer: Definition): void {
  warn(inner, outer, FORMER);
}

function warn(inner: Definition, outer: Definition, warning: string): void {
  if (!inner.isMemoised || !outer.isMemoised) return;
  warnOnce(`the tool \`${outer.name}\` asks \`${inner.name}\`, ${warning}`);
}
