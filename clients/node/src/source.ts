/**
 * Finds the outer variables that the text of a function uses.
 *
 * V8 is the parser. The text is compiled, but not run, inside a function that declares each of its
 * words. The words that it then captures are its free variables.
 */

import { compileFunction } from "node:vm";

import type { Inspector } from "./inspector.js";

/** A variable and the properties that are read from it, such as `["config", "model"]`. */
export type Path = [string, ...string[]];

export interface Use {
  path: Path;
  isAssigned: boolean;
}

const WORD = /(?<![\p{ID_Continue}$])[\p{ID_Start}$_][\p{ID_Continue}$]*/gu;
const RESERVED = new Set(
  `await break case catch class const continue debugger default delete do else enum export
  extends false finally for function if import in instanceof let new null return super switch this
  throw true try typeof var void while with yield`.split(/\s+/),
);
const PROPERTIES = /(?:\s*\??\.\s*[\p{ID_Start}$_][\p{ID_Continue}$]*)*/uy;
const INDICES = /(?:\[(?:[^[\]]|\[[^[\]]*\])*\])*/y;
const ASSIGNS_NEXT = /\s*(?:\+\+|--|(?:[-+*/%&|^]|\*\*|<<|>>>?|&&|\|\||\?\?)?=(?![=>]))/y;
const ASSIGNS_PREVIOUS = /(?:\+\+|--|\bdelete )$/;
const DECLARES = /\b(?:const|let|var) $/;
const IS_PROPERTY = /(?:(?<!\.)\.|#)$/;
const DYNAMIC_IMPORT =
  /(?<![\w$.])(?:import(?:\.source)?|require)\s*\((?:\s*["']([\w@][^"'\n]*)["']\s*(?=\)))?/g;
/** The word that stands for `import(..)` and `require(..)`. A package follows it in hexadecimal. */
const IMPORT = "import$";
/** The last step of a path such as `cache[name]`, if that is assigned. */
export const ENTRY = "[]";
/** The word that stands for `import.meta.env`. */
export const META_ENV = "env$";

export function textOf(of: object): string {
  return Function.prototype.toString.call(of).replaceAll("\r\n", "\n");
}

/** The names of a function's parameters. `[a, b]` is `a_b`, and another pattern has none. */
export function parametersOf(of: object): string[] {
  const text = textOf(of).replace(/\/\*.*?\*\/|\/\/[^\n]*|(["'`])(?:\\.|[^\\])*?\1/gs, "");
  let list = "";
  let depth = 0;
  let isInList = false;
  for (const character of text.slice(text.indexOf("(") + 1)) {
    if (depth === 0) isInList = character === "[";
    else if (isInList && /[\w,]/.test(character)) list += character.replace(",", "_");
    if ("([{".includes(character)) depth++;
    if (")]}".includes(character) && --depth < 0) break;
    if (depth === 0) list += character;
  }
  return list.split(",").map((it) => /^\w+/.exec(it.trim())?.[0] ?? "");
}

export function isNative(text: string): boolean {
  return /\{\s*\[native code\]\s*\}$/.test(text);
}

export function isArrow(text: string): boolean {
  return /^(?:async\s*)?(?:\(|[\w$]+\s*=>)/.test(text);
}

/** What a word imports: a package, or `""` for a file or an expression. */
export function importOf(word: string): string | undefined {
  if (!word.startsWith(IMPORT)) return undefined;
  return Buffer.from(word.slice(IMPORT.length), "hex").toString();
}

/** The distinct uses of outer variables and of `this`, in the order of the text. */
export function usesOf(inspector: Inspector, source: string): Use[] {
  // The replaced parts are valid only in their module or class.
  const text = source
    .replace(DYNAMIC_IMPORT, (_, name: string = "") => `${IMPORT}${hex(name)}(`)
    .replace(/\bimport\.meta\.env\b/g, META_ENV)
    .replace(/\bimport\.meta\b/g, "Object")
    .replace(/\bsuper(?=\s*[.[])/g, "this")
    .replace(/#(?=[\w$])/g, "_");
  const words = new Set(text.match(WORD)?.filter((it) => !RESERVED.has(it)));
  const free = (captured(inspector, text, [...words]) ?? words).add("this");
  const uses = usesAmong(inspector, text, free);
  return [...new Map(uses.map((it) => [JSON.stringify(it), it])).values()];
}

function usesAmong(inspector: Inspector, text: string, free: Set<string>): Use[] {
  // A word may also occur in strings and comments. So each occurrence gets a name of its own.
  const occurrences = new Map<string, Use>();
  const renamed = text.replace(WORD, (word, at: number) => {
    const before = text.slice(Math.max(at - 8, 0), at);
    if (!free.has(word) || IS_PROPERTY.test(before) || DECLARES.test(before)) return word;
    // This is the `${` of a template.
    if (word.endsWith("$") && text[at + word.length] === "{") return word;
    occurrences.set(`${word}_${at}`, useAt(text, word, at, before));
    return `${word}_${at}`;
  });
  const real = captured(inspector, renamed, [...occurrences.keys()]);
  if (!real) {
    // A variable may have the name of a keyword or of a pattern's flag, which cannot be renamed.
    if (free.size === 1) return [...occurrences.values()];
    return [...free].flatMap((it) => usesAmong(inspector, text, new Set([it])));
  }
  // An assignment takes a variable out of the key, so it must not be that of a local namesake.
  const isLocal = (name: string, [word]: Path) => {
    const isRestored = (it: string) => it === name || !real.has(it);
    const restore = (it: string) => (isRestored(it) && occurrences.get(it)?.path[0]) || it;
    const outer = captured(inspector, renamed.replace(WORD, restore), [word]);
    return outer?.size === 0;
  };
  return [...occurrences]
    .filter(([name, use]) => real.has(name) && !(use.isAssigned && isLocal(name, use.path)))
    .map(([, use]) => use);
}

function hex(text: string): string {
  return Buffer.from(text).toString("hex");
}

function useAt(text: string, word: string, at: number, before: string): Use {
  PROPERTIES.lastIndex = at + word.length;
  const properties = PROPERTIES.exec(text)?.[0] ?? "";
  INDICES.lastIndex = at + word.length + properties.length;
  const hasIndex = INDICES.exec(text)?.[0] !== "";
  ASSIGNS_NEXT.lastIndex = INDICES.lastIndex;
  const isAssigned = ASSIGNS_NEXT.test(text) || ASSIGNS_PREVIOUS.test(before);
  const path: Path = [word, ...(properties.match(WORD) ?? [])];
  if (isAssigned && hasIndex) path.push(ENTRY);
  return { path, isAssigned };
}

/** Those of the names that a function or method refers to, unless it does not compile. */
function captured(inspector: Inspector, text: string, names: string[]): Set<string> | undefined {
  if (names.length === 0) return new Set();
  for (const expression of [`(${text}\n)`, `({${text}\n})`]) {
    let outer;
    try {
      outer = compileFunction(`let ${names.join()}; return () => ${expression};`) as () => object;
    } catch {
      continue;
    }
    const scopes = inspector.internals(outer()).scopes.filter((it) => it.description !== "Script");
    return new Set(scopes.flatMap((it) => Object.keys(it.object)));
  }
  return undefined;
}
