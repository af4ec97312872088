// evalmesh loads this into the main process of vitest; see `../vitest.rs`. It puts a `TestFile` in
// the place of each worker process, and changes nothing else.

"use strict";

const childProcess = require("node:child_process");
const { syncBuiltinESMExports } = require("node:module");
const threads = require("node:worker_threads");

const WORKER = /\/dist\/workers\/(forks|vmForks|threads|vmThreads)\.js$/;

function poolOf(script) {
  return WORKER.exec(String(script))?.[1];
}

function install() {
  const { tell } = require("./observer.cjs");
  const { TestFile } = require("./test_file.cjs");

  // The processes that a global setup forks would inherit the option.
  process.execArgv.splice(process.execArgv.indexOf(__filename) - 1, 2);

  const fork = childProcess.fork;
  childProcess.fork = function (script, ...rest) {
    const pool = poolOf(script);
    if (pool === "forks") {
      return new TestFile(script, rest[1], () => fork(script, ...rest));
    }
    if (pool) tell("unfit", { why: { pool } });
    return fork(script, ...rest);
  };
  threads.Worker = new Proxy(threads.Worker, {
    construct(Worker, args, target) {
      const pool = poolOf(args[0]);
      if (pool) tell("unfit", { why: { pool } });
      return Reflect.construct(Worker, args, target);
    },
  });
  syncBuiltinESMExports();
}

// Threads load it too.
if (threads.isMainThread) install();
