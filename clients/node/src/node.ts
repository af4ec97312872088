/** Finds the node, starts it if necessary, and sends it requests. */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { Agent, type IncomingMessage, request } from "node:http";
import { createRequire } from "node:module";
import type { Socket } from "node:net";
import { text } from "node:stream/consumers";
import { fileURLToPath } from "node:url";

import { EvalmeshError, errorOf, hasKind, messageOf, warnOnce } from "./errors.js";
import { type Event, readEvents } from "./events.js";
import { SILENCE_MILLIS, Unresponsive, checkNotSilent, whileAlive } from "./liveness.js";
import { type Attached, inline } from "./values.js";

const START_MILLIS = 60_000;
/** After a failed start, calls run plainly for so long before the next attempt. */
const RETRY_MILLIS = 5_000;
/** A node may end right after it has told its address. */
const MAX_RESTARTS = 2;

export interface Address {
  url: string;
  token: string;
}

interface Refusal {
  kind?: string;
  message?: string;
}

export type { Event };
/** The response to a body that is no string may have attachments too. */
export type Body = string | Attached;

// Idle connections do not keep the process alive.
const agent = new Agent({ keepAlive: true, maxFreeSockets: 8 });
const addresses = new Map<string, Promise<Address>>();

/** The body of a successful response. Read it to its end, or close it. */
export class Response {
  readonly #message: IncomingMessage;
  readonly #events = this.#read();
  #isClosed = false;

  constructor(
    readonly address: Address,
    message: IncomingMessage,
  ) {
    // The connection may break while nobody reads. The next read then reports it.
    this.#message = message.on("error", () => undefined);
    this.#socket?.unref();
  }

  async json(): Promise<unknown> {
    const body = await this.#wait(text(this.#message).catch(broken));
    return body ? (JSON.parse(body) as unknown) : {};
  }

  /** The next server-sent event. */
  async event(): Promise<Event> {
    const next = await this.#wait(this.#events.next().catch(broken));
    return next.done ? broken("the response ended early") : next.value;
  }

  /** Reads the end of a stream after its last event, so that the connection is used again. */
  async drain(): Promise<void> {
    await this.#wait(this.#events.next()).catch(() => undefined);
  }

  /** Calls a function if the connection breaks before the response is complete or closed. */
  onBroken(listener: () => void): void {
    this.#message.once("error", () => this.#isClosed || listener());
  }

  close(): void {
    this.#isClosed = true;
    this.#message.destroy();
  }

  /** After the end of the response, it may belong to another one. */
  get #socket(): Socket | undefined {
    return this.#message.complete ? undefined : this.#message.socket;
  }

  /** Only waiting keeps the process alive, and not the claim of a stream that nobody reads. */
  async #wait<T>(awaited: Promise<T>): Promise<T> {
    this.#socket?.ref();
    try {
      return await whileAlive(this.address.url, awaited);
    } catch (error) {
      this.close();
      throw error;
    } finally {
      this.#socket?.unref();
    }
  }

  async *#read(): AsyncGenerator<Event, void> {
    yield* readEvents(this.#message as AsyncIterable<Buffer>);
  }
}

function broken(error: unknown): never {
  throw new EvalmeshError("unavailable", `the connection to the node broke: ${messageOf(error)}`);
}

/** Sends a request to the node. Starts it again if it has exited. */
export async function post(path: string, body: Body): Promise<Response> {
  const { EVALMESH, EVALMESH_DATA, EVALMESH_API_URL: url, EVALMESH_API_TOKEN } = process.env;
  if (url) return postTo({ url, token: EVALMESH_API_TOKEN ?? "" }, path, body);
  const settings = JSON.stringify([EVALMESH, EVALMESH_DATA]);
  let tried: Promise<Address> | undefined;
  for (let restarts = 0; ; restarts++) {
    let found = addresses.get(settings);
    if (!found || found === tried) {
      addresses.set(settings, (found = start(EVALMESH || defaultProgram())));
      found.catch(() => setTimeout(() => addresses.delete(settings), RETRY_MILLIS).unref());
    }
    tried = found;
    const address = await found;
    try {
      return await postTo(address, path, body);
    } catch (error) {
      if (error instanceof Unresponsive || restarts === MAX_RESTARTS) throw error;
      if (!hasKind(error, "unavailable", "unauthorized")) throw error;
    }
  }
}

