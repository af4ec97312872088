// The calls of a worker to the main process of vitest. They are *requests*, whose replies are
// inputs of the test file, or *reports*, which are its output.

"use strict";

const { readFileSync, realpathSync } = require("node:fs");
const { SOURCE_MAP, copy, digest, pack } = require("./portable.cjs");

const REQUESTS = new Set(["fetch", "resolve", "resolveSnapshotPath"]);
/** The reports whose arguments are only paths. */
const REPORTS_OF_PATHS = new Set(["ensureModuleGraphEntry", "onTestModuleDependencies"]);
const REPORTS = new Set([
  "onAfterSuiteRun",
  "onAsyncLeaks",
  "onCollected",
  "onQueued",
  "onTaskArtifactRecord",
  "onTaskUpdate",
  "onUserConsoleLog",
  "snapshotSaved",
]);

/**
 * The fields of a recording that hold paths. Elsewhere, as in the title `GET /app/list`, the path
 * of the checkout may be there by chance. It stays, and so ties the answer to that checkout.
 */
const PATH_FIELDS = new Set(["filepath", "importDurations", "paths", "requests"]);
const UPPER_CASE_WORD = /\b[A-Z_][A-Z\d_]*\b/;
/** vitest's own notes on a module in a file. They have the checkout's path in Base64. */
const CACHE_NOTE = /\n\/\/# vitestCache=[\w+/=]*/;

/** The code of a module is in the reply or in a temporary file. */
function codeOf({ r: result }) {
  if (result?.tmp === undefined) return result?.code;
  return readFileSync(result.tmp, "utf8").replace(CACHE_NOTE, "");
}

/** The hash of what a worker learns from the reply to a request. */
function digestOfReply(reply, code = codeOf(reply)) {
  const { r: result, e: error } = reply;
  if (error !== undefined) return digest({ error: String(error?.message), code: error?.code });
  if (typeof result !== "object" || result === null) return digest({ result });
  // These say how the code is delivered, and whether it was compiled for this request.
  const delivery = ["cached", "code", "invalidate", "tmp"];
  const counts = (name) => result[name] !== undefined && !delivery.includes(name);
  const names = Object.keys(result).filter(counts).sort();
  return digest({ fields: names.map((name) => [name, result[name]]), code });
}

/** Collects the dialogue of a worker that runs. */
class Recording {
  /** In their order, each with the hash of its reply. */
  #requests = [];
  /** The reports, and the ranges of `#printed` between them. */
  #events = [];
  #printed = { stdout: [], stderr: [] };
  #lengths = { stdout: 0, stderr: 0 };
  /** The files that modules were made from, and the temporary files that hold these modules. */
  sources = new Set();
  compiled = new Set();
  /** The lines of these modules that may name a variable. */
  code = new Set();
  /** Why it must not be replayed. */
  objection;
  #hasError = false;
  #unanswered = new Map();
  #states = new Map();

  onCall({ m: method, a: args, i: id }) {
    if (REQUESTS.has(method)) {
      const request = { method, args };
      this.#requests.push(request);
      this.#unanswered.set(id, request);
    } else if (REPORTS_OF_PATHS.has(method)) {
      this.#events.push({ method, paths: copy(args) });
    } else if (REPORTS.has(method)) {
      // The main process adds to these values.
      this.#events.push({ method, args: copy(args) });
      this.#onReport(method, args);
    } else if (method === "onUnhandledError") {
      this.#hasError = true;
    } else {
      this.objection ??= { call: String(method) };
    }
  }

  onReply(reply) {
    const request = this.#unanswered.get(reply.i);
    if (!request) return;
    this.#unanswered.delete(reply.i);
    try {
      const code = codeOf(reply);
      request.digest = digestOfReply(reply, code);
      if (code === undefined) return;
      if (reply.r.tmp) this.compiled.add(realpathSync.native(reply.r.tmp));
      if (reply.r.file) this.sources.add(reply.r.file);
      const lines = code.replace(SOURCE_MAP, "").split("\n");
      lines.filter((line) => UPPER_CASE_WORD.test(line)).forEach((line) => this.code.add(line));
    } catch {
      this.objection ??= "cutShort";
    }
  }

  onOutput(stream, bytes) {
    const start = this.#lengths[stream];
    this.#lengths[stream] += bytes.length;
    this.#printed[stream].push(bytes);
    this.#events.push({ stream, start, end: this.#lengths[stream] });
  }

  /** What a replay needs. Each stream is joined, so that a secret in pieces is found. */
  pack() {
    const { stdout, stderr } = this.#printed;
    const printed = { stdout: Buffer.concat(stdout), stderr: Buffer.concat(stderr) };
    return pack({ requests: this.#requests, events: this.#events, printed }, PATH_FIELDS);
  }

  onError() {
    this.#hasError = true;
  }

  hasFailed() {
    return this.#hasError || [...this.#states.values()].includes("fail");
  }

  /** Notes that the worker has ended. */
  finish() {
    const isOpen = (state) => state === "run" || state === "queued";
    if (this.#unanswered.size > 0 || [...this.#states.values()].some(isOpen)) {
      this.objection ??= "cutShort";
    }
  }

  #onReport(method, args) {
    if (method === "onCollected") {
      args[0].forEach((file) => this.#onTask(file));
    } else if (method === "onTaskUpdate") {
      for (const [id, result] of args[0]) {
        this.#states.set(id, result?.state);
        if (result?.retryCount > 0) this.objection ??= "retried";
      }
    } else if (method === "onTaskArtifactRecord") {
      const [, { annotation, attachments = [] }] = args;
      // The main process copies such a file.
      if ([annotation?.attachment, ...attachments].some((it) => it?.path)) {
        this.objection ??= "attachment";
      }
    }
  }

  #onTask(task) {
    this.#states.set(task.id, task.result?.state);
    if (task.shuffle) this.objection ??= "shuffled";
    task.tasks?.forEach((inner) => this.#onTask(inner));
  }
}

module.exports = { Recording, digestOfReply };
