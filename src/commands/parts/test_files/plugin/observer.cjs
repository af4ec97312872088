// Messages to the evalmesh process that observes this one; see `../channel.rs`.

"use strict";

const fs = require("node:fs");
const net = require("node:net");
const path = require("node:path");

// Tests of the thread pools and plugins may mock these.
const { accessSync, readFileSync, writeFileSync } = fs;
const MAILBOX = path.join(__dirname, "mailbox");
const BELL = path.join(__dirname, "bell");
const ID_BYTES = 4;

/** The observer's reply. Without one, the worker runs as it would without evalmesh. */
function tell(type, fields) {
  try {
    writeFileSync(MAILBOX, JSON.stringify({ type, ...fields }));
    accessSync(BELL);
    return JSON.parse(readFileSync(MAILBOX, "utf8")).reply ?? { order: "plain" };
  } catch {
    return { order: "plain" };
  }
}

/** What to call when a lookup has ended, by the id of its file. */
const waiting = new Map();
const wakeUps = new net.Socket({
  fd: fs.openSync(path.join(__dirname, "wake"), fs.constants.O_RDONLY | fs.constants.O_NONBLOCK),
  writable: false,
});
wakeUps.unref();

function wake(id) {
  waiting.get(id)?.();
  waiting.delete(id);
  if (waiting.size === 0) wakeUps.unref();
}

wakeUps.on("readable", () => {
  for (let id; (id = wakeUps.read(ID_BYTES)); ) wake(id.readUInt32LE());
});
// The observer is gone, so `tell` gets no reply.
wakeUps.on("error", () => {});
wakeUps.on("close", () => [...waiting.keys()].forEach(wake));

/** Waits for the lookup that the order `wait` has announced. */
function lookupOf(id) {
  wakeUps.ref();
  return new Promise((resolve) => waiting.set(id, resolve));
}

module.exports = { tell, lookupOf, root: readFileSync(path.join(__dirname, "root"), "utf8") };
