/** `Call`, through which a running tool reads its inputs. */

import { existsSync, readFileSync, readdirSync, statSync } from "node:fs";
import { isAbsolute, relative, resolve, sep } from "node:path";
import { getSystemErrorName } from "node:util";

import { messageOf } from "./errors.js";
import { normal } from "./paths.js";
import { decode, tagBytes } from "./values.js";

export interface Read {
  kind: string;
  path?: string;
  name?: string;
  value?: string | null;
}

export interface Outcome {
  value?: unknown;
  failure?: { errno: number | null; message: string };
}

/**
 * Gives a tool tracked access to files and variables. It runs again when one of them changes.
 * Paths must be inside the tool's directory.
 */
export class Call {
  readonly #track: (read: Read) => Promise<Outcome>;

  constructor(track: (read: Read) => Promise<Outcome>) {
    this.#track = track;
  }

  /** The content of a file. */
  readBytes(path: string): Promise<Uint8Array> {
    return this.#read("file", path);
  }

  /** The content of a file in UTF-8. */
  async readText(path: string): Promise<string> {
    return (await this.#read<Buffer>("file", path)).toString();
  }

  /** The sorted names in a directory. Those of subdirectories end with a slash. */
  list(path = "."): Promise<string[]> {
    return this.#read("list", path);
  }

  /** The sorted paths that match a pattern such as `src/*.ts`. `**` matches any directories. */
  glob(pattern: string): Promise<string[]> {
    return this.#read("glob", pattern);
  }

  /** Whether there is a file or directory at a path. */
  exists(path: string): Promise<boolean> {
    return this.#read("exists", path);
  }

  /** An environment variable of this process. */
  env(name: string): string | undefined {
    const value = Object.hasOwn(process.env, name) ? process.env[name] : undefined;
    void this.#track({ kind: "env", name, value: value ?? null });
    return value;
  }

  /** `Date.now()`. A call that asks for it is not cached. */
  now(): number {
    void this.#track({ kind: "volatile" });
    return Date.now();
  }

  /** `Math.random()`. A call that asks for it is not cached. */
  random(): number {
    void this.#track({ kind: "volatile" });
    return Math.random();
  }

  async #read<T>(kind: string, path: string): Promise<T> {
    const { value, failure } = await this.#track({ kind, path });
    if (!failure) return decode(value) as T;
    const code = failure.errno ? getSystemErrorName(-failure.errno) : undefined;
    throw Object.assign(new Error(`${path}: ${failure.message}`), { code, path });
  }
}

/** What the node would answer to a read. */
export function readLocally(directory: string, kind: string, path: string): Outcome {
  try {
    if (kind === "glob") return { value: glob(directory, path) };
    const inside = relative(directory, resolve(directory, path));
    if (inside.split(sep)[0] === ".." || isAbsolute(inside)) {
      throw new Error(`${path} is outside of ${directory}`);
    }
    const full = normal(isAbsolute(path) ? path : directory + sep + path);
    if (kind === "exists") return { value: existsSync(/\/\.?$/.test(path) ? full + sep : full) };
    if (kind === "file") return { value: tagBytes(readFileSync(full)) };
    const stat = (name: string) => statSync(full + sep + name, { throwIfNoEntry: false });
    return {
      value: readdirSync(full)
        .map((it) => (stat(it)?.isDirectory() ? `${it}/` : it))
        .sort(),
    };
  } catch (error) {
    const { errno } = error as NodeJS.ErrnoException;
    return { failure: { errno: errno ? -errno : null, message: messageOf(error) } };
  }
}

function glob(directory: string, given: string): string[] {
  if (given.startsWith("/")) throw new Error("a pattern must be relative to the tool's directory");
  const pattern = given.replace(/^(\.\/)+/, "");
  const matcher = new RegExp(`^${translate(pattern)}$`, "s");
  const prefix = /^[^*?[{\\]*\//.exec(pattern)?.[0] ?? "";
  return [...walk(directory, prefix, pattern)].filter((path) => matcher.test(path)).sort();
}

function* walk(directory: string, prefix: string, pattern: string): Generator<string> {
  const fixed = pattern.replace(/\*\*.*/s, "");
  const followsLinks = prefix.split("/").length < fixed.split("/").length;
  try {
    for (const entry of readdirSync(directory + sep + prefix, { withFileTypes: true })) {
      yield prefix + entry.name;
      const isSearched = followsLinks || (fixed !== pattern && entry.isDirectory());
      if (isSearched) yield* walk(directory, `${prefix}${entry.name}/`, pattern);
    }
  } catch {
    // A directory that cannot be read counts as empty.
  }
}

const GLOB_PART = /(?<![^/])\*\*(?:\/|$)|\[[^\]]+\]|\{[^{}]*\}|\\?./gs;
const WILDCARDS: Record<string, string> = {
  "**/": "(?:.*/)?",
  "**": ".*",
  "*": "[^/]*",
  "?": "[^/]",
};

/** The regular expression for a glob pattern. */
function translate(pattern: string): string {
  return pattern.replace(GLOB_PART, (part) => {
    if (/^\[./s.test(part)) return part.replaceAll("\\", "\\\\").replace(/^\[!/, "[^");
    if (/^\{./s.test(part)) return `(?:${part.slice(1, -1).split(",").map(translate).join("|")})`;
    return WILDCARDS[part] ?? part.slice(-1).replace(/\W/, "\\$&");
  });
}
