/** What walks have found out about functions. It is kept, since the inspector is slow. */

import { Inspector, type Scope, valuesIn } from "./inspector.js";
import { type Use, parametersOf, textOf, usesOf } from "./source.js";

/** What never changes about a function. */
export interface Facts {
  text: string;
  script?: string;
  /** What a bound function or a proxy calls. */
  target?: unknown;
  uses?: Use[];
  /** The names of the properties in its text. */
  members?: string[];
  /** What stands for it, if it is a library's. */
  label?: string;
  /** The variables that it has captured, if it is a library's and none has the project's code. */
  given?: [string, unknown][];
  /** Whether it is a library's, and has captured a function of the project. */
  wrapsOwn?: boolean;
  /** Whether each name that it imports is that of a library. */
  imports?: Map<string, boolean>;
  /** Where the variables are that it uses. `module` is the top level of an ES module. */
  captures?: "nothing" | "module" | "more";
}

/** Texts are not collected with their functions. */
const MAX_TEXTS = 2000;
/** The functions that Node, Jest and compilers put around a CommonJS module. */
const AROUND_MODULE = /^(Script|Closure|Closure \(Object\.<anonymous>\))$/;
/** A function without a name that has more variables is taken for the body of a bundle. */
const MAX_OF_FACTORY = 4;
const factsByFunction = new WeakMap<object, Facts>();
const parametersByFunction = new WeakMap<object, string[]>();
const MAX_WRAPPERS = 3;
const usesByText = new Map<string, Use[]>();

export function factsOf(inspector: Inspector, value: object): Facts {
  let facts = factsByFunction.get(value);
  if (!facts) {
    const { script, parts } = inspector.internals(value);
    facts = { text: textOf(value), script, target: parts[0] };
    factsByFunction.set(value, facts);
  }
  return facts;
}

export function usesIn(inspector: Inspector, facts: Facts): Use[] {
  facts.uses ??= usesByText.get(facts.text) ?? usesOf(inspector, facts.text);
  if (usesByText.size < MAX_TEXTS) usesByText.set(facts.text, facts.uses);
  return facts.uses;
}

/** The names of the parameters of a tool's function, or of what it passes its arguments on to. */
export function namesIn(value: object, levels = MAX_WRAPPERS): string[] {
  const known = parametersByFunction.get(value);
  if (known) return known;
  let names = parametersOf(value);
  const mayWrap = levels > 0 && /\.\.\.|\barguments\b|\[native code]/.test(textOf(value));
  const inspector = mayWrap && !names.slice(1).some(Boolean) ? Inspector.shared() : undefined;
  if (inspector) {
    const { scopes, parts } = inspector.internals(value);
    const captured = belowTopLevel(scopes).flatMap(valuesIn);
    const inner = [parts[0], ...captured].find((it) => typeof it === "function");
    const bound = Array.isArray(parts[2]) ? parts[2].length : 0;
    if (inner) names = namesIn(inner, levels - 1).slice(bound);
  }
  parametersByFunction.set(value, names);
  return names;
}

export function belowTopLevel(scopes: Scope[]): Scope[] {
  const module = scopes.findIndex((it) => it.description === "Module");
  if (module >= 0) return scopes.slice(0, module);
  const outermost = scopes.findLastIndex((it) => it.description !== "Script");
  const isInner = ({ description, object }: Scope, index: number) =>
    !AROUND_MODULE.test(description) ||
    (index < outermost && Object.keys(object).length <= MAX_OF_FACTORY);
  return scopes.slice(0, scopes.findLastIndex(isInner) + 1);
}

/** Whether a scope is that of an enclosing function, and not the top level of a module. */
export function isCaptured(scope: Scope, scopes: Scope[]): boolean {
  // The outermost function may be the one around a module.
  const inner = scopes.filter((it) => it.description !== "Script").slice(0, -1);
  return scopes.indexOf(scope) <= inner.findLastIndex((it) => it.description.startsWith("Closure"));
}

/** Within the function around a CommonJS module, tsx has another one without a name. */
export function mayBeTopLevel(scope: Scope, scopes: Scope[]): boolean {
  if (scopes.some((it) => it.description === "Module")) return false;
  const second = scopes.filter((it) => it.description !== "Script").at(-2);
  return scope === second && scope.description === "Closure";
}

/** What tells the scope of a variable from the others of its script. */
export function scopeOf(name: string, scopes: Scope[]): string | undefined {
  const scope = scopes.find((it) => name in it.object);
  if (!scope || scope.description === "Module") return scope?.description;
  return `${scope.description} ${scopes.length - scopes.indexOf(scope)}`;
}
