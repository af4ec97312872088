/**
 * `run` and `map` for callers that cannot await. Node has no blocking sockets, so a worker thread
 * makes the request while this one sleeps.
 */

import {
  MessageChannel,
  type MessagePort,
  SHARE_ENV,
  Worker,
  receiveMessageOnPort,
} from "node:worker_threads";

import { EvalmeshError, LimitExceeded, NodeLost, Trap } from "./errors.js";
import { collectWarnings, messageOf, warnOnce } from "./errors.js";
import { absolute } from "./paths.js";
import type { Input, Output, ProgramOptions } from "./programs.js";
import { beginWait, listOf, map, noteError, noteProgram, run } from "./programs.js";
import { plainOptions, snapshotOptions } from "./programs.js";
import { caller } from "./variants.js";

const START_MILLIS = 60_000;
/** Subclasses come first. */
const ERRORS = [LimitExceeded, NodeLost, Trap, EvalmeshError];
/** The values of the number that both threads share. */
const [SENT, TAKEN, ANSWERED] = [0, 1, 2];

interface Link {
  port: MessagePort;
  state: Int32Array;
}

interface Job {
  module: string | Uint8Array;
  inputs?: Input[];
  options: ProgramOptions;
}

/** An output or an error. A message keeps neither the class of an error nor its fields. */
interface Packed {
  fields: Record<string, unknown>;
  error?: { index: number; message: string };
}

let link: (Link & { worker: Worker }) | undefined;
let isAsking = false;

/** As `run`, but blocks the thread. */
export function runSync(
  module: string | Uint8Array,
  options: ProgramOptions = {},
): Output {
  return ask({ module, options })[0] as Output;
}

/** As `map`, but blocks the thread until all outcomes are there. */
export function mapSync(
  module: string | Uint8Array,
  inputs: Iterable<Input>,
  options: ProgramOptions = {},
): (Output | EvalmeshError)[] {
  return ask({ module, inputs: listOf(inputs), options }) as (Output | EvalmeshError)[];
}

function ask(job: Job): unknown[] {
  const options = plainOptions(job.options);
  noteProgram(job.module, options, job.inputs);
  // The worker may not learn of a new working directory.
  const module = typeof job.module === "string" ? absolute(job.module) : job.module;
  const located = snapshotOptions(options);
  // A call that Ctrl-C or a timeout of `vm` ends runs no `finally`. Its reply must reach no other.
  if (isAsking) stopWorker();
  const { port, state } = (link ??= startWorker());
  Atomics.store(state, 0, SENT);
  const ofTool = { accept: caller()?.accept, claim: caller()?.claimForRequest() };
  isAsking = true;
  port.postMessage({ ...job, module, options: { ...located, ...ofTool } });
  if (Atomics.wait(state, 0, SENT, START_MILLIS) === "timed-out") {
    stopWorker();
    throw new EvalmeshError("unavailable", "the worker thread did not start; use `run` or `map`");
  }
  const endWait = beginWait(caller(), module);
  while (Atomics.load(state, 0) !== ANSWERED) Atomics.wait(state, 0, TAKEN);
  endWait();
  const reply = receiveMessageOnPort(port)?.message as Packed[] | Packed;
  const warnings = receiveMessageOnPort(port)?.message as string[];
  isAsking = false;
  for (const warning of warnings) warnOnce(warning);
  if (!Array.isArray(reply)) throw unpack(reply);
  return reply.map(unpack);
}

function stopWorker(): void {
  link?.port.close();
  void link?.worker.terminate();
  link = undefined;
}

function startWorker(): Link & { worker: Worker } {
  const { port1, port2 } = new MessageChannel();
  const state = new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT));
  const workerData: Link = { port: port2, state };
  const options = { workerData, transferList: [port2], execArgv: [] };
  const worker = new Worker(new URL("worker.js", import.meta.url), { ...options, env: SHARE_ENV });
  worker.unref();
  return { port: port1, state, worker };
}

/** The worker's side. It replies with a list of outcomes, or with the one error that was thrown. */
export function serve({ port, state }: Link): void {
  const tell = (value: number) => {
    Atomics.store(state, 0, value);
    Atomics.notify(state, 0);
  };
  // The process may end before it has printed those of a worker.
  const warnings = collectWarnings();
  const answer = async (job: Job) => {
    tell(TAKEN);
    port.postMessage(await outcomes(job).catch(packError));
    port.postMessage(warnings.splice(0));
    tell(ANSWERED);
  };
  port.on("message", (job: Job) => void answer(job));
}

async function outcomes({ module, inputs, options }: Job): Promise<Packed[]> {
  if (!inputs) return [{ fields: { ...(await run(module, options)) } }];
  const all = [];
  for await (const it of map(module, inputs, options)) {
    all.push(it instanceof Error ? packError(it) : { fields: { ...it } });
  }
  return all;
}

function packError(error: unknown): Packed {
  const index = ERRORS.findIndex((kind) => error instanceof kind);
  return { fields: { ...(error as object) }, error: { index, message: messageOf(error) } };
}

function unpack({ fields, error }: Packed): unknown {
  restoreBuffers(fields);
  if (!error) return fields;
  const Kind = ERRORS[error.index];
  if (Kind !== Trap) noteError();
  return Object.assign(Kind ? new Kind("", error.message) : new TypeError(error.message), fields);
}

/** A message turns a `Buffer` into a `Uint8Array`, whose `toString` gives no text. */
function restoreBuffers(fields: Record<string, unknown>): void {
  for (const [key, it] of Object.entries(fields)) {
    if (it instanceof Uint8Array) fields[key] = Buffer.from(it.buffer, it.byteOffset, it.length);
    else if (key === "files") restoreBuffers(it as Record<string, unknown>);
  }
}
