// What vitest takes for the process of a worker. It either replays a recorded dialogue, or starts
// the real process and records that.
//
// Invariant: reports are replayed only after the main process has given the recorded reply to each
// request. So whatever its configuration, its plugins and its resolver read need not be known.

"use strict";

const { EventEmitter } = require("node:events");
const { PassThrough } = require("node:stream");
const { Recording, digestOfReply } = require("./dialogue.cjs");
const { lookupOf, tell } = require("./observer.cjs");
const { digest, pack, unpack } = require("./portable.cjs");

/** vitest's own limit on the start of a worker, which it cannot apply to a delayed one. */
const START_TIMEOUT_MS = 60_000;
/** How long the output of a worker may take after its exit. A daemon could keep it open. */
const OUTPUT_TIMEOUT_MS = 100;
const STREAMS = ["stdout", "stderr"];

let nextId = 0;
/** The files that have begun and not finished. */
const unfinished = new Set();
/** The hashes of modules, which vitest compiles once for each project. */
const compiled = new Map();

/** Why no file with this configuration is cached. */
function objectionTo(config) {
  if (config.isolate !== true) return "notIsolated";
  if (config.coverage?.enabled) return "coverage";
  if (config.watch) return "watching";
  if (config.sequence?.shuffle) return "shuffled";
  if (config.testNamePattern || config.tagsFilter?.length) return "filtered";
  const isInspected = config.inspector?.enabled || config.experimental?.openTelemetry?.enabled;
  return isInspected || config.benchmark?.enabled || config.logHeapUsage ? "measured" : undefined;
}

class TestFile extends EventEmitter {
  stdout = new PassThrough();
  stderr = new PassThrough();
  exitCode = null;
  signalCode = null;

  #id = nextId++;
  #script;
  #options;
  #fork;
  #start;
  /** The messages that wait for the real process. `undefined` once they are passed on at once. */
  #queue = [];
  #child;
  #recording;
  #isReplayed = false;
  #isKilled = false;
  #hasStopped = false;
  /** What to call with the replies to our own calls, by their ids. */
  #calls = new Map();

  constructor(script, options, fork) {
    super();
    this.#script = script;
    this.#options = options;
    this.#fork = fork;
  }

  /** Takes a message of the main process. */
  send(message) {
    if (message.t === "s" && this.#calls.has(message.i)) {
      this.#calls.get(message.i)(message);
      this.#calls.delete(message.i);
    } else if (message.type === "start") {
      this.#onStart(message);
    } else if (this.#isReplayed) {
      if (message.type === "stop") this.#respond("stopped");
    } else if (message.t === "s" || !this.#queue) {
      if (message.t === "s") this.#recording?.onReply(message);
      if (message.t === "q" && this.#recording) this.#recording.objection ??= "cutShort";
      this.#child.send(message);
    } else {
      this.#queue.push(message);
      if (message.type === "collect") this.#spawn();
      if (message.type === "run") this.#run(message).catch((error) => this.#giveUp(error));
    }
    return true;
  }

  kill(signal = "SIGTERM") {
    if (this.#child) return this.#child.kill(signal);
    if (!this.#isKilled) {
      this.#isKilled = true;
      STREAMS.forEach((name) => this[name].end());
      setImmediate(() => this.#exit(null, signal));
    }
    return true;
  }

  #onStart(message) {
    this.#start = message;
    const why = objectionTo(message.context.config);
    if (why) {
      tell("unfit", { why });
      this.#queue = undefined;
      this.#spawn();
    } else {
      // Only the next message names the file.
      this.#respond("started");
    }
  }

  #respond(type) {
    setImmediate(() => this.emit("message", { type, __vitest_worker_response__: true }));
  }

  /** Makes a call as the worker would. */
  #call(method, args) {
    return new Promise((resolve) => {
      const id = `evalmesh-${nextId++}`;
      this.#calls.set(id, resolve);
      this.emit("message", { t: "q", m: method, a: args, i: id });
    });
  }

