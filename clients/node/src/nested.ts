/** What the node is told about the tools that ask each other. It travels among the variables. */

import { type Definition, describe, registry } from "./definition.js";
import { warnOnce } from "./errors.js";
import { TOOL_PREFIX, type Variant } from "./variants.js";

const UNKNOWN =
  "which is defined while it runs, so its answer is not reused; define both beforehand";
const AMBIGUOUS =
  "and several different tools have that name, so its answers are not reused by other " +
  "processes, and a switch between them is not noticed; give them different names";

function description({ definition }: Variant<Definition>): string {
  return `{${describe(definition)}}`;
}

function listed(variants: Variant<Definition>[]): string {
  const described = new Set(variants.map(description));
  const newest = variants.at(-1);
  if (newest && described.size > 1) {
    // A variable may have been bound anew to a tool like one that is not collected yet.
    const identity = `=newest ${newest.number}`;
    described.add(JSON.stringify({ name: newest.definition.name, identity }));
  }
  return `[${[...described].join(",")}]`;
}

/** The value of a variable, or the definitions of the tools with a name. */
export function variable(name: string, tool: Definition): string | null {
  if (!name.startsWith(TOOL_PREFIX)) return process.env[name] ?? null;
  return listed(registry.visible(name.slice(TOOL_PREFIX.length), tool.variant));
}

/** What the lookup of the outer tool will find of the inner one. */
export function asNested(inner: Definition, outer: Definition): Record<string, string> {
  const told: Record<string, string> = inner.options.dir === undefined ? {} : { "=dir": "own" };
  const [own, found] = [inner.variant, registry.visible(inner.name, outer.variant)];
  const warn = (warning: string): void => {
    if (!inner.isMemoised || !outer.isMemoised) return;
    warnOnce(`the tool \`${outer.name}\` asks \`${inner.name}\`, ${warning}`);
  };
  // A tool that the run has defined is as good as an equal one with the same code.
  const isTwin = (it: Variant<Definition>): boolean =>
    description(it) === (own && description(own)) &&
    String(it.definition.function) === String(inner.function);
  if (!own || !found.some(isTwin)) {
    warn(UNKNOWN);
    return told;
  }
  if (found.some((it) => description(it) !== description(own))) warn(AMBIGUOUS);
  return { ...told, "=variant": description(own), [TOOL_PREFIX + inner.name]: listed(found) };
}
