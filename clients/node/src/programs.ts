/** Runs wasm programs on the node and its fleet. */

import {
  EvalmeshError,
  NodeLost,
  ProgramError,
  Trap,
  errorOf,
  hasKind,
  messageOf,
  warnOnce,
} from "./errors.js";
import { type Event, attach, bytesOf } from "./events.js";
import { type Response, post } from "./node.js";
import { absolute, inodes, noteUntracked } from "./paths.js";
import { noteOutcome } from "./strays.js";
import { noteOwnPromise } from "./timeouts.js";
import { type Run, caller, spoilOtherCopies } from "./variants.js";

/** One input of `map`. Its arguments and files are added to the common ones. */
export interface Input {
  args?: string[];
  stdin?: string | Uint8Array;
  /** By their names in the program: the content, or the `path` of a file on this machine. */
  files?: Record<string, string | Uint8Array | { path: string }>;
}

export interface ProgramOptions extends Input {
  env?: Record<string, string>;
  /** The exported function to call. */
  entry?: string;
  /** The paths of directories that the program can read, by their names in the program. */
  dirs?: Record<string, string>;
  /** In seconds. */
  timeout?: number;
  /** CPU time in seconds. */
  cpu?: number;
  /** In bytes. */
  memory?: number;
  /** The bytes of stdout, stderr and files together. */
  output?: number;
  /** Where a miss is computed: `anywhere`, `here`, `home`, or the name or id of a member. */
  on?: string;
  /** Makes a trap a `Trap` error. An exit status never is one. */
  check?: boolean;
}

const OPTION_NAMES = [
  ...["args", "stdin", "files", "env", "entry", "dirs", "on", "check"],
  ...["timeout", "cpu", "memory", "output"],
];

/** A copy of `options`. Spreading alone would lose inherited ones, and getters of a class. */
export function withInherited<T extends object>(options: T, names: string[]): T {
  const present = names.filter((name) => Reflect.get(options, name) !== undefined);
  return { ...options, ...Object.fromEntries(present.map((it) => [it, Reflect.get(options, it)])) };
}

/** The options with only own properties, also in those that name things. */
export function plainOptions(given: ProgramOptions & { onOutput?: unknown }): ProgramOptions {
  const options = withInherited(given, OPTION_NAMES);
  delete options.onOutput;
  const same = <T>(it: T) => it;
  const env = byName("env", options.env, same);
  const files = byName("files", options.files, same);
  return { ...options, env, files, dirs: byName("dirs", options.dirs, same) };
}

/** The outcome of a program. A trap or an exit status other than 0 is cached like a success. */
export interface Output {
  /** The exit status, or `null` after a trap. */
  status: number | null;
  trap: string | null;
  stdout: Uint8Array;
  stderr: Uint8Array;
  origin: string;
  id: string | null;
  /** The files that the program has created or changed, by their names without a leading `/`. */
  files: Record<string, Uint8Array>;
}

type Channel = "stdout" | "stderr";
type OnOutput = (channel: "stdout" | "stderr", data: Uint8Array) => void;

/**
 * Runs a wasm program, given as a path or as bytes, unless its outcome is cached. `onOutput` gets
 * the output while it is written.
 */
export async function run(
  module: string | Uint8Array,
  given: ProgramOptions & { onOutput?: OnOutput } = {},
): Promise<Output> {
  noteOwnPromise();
  const { onOutput } = given;
  const { check, ...options } = plainOptions(given);
  const seen: Record<Channel, Buffer[]> = { stdout: [], stderr: [] };
  let end: unknown;
  try {
    for await (const { name, data } of events("/v1/programs", requestOf(module, options))) {
      if (name === "end") end = data;
      if (name === "restart" && onOutput) {
        const message = "the output so far is void, because its producer has failed";
        throw new EvalmeshError("node", message);
      }
      if (name === "chunk") {
        const chunk = data as { channel: Channel; data: unknown };
        const bytes = bytesOf(chunk.data);
        seen[chunk.channel].push(bytes);
        onOutput?.(chunk.channel, bytes);
      }
    }
  } catch (error) {
    if (!(error instanceof ProgramError)) throw error;
    // A node that is lost cannot say what the program had written.
    // At a timeout it may have found the shorter output of an earlier call.
    const isTimeout = "limit" in error && error.limit === "timeout";
    const least = isTimeout ? Buffer.concat([...seen.stdout, ...seen.stderr]).length : 1;
    if (error.stdout.length + error.stderr.length < least) {
      error.stdout = Buffer.concat(seen.stdout);
      error.stderr = Buffer.concat(seen.stderr);
    }
    for (const channel of ["stdout", "stderr"] as const) {
      const rest = error[channel].subarray(Buffer.concat(seen[channel]).length);
      if (rest.length > 0) onOutput?.(channel, rest);
    }
    throw error;
  }
  const outcome = outcomeOf(end, check);
  if (outcome instanceof Trap) throw outcome;
  return outcome;
}