  async #run({ context }) {
    const isBesideOthers = unfinished.size > 0;
    unfinished.add(this);
    const [file] = context.files;
    if (file.testLocations?.length || file.testNamePattern || file.testIds || file.testNames) {
      tell("unfit", { why: "filtered" });
      return this.#spawn();
    }
    const id = this.#id;
    let reply = tell("lookUp", { id, isBesideOthers, ...this.#describe(context) });
    let recorded;
    while (!this.#isKilled) {
      if (reply.order === "wait") {
        await lookupOf(id);
        if (!this.#isKilled) reply = tell("resume", { id });
      } else if (reply.order === "check") {
        recorded = unpack(reply.dialogue);
        const difference = await this.#firstDifference(recorded.requests);
        if (!this.#isKilled) reply = tell("checked", { id, difference });
      } else if (reply.order === "replay") {
        return this.#replay(recorded);
      } else {
        // After the order `run`, the observer takes the next new process for the worker.
        if (reply.order === "run") this.#recording = new Recording();
        return this.#spawn();
      }
    }
  }

  /** Runs the file plainly, if that is still possible. The error may show provided values. */
  #giveUp(error) {
    if (this.#child || this.#isReplayed) return this.emit("error", error);
    if (this.#isKilled) return;
    tell("unfit", { why: "unreadable" });
    this.#recording = undefined;
    this.#spawn();
  }

  /** All that the worker gets without asking, except what depends on the schedule. */
  #describe(context) {
    const { config, ...start } = this.#start.context;
    const settings = {
      start,
      options: this.#start.options,
      // The seed is the time, and is used only to shuffle.
      config: { ...config, sequence: { ...config.sequence, seed: undefined } },
      run: { ...context, workerId: undefined },
      umask: process.umask(),
    };
    // The worker sets these itself.
    const ids = { VITEST_POOL_ID: this.#start.poolId, VITEST_WORKER_ID: context.workerId };
    const env = Object.entries({ ...this.#options.env, ...ids });
    return {
      file: context.files[0].filepath,
      project: config.name ?? "",
      argv: [process.execPath, ...this.#options.execArgv, this.#script],
      env: env.filter(([, value]) => value !== undefined).map((entry) => entry.map(String)),
      cwd: process.cwd(),
      settings: pack(settings),
    };
  }

  /**
   * Makes the requests one by one, and stops at the first other reply. The worker might not make
   * the later ones, and vitest would keep what it has compiled for them.
   */
  async #firstDifference(requests) {
    for (const [index, { method, args, digest: recorded }] of requests.entries()) {
      const [url, , environment, options] = args;
      // The importer matters only for a URL that is not resolved yet.
      const isModule = method === "fetch" && url.startsWith("/");
      const name = JSON.stringify([this.#start.context.config.name, url, environment, options]);
      let present = isModule ? compiled.get(name) : undefined;
      if (present === undefined) {
        const reply = await this.#call(method, args);
        present = digestOfReply(reply);
        if (isModule && reply.r?.tmp) compiled.set(name, present);
      }
      if (present !== recorded) return { module: url, digest: digest([index, present]) };
    }
    return undefined;
  }

  async #replay({ events, printed }) {
    this.#isReplayed = true;
    for (const { method, args, paths, stream, start, end } of events) {
      if (this.#isKilled) return;
      if (stream) {
        this[stream].write(printed[stream].subarray(start, end));
        continue;
      }
      const { e: error } = await this.#call(method, args ?? paths);
      // A reporter has thrown it.
      if (error !== undefined) await this.#call("onUnhandledError", [error, "Unhandled Error"]);
    }
    unfinished.delete(this);
    this.#respond("testfileFinished");
    if (this.#queue.some((message) => message.type === "stop")) this.#respond("stopped");
  }

  #spawn() {
    const child = this.#fork();
    this.#child = child;
    child.on("error", (error) => this.emit("error", error));
    child.on("message", (message) => this.#onMessage(message));
    for (const stream of STREAMS) {
      child[stream]?.pipe(this[stream]);
      child[stream]?.on("data", (bytes) => this.#recording?.onOutput(stream, bytes));
    }
    const closed = new Promise((resolve) => child.once("close", resolve));
    child.once("exit", (code, signal) => {
      const timer = setTimeout(() => this.#exit(code, signal), OUTPUT_TIMEOUT_MS);
      closed.then(() => this.#exit(code, signal)).finally(() => clearTimeout(timer));
    });
    if (this.#queue) {
      const error = new Error("Timeout waiting for worker to respond");
      const timer = setTimeout(() => this.#queue && this.emit("error", error), START_TIMEOUT_MS);
      timer.unref();
      child.once("exit", () => clearTimeout(timer));
    }
    child.send(this.#start);
  }

  /** Takes a message of the real process. */
  #onMessage(message) {
    if (message?.__vitest_worker_response__) {
      if (message.error) this.#recording?.onError();
      if (message.type === "testfileFinished") unfinished.delete(this);
      this.#hasStopped ||= message.type === "stopped";
      if (message.type === "started" && this.#queue) return this.#onLateStart(message);
    } else if (this.#recording && message?.m === "fetchWarmModules") {
      // These depend on what other files have loaded. Without them, it asks for each module.
      return this.#child.send({ t: "s", i: message.i, r: {} });
    } else if (message?.t === "q") {
      this.#recording?.onCall(message);
    }
    this.emit("message", message);
  }

  #onLateStart({ error }) {
    const queue = this.#queue;
    this.#queue = undefined;
    if (error) this.emit("error", Object.assign(new Error(error.message), error));
    else queue.forEach((message) => this.send(message));
  }

  #exit(code, signal) {
    if (this.exitCode !== null || this.signalCode !== null) return;
    unfinished.delete(this);
    if (this.#recording) this.#report(this.#recording);
    this.exitCode = code;
    this.signalCode = signal;
    this.emit("exit", code, signal);
  }

  #report(recording) {
    recording.finish();
    const hasFailed = recording.hasFailed() || !this.#hasStopped;
    const isRelevant = !hasFailed || recording.objection === "cutShort";
    const objection = isRelevant ? recording.objection : undefined;
    tell("end", {
      id: this.#id,
      pid: this.#child.pid,
      hasFailed,
      objection,
      dialogue: hasFailed || objection ? "" : recording.pack(),
      sources: [...recording.sources],
      compiled: [...recording.compiled],
      code: [...recording.code].join("\n").toWellFormed(),
    });
  }
}

module.exports = { TestFile };
