/**
 * Finds where the project configures a library, as with `dayjs.extend(utc)` or a decorator.
 *
 * Only the library's own code reads such a setting, so no walk can reach it. The search is one of
 * the texts on disk, and so leads only to a warning.
 */

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { isAbsolute } from "node:path";
import { fileURLToPath } from "node:url";

import type { Inspector } from "./inspector.js";

const IMPORT = /(?<!`)\bimport\s+([\w$\s,{}*]+?)\s*from\s*["'](?:node:)?((?:@[^/]+\/)?[\w.-]+)/g;
const REQUIRE =
  /(\{[\w$\s,:]+\}|(?<![\w$])[\w$]+)\s*=\s*[\w.(]*require\(["'](?:node:)?((?:@[^/]+\/)?[\w.-]+)/g;
const VERB =
  /^(set|register|add|use|config(ure)?|extend|mixin|locale|enable|update|define)(?![a-z])/;
const TIMER = /^set(Timeout|Interval|Immediate)/;
/** The start of a statement that calls or assigns something, also as compilers write it. */
const STATEMENT = /(?:^|[;{}])[ \t]*(?:\(0, )?([\w$][\w$.]*)\)?(?:\[[^\]\n]*\])? *(\(|=(?![=>]))/gm;
/** A class with its own settings. */
const CLONE = /(?<![\w$.])([\w$.]+\.clone)\(\{/g;
const DECORATORS = /(?<!\w)@[\w$]+|(?:__decorate\w*\(|_[dD]ecorators = )\[[^;]*/g;

interface SetUp {
  library: string;
  name: string;
}

const byFile = new Map<string, SetUp[]>();
let known = { scripts: 0, all: [] as SetUp[] };

/** The names of the set-ups of these libraries, in all files that the project has loaded. */
export function setUpsOf(inspector: Inspector, libraries: Set<string>): string[] {
  if (libraries.size > 0 && known.scripts !== inspector.urls.size) {
    // V8 forgets a CommonJS module that has left no function.
    const { cache } = createRequire(process.execPath);
    const urls = [...inspector.urls.values(), ...Object.keys(cache)];
    const own = urls.filter((it) => !/\bnode_modules\b|\.(json|node)$/.test(it));
    known = { scripts: inspector.urls.size, all: own.flatMap(inFile) };
  }
  return known.all.filter((it) => libraries.has(it.library)).map((it) => it.name);
}

function inFile(url: string): SetUp[] {
  let found = byFile.get(url);
  try {
    found ??= inText(readFileSync(isAbsolute(url) ? url : fileURLToPath(url), "utf8"));
  } catch {
    // It is generated code, or Node's.
    found = [];
  }
  byFile.set(url, found);
  return found;
}

function inText(source: string): SetUp[] {
  const text = source.replace(/(?:^[ \t]*\/?\*|(?<!\S)\/\/).*/gm, "");
  const libraries = new Map<string, string>();
  const imports = [...text.matchAll(IMPORT), ...text.matchAll(REQUIRE)];
  for (const [, names = "", library = ""] of imports) {
    for (const name of words(names)) libraries.set(name, library);
  }
  const found: SetUp[] = [];
  for (const [, path = "", action] of [...text.matchAll(STATEMENT), ...text.matchAll(CLONE)]) {
    const steps = words(path);
    const library = libraries.get(steps[0] ?? "");
    const last = steps.at(-1) ?? "";
    const isChange = action === "(" ? VERB.test(last) && !TIMER.test(last) : steps.length > 1;
    if (library && isChange) found.push({ library, name: path });
  }
  for (const name of text.match(DECORATORS)?.flatMap(words) ?? []) {
    const library = libraries.get(name);
    if (library) found.push({ library, name: `the decorators of ${library}` });
  }
  return found;
}

function words(text: string): string[] {
  return text.match(/[\w$]+/g) ?? [];
}