/**
 * Runs a wasm program for each input, on the idle members of the fleet. Yields the outcomes in
 * order, with an error in the place of an input that has none.
 */
export function map(
  module: string | Uint8Array,
  inputs: Iterable<Input>,
  given: ProgramOptions = {},
): AsyncGenerator<Output | EvalmeshError, void> {
  const { check, ...options } = plainOptions(given);
  return outcomes(requestOf(module, options, inputs), check);
}

async function* outcomes(
  request: object,
  check?: boolean,
): AsyncGenerator<Output | EvalmeshError, void> {
  for await (const { name, data } of events("/v1/map", request)) {
    if (name !== "result") continue;
    const { error } = data as { error?: unknown };
    yield error ? errorWithOutput(error) : outcomeOf(data, check);
  }
}

/** The events of a program up to and including `end`, apart from warnings and errors. */
export async function* events(path: string, request: object): AsyncGenerator<Event, void> {
  const tool = caller();
  // The worker of a blocking call has no tool, and gets these two among the options.
  const { claim = tool?.claimForRequest(), ...fields } = request as { claim?: string };
  const target = claim ? `${path}?claim=${claim}` : path;
  const { module } = request as { module?: unknown };
  let endWait = beginWait(tool, module);
  let response: Response | undefined;
  let event: Event | undefined;
  try {
    response = await start(target, { accept: tool?.accept, ...fields }).catch(asLost);
    while (event?.name !== "end") {
      event = await response.event().catch(asLost);
      if (event.name === "error") throw errorWithOutput(event.data);
      // The reader of a map does not wait while it uses a result.
      if (event.name === "result") endWait(event);
      if (event.name === "warning") warnOnce((event.data as { message: string }).message);
      else yield event;
      if (event.name === "result") endWait = beginWait(tool, module);
    }
    await response.drain();
  } finally {
    endWait(event);
    response?.close();
  }
}

/**
 * A program counts as a nested call of its tool, which may give up on it, or get it from a queue.
 * The result ends the wait with its last event, and may be called again.
 */
export function beginWait(tool: Run | undefined, module: unknown): (last?: Event) => void {
  const wait = { began: performance.now(), isOver: false };
  const name = typeof module === "string" ? module : "evalmesh.run";
  if (spoilOtherCopies()) {
    const why = "it uses another copy of the package evalmesh; run `npm dedupe`";
    warnOnce(`the caller of a program is not cached, because ${why}`);
  }
  tool?.timing.beginCall(wait);
  return (last) => {
    if (wait.isOver) return;
    wait.isOver = true;
    // The end of a map has no origin, and waits for nothing.
    const { origin = "memory" } = (last?.data ?? {}) as { origin?: string };
    tool?.timing.endWait(wait);
    tool?.timing.noteCall(origin, performance.now() - wait.began);
    // A job may make any value of the output, also one that looks like a semaphore's token.
    noteOutcome(name, tool, true);
  };
}

async function start(path: string, request: object): Promise<Response> {
  const { json, attachments } = attach(request);
  // They are sent later, and the caller may use its buffers again meanwhile.
  const copies = attachments.map((bytes) => Buffer.from(bytes));
  try {
    return await post(path, { json, attachments: copies });
  } catch (error) {
    // A node of version 0.1 takes neither attachments nor inodes.
    if (!/unknown field `inodes`|expected a string or/.test(messageOf(error))) throw error;
    return post(path, attach({ ...request, inodes: undefined }, Infinity).json);
  }
}

/** An error is not cached, so neither is a tool that catches it. */
export function noteError(): void {
  const tool = caller();
  if (tool?.isMemoised) tool.noteVolatile();
}

function asLost(error: unknown): never {
  noteError();
  throw hasKind(error, "unavailable") ? new NodeLost("unavailable", messageOf(error)) : error;
}

