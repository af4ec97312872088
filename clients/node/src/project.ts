/** Which project a tool belongs to, and which code is the project's and not a library's. */

import { execFileSync } from "node:child_process";
import { existsSync, readFileSync, realpathSync } from "node:fs";
import { createRequire, isBuiltin } from "node:module";
import { dirname, isAbsolute, join, parse, relative, resolve, sep } from "node:path";
import { fileURLToPath } from "node:url";

const GIT_MILLIS = 30_000;
/** The directory of this client, which a link may put outside of `node_modules`. */
const OWN = /^(.*\/dist\/)project\.js$/.exec(import.meta.url)?.[1];
const firstCommits = new Map<string, string>();

/** Where a tool was defined. */
export class Home {
  /** The name of the file, without directory and extension. */
  readonly stem: string;
  /** The same as version 0.1 found it, which needed stack traces to be on. */
  readonly formerStem: string;
  readonly #file: string;
  readonly #package?: string;
  #root?: string;
  #repository?: string;
  #name?: string;

  /** @param definer The function whose caller defines the tool. */
  constructor(definer: (...args: never[]) => unknown) {
    const trace: { stack?: string } = {};
    const limit = Error.stackTraceLimit;
    Reflect.set(Error, "stackTraceLimit", 10);
    Error.captureStackTrace(trace, definer);
    Reflect.set(Error, "stackTraceLimit", limit);

    const stack = String(trace.stack);
    this.stem = parse(/([^/\\ (]+?)(?:\?[^/\n]*)?:\d+:\d+\)?$/m.exec(stack)?.[1] ?? "").name;
    this.formerStem = limit > 0 ? this.stem : "";
    const frame = /^\s*at (?:.*? \((.+):\d+:\d+\)|(?:async )?(.+):\d+:\d+)$/m.exec(stack);
    const place = frame?.[1] ?? frame?.[2] ?? "-";
    this.#file = place.startsWith("file:///") ? fileURLToPath(place) : resolve(place);
    this.#package = packageOf(this.#file);
  }

  /** The directory of the project or package, or else that of the file. */
  get root(): string {
    return (this.#root ??= above(this.#file, ".git", "package.json") ?? dirname(this.#file));
  }

  /** It is empty outside of one. */
  get repository(): string {
    return (this.#repository ??= above(this.#file, ".git") ?? "");
  }

  /** The same in all clones and worktrees of a project, and different in others. */
  name(isTaped: boolean): string {
    // A tape belongs to one project, whose copy in CI may lack the history.
    if (isTaped) return `${this.#package ?? ""}:${inside(this.root, dirname(this.#file))}`;
    return (this.#name ??= this.#findName());
  }

  /** The library that has a script, unless it is the project's. */
  libraryOf(url: string): string | undefined {
    if (url.startsWith("node:")) return "node";
    if (OWN && url.startsWith(OWN)) return "evalmesh";
    const found = packageOf(url);
    return found === this.#package ? undefined : found;
  }

  /** The directory of a script, as it is in all checkouts. */
  placeOf(url: string): string {
    const file = url.startsWith("file:///") ? fileURLToPath(url) : url;
    return isAbsolute(file) ? inside(this.root, dirname(file)) : "";
  }

  /** Whether a script imports a library by this name, and not a linked workspace or an alias. */
  isLibrary(name: string, url: string): boolean {
    if (isBuiltin(name) || name === "evalmesh") return true;
    const require = createRequire(url.startsWith("file:///") || isAbsolute(url) ? url : this.#file);
    // `require.resolve` fails for a package that can only be imported.
    const top = name.split("/", name.startsWith("@") ? 2 : 1).join("/");
    const found = require.resolve.paths(name)?.map((it) => join(it, top)).find(existsSync);
    try {
      const path = found ? realpathSync(found) + sep : require.resolve(name);
      return this.libraryOf(path) !== undefined;
    } catch {
      return false;
    }
  }

  #findName(): string {
    if (this.#package) return `${this.#package}:${inside(this.root, this.#file)}`;
    const top = above(this.#file, ".git");
    const commit = top && firstCommit(top);
    if (commit) return `${commit}:${inside(top, this.#file)}`;
    // Unrelated containers often have their code at one path.
    return `${declaredName(this.root)}:${this.#file}`;
  }
}

/** The path of a script in its installed package, which is the same in all checkouts. */
export function pathInPackage(url: string): string {
  return url.replaceAll("\\", "/").replace(/^.*\/node_modules\/|\?.*$/g, "");
}

/** The installed package that has a file. Directories such as `.cache` hold the project's code. */
function packageOf(file: string): string | undefined {
  const path = file.replaceAll("\\", "/");
  return /.*\/node_modules\/((?:@[^/]+\/)?[^/.][^/]*)\//.exec(path)?.[1];
}

/** The nearest directory around a file that has one of these entries. */
function above(file: string, ...marks: string[]): string | undefined {
  const directory = dirname(file);
  if (directory === file) return undefined;
  const isMarked = marks.some((it) => existsSync(join(directory, it)));
  return isMarked ? directory : above(directory, ...marks);
}

function inside(directory: string, path: string): string {
  return relative(directory, path).replaceAll(sep, "/");
}

function firstCommit(top: string): string {
  let commit = firstCommits.get(top);
  if (commit !== undefined) return commit;
  const args = ["-C", top, "rev-list", "--first-parent", "--max-parents=0", "HEAD", "--"];
  // In a hook, git's variables name another repository.
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("GIT_"));
  try {
    const options = { env: Object.fromEntries(variables), timeout: GIT_MILLIS };
    commit = String(execFileSync("git", args, { ...options, stdio: "pipe" })).trim();
  } catch {
    commit = "";
  }
  firstCommits.set(top, commit);
  return commit;
}

function declaredName(root: string): string {
  try {
    const manifest = readFileSync(join(root, "package.json"), "utf8");
    return (JSON.parse(manifest) as { name?: string }).name ?? "";
  } catch {
    return "";
  }
}