/** An optional dependency of the registry's package; see packaging/build.py. */
const PLATFORM_PACKAGE = `evalmesh-${process.platform}-${process.arch}`;

/** The program beside this client, or that of the platform's package, else the one on the PATH. */
function defaultProgram(): string {
  const packaged = fileURLToPath(new URL("../bin/evalmesh", import.meta.url));
  if (existsSync(packaged)) return packaged;
  try {
    return createRequire(import.meta.url).resolve(`${PLATFORM_PACKAGE}/bin/evalmesh`);
  } catch {
    return "evalmesh";
  }
}

function start(program: string): Promise<Address> {
  return new Promise((resolve, reject) => {
    const args = ["api", "--format", "json"];
    const message = `evalmesh is still waiting for \`${program} api\`; is the node suspended?`;
    const slow = setTimeout(warnOnce, 2 * SILENCE_MILLIS, message).unref();
    execFile(program, args, { timeout: START_MILLIS }, (error, stdout, stderr) => {
      clearTimeout(slow);
      let reason = stderr.trim() || (error?.message ?? "it printed no address");
      if (error?.code === "ENOENT") {
        reason = `it is not on the PATH; install it (npm: ${PLATFORM_PACKAGE}), or set EVALMESH`;
      }
      try {
        if (!error) return resolve(JSON.parse(stdout) as Address);
      } catch {
        // This is another program.
      }
      reject(new EvalmeshError("unavailable", `\`${program} api\` failed: ${reason}`));
    });
  });
}

export async function postTo(address: Address, path: string, body: Body): Promise<Response> {
  await checkNotSilent(address.url);
  const message = await send(address, path, body);
  const response = new Response(address, message);
  if ((message.statusCode ?? 0) < 300) return response;
  const refusal = (await response.json().catch(() => null)) as { error?: Refusal } | null;
  if (typeof body !== "string" && body.attachments.length > 0 && isOfAttachments(refusal?.error)) {
    return postTo(address, path, inline(body));
  }
  if (refusal?.error?.kind) throw errorOf(refusal.error);
  throw new EvalmeshError("node", `${address.url}${path} has status ${message.statusCode}`);
}

/** A node of version 0.1 takes them for a part of the JSON. */
function isOfAttachments(refusal?: Refusal): boolean {
  if (refusal?.kind !== "invalid") return false;
  return /trailing characters|\$attached/.test(refusal.message ?? "");
}

function send(address: Address, path: string, body: Body): Promise<IncomingMessage> {
  const { url, token } = address;
  if (!URL.canParse(url) || !url.startsWith("http://")) {
    throw new EvalmeshError("invalid", `${url} is not from \`evalmesh api\``);
  }
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  const sent = request(new URL(path, url), { method: "POST", agent, headers });
  const response = new Promise<IncomingMessage | undefined>((resolve, reject) => {
    sent.on("response", resolve).on("error", (error) => {
      // The node may have closed a connection while it was idle.
      if (sent.reusedSocket) resolve(undefined);
      else reject(new EvalmeshError("unavailable", `cannot reach ${url}: ${error.message}`));
    });
  });
  if (typeof body === "string") {
    sent.end(body);
  } else {
    const parts = [Buffer.from(body.json), ...body.attachments];
    const length = parts.reduce((sum, part) => sum + part.length, 0);
    sent.setHeader("content-length", length);
    sent.setHeader("evalmesh-attachments", body.attachments.map((it) => it.length).join());
    for (const part of parts) sent.write(part);
    sent.end();
  }
  return whileAlive(url, response).then(
    (message) => message ?? send(address, path, body),
    (error: unknown) => {
      sent.destroy();
      throw error;
    },
  );
}
