/** The paths that a client gives to the node, which then reads the files itself. */

import { createHash } from "node:crypto";
import { closeSync, existsSync, lstatSync, openSync, readFileSync } from "node:fs";
import { realpathSync, statSync } from "node:fs";
import { isAbsolute, join, resolve, sep } from "node:path";

import { EvalmeshError, warnOnce } from "./errors.js";
import { caller } from "./variants.js";

const MOUNTS = "/proc/self/mounts";

/**
 * Not `resolve`, which takes `link/..` for the directory of the link. And `process.cwd` may have
 * an old name of the working directory.
 */
export function absolute(path: string): string {
  if (!path) throw new EvalmeshError("invalid", "a path is empty; the working directory is `.`");
  return isAbsolute(path) ? path : realpathSync.native(".") + sep + path;
}

/** As `resolve`, but a path with `link/..` is left for the system to resolve. */
export function normal(path: string): string {
  if (!path.includes("..")) return resolve(path);
  let found: string = sep;
  for (const part of absolute(path).split(sep)) {
    const leavesLink = part === ".." && existsSync(found) && lstatSync(found).isSymbolicLink();
    if (leavesLink) return absolute(path);
    found = join(found, part);
  }
  return found;
}

/** What this process finds at its paths. In a container the node may find something else. */
export function inodes(files: string[], directories: string[]): Record<string, string> {
  const paths = [...files, ...directories, ...mountsBelow(directories)];
  return Object.fromEntries(paths.map((path) => [path, inode(path)]));
}

function inode(path: string): string {
  try {
    const { dev, ino } = statSync(path, { bigint: true });
    return `${dev}:${ino}`;
  } catch {
    return "none";
  }
}

function mountsBelow(directories: string[]): string[] {
  const prefixes = directories.filter(existsSync).map((it) => join(realpathSync.native(it), sep));
  if (prefixes.length === 0 || !existsSync(MOUNTS)) return [];
  const character = (_: string, octal: string) => String.fromCharCode(parseInt(octal, 8));
  return readFileSync(MOUNTS, "utf8")
    .split("\n")
    .map((line) => (line.split(" ")[1] ?? "").replace(/\\(\d{3})/g, character))
    .filter((point) => prefixes.some((prefix) => point.startsWith(prefix)));
}

/** The value of the variable that stands for a wasm module among the inputs of a tool. */
export function moduleFingerprint(path: string): string {
  try {
    if (!statSync(path, { throwIfNoEntry: false })?.isFile()) return "no file";
    return createHash("sha256").update(readFileSync(path)).digest("hex");
  } catch {
    return "unreadable";
  }
}

export function isUnreadable(path: string): boolean {
  try {
    if (statSync(path).isFile()) closeSync(openSync(path, "r"));
    return false;
  } catch {
    return existsSync(path);
  }
}

export function workingDirectory(): string | undefined {
  try {
    return process.cwd();
  } catch {
    return undefined;
  }
}

/** A program's files are no inputs of the tool that runs it, whose answer would go stale. */
export function noteUntracked(): void {
  noteUncached("gives paths to a program; give the contents, read through its `Call`");
}

export function noteUncached(reason: string): void {
  const run = caller();
  if (!run?.isMemoised) return;
  run.noteVolatile();
  warnOnce(`a tool is not cached if it ${reason}`);
}