function requestOf(
  module: string | Uint8Array,
  options: ProgramOptions,
  inputs?: Iterable<Input>,
): object {
  for (const name of ["timeout", "cpu", "memory", "output"] as const) {
    // JSON has no NaN, and `null` would mean the default.
    if (Number.isNaN(options[name])) throw new TypeError(`\`${name}\` is not a number`);
  }
  if (options.memory === Infinity || options.output === Infinity) {
    throw new TypeError("`memory` and `output` must be finite");
  }
  const common = snapshot(options);
  const listed = inputs && listOf(inputs);
  const dirs = byName("dirs", options.dirs, absolute);
  const located = typeof module === "string" ? absolute(module) : module;
  noteProgram(module, options, listed);
  const files = [common, ...(listed ?? [])].flatMap(pathsOf);
  if (typeof located === "string") files.push(located);
  const found = inodes(files, Object.values(dirs ?? {}));
  return { ...common, module: located, dirs, inodes: found, inputs: listed };
}

/** The options as they are now, with absolute paths. */
export function snapshotOptions(options: ProgramOptions): ProgramOptions {
  return { ...snapshot(options), dirs: byName("dirs", options.dirs, absolute) };
}

/** Tells a running tool of the paths of a program. */
export function noteProgram(module: unknown, options: ProgramOptions, inputs: Input[] = []): void {
  const paths = [...Object.values(options.dirs ?? {}), ...[options, ...inputs].flatMap(pathsOf)];
  if (paths.length > 0) noteUntracked();
  if (typeof module === "string") caller()?.noteModule(module);
}

function pathsOf({ files = {} }: Input): string[] {
  const named = Object.values(files).filter((it) => typeof it === "object" && "path" in it);
  return [...new Set(named.map((file) => file.path))];
}

export function listOf(inputs: Iterable<Input>): Input[] {
  if (!(Symbol.iterator in inputs)) throw new TypeError("`inputs` must be iterable, and not async");
  const listed = Array.from(inputs, snapshot);
  const paths = listed.flatMap(pathsOf);
  if (!Array.isArray(inputs) && new Set(paths).size < paths.length) {
    const why = "inputs name one path twice, and files are read only when their jobs start";
    const hint = "give the contents, or an array of inputs if the file does not change";
    throw new EvalmeshError("invalid", `${why}; ${hint}`);
  }
  return listed;
}

/** An input as it is now. A generator may use its buffers again for the next one. */
function snapshot(input: Input): Input {
  if (typeof input !== "object") throw new TypeError("an input must be an object");
  if (input instanceof Promise) throw new TypeError("an input is a promise; await it first");
  if (Symbol.toStringTag in input) throw new TypeError("an input must be a plain object");
  const copy = <T>(it: T) =>
    it instanceof Uint8Array || typeof it === "string" ? Buffer.from(it) : it;
  const files = byName("files", input.files, (file) => {
    if (typeof file === "string" || file instanceof Uint8Array) return copy(file);
    const isPath = typeof file?.path === "string" && Object.keys(file).length === 1;
    if (isPath) return { path: absolute(file.path) };
    throw new TypeError("a file must be a string, a Uint8Array or { path }");
  });
  return { ...input, args: input.args?.slice(), stdin: copy(input.stdin), files };
}

function byName<T, U>(
  option: string,
  values: Record<string, T> | undefined,
  convert: (value: T) => U,
): Record<string, U> | undefined {
  if (!values) return undefined;
  if (typeof values !== "object" || Symbol.iterator in values || values instanceof Promise) {
    throw new TypeError(`\`${option}\` must be an object whose keys are the names in the program`);
  }
  const converted: [string, U][] = [];
  // Inherited ones too, as in the `env` of Node's `spawn`.
  for (const name in values) converted.push([name, convert(values[name] as T)]);
  return Object.fromEntries(converted);
}

function outcomeOf(data: unknown, check?: boolean): Output | Trap {
  type Described = Output & { written?: { path: string; data: unknown }[]; attachments?: unknown };
  if (!(data as Described).written) {
    warnOnce("the node is of version 0.1, and returns no files of programs; upgrade it");
  }
  const { written = [], ...output } = data as Described;
  delete output.attachments;
  const streams = { stdout: bytesOf(output.stdout), stderr: bytesOf(output.stderr) };
  if (check && output.trap) return Object.assign(new Trap("trap", `trap: ${output.trap}`), streams);
  const files = Object.fromEntries(written.map((file) => [file.path, bytesOf(file.data)]));
  return { ...output, ...streams, files };
}

function errorWithOutput(data: unknown): EvalmeshError {
  noteError();
  const error = errorOf(data);
  const { stdout, stderr } = data as Partial<Record<Channel, unknown>>;
  if (!(error instanceof ProgramError) || !stdout) return error;
  return Object.assign(error, { stdout: bytesOf(stdout), stderr: bytesOf(stderr) });
}
