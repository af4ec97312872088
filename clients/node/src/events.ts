/** Writes requests and reads server-sent events, whose long bytes travel as attachments. */

import { type Attached, MIN_ATTACHED_BYTES, tagBytes } from "./values.js";

const LINE_FEED = 10;

export interface Event {
  name: string;
  data: unknown;
}

/** Encodes a request of plain objects, arrays and `Uint8Array`s. Attached bytes are not copied. */
export function attach(request: object, minBytes = MIN_ATTACHED_BYTES): Attached {
  const attachments: Uint8Array[] = [];
  const json = JSON.stringify(
    replace(request, (value) => {
      if (!(value instanceof Uint8Array)) return undefined;
      return value.length < minBytes ? tagBytes(value) : { $attached: attachments.push(value) - 1 };
    }),
  );
  return { json, attachments };
}

/** The bytes in an event. */
export function bytesOf(data: unknown): Buffer {
  return Buffer.isBuffer(data) ? data : Buffer.from((data as { $bytes: string }).$bytes, "base64");
}

/** The events of a response. An attachment is a `Buffer` with an `ArrayBuffer` of its own. */
export async function* readEvents(body: AsyncIterable<Buffer>): AsyncGenerator<Event, void> {
  const reader = new Reader(body[Symbol.asyncIterator]());
  let name = "";
  for (let line; (line = await reader.line()) !== undefined; ) {
    if (line.startsWith("event:")) name = line.slice(6).trim();
    if (!line.startsWith("data:")) continue;
    let data: unknown = JSON.parse(line.slice(5));
    // The data of an item is the user's.
    const lengths = name === "item" ? undefined : (data as { attachments?: number[] }).attachments;
    if (lengths) {
      await reader.line(); // the empty one that ends the event
      const buffers: Buffer[] = [];
      for (const length of lengths) buffers.push(await reader.bytes(length));
      data = replace(data, (it) => attachmentFor(it, buffers));
    }
    yield { name, data };
  }
}

function attachmentFor(tag: object, buffers: Buffer[]): Buffer | string | undefined {
  if (Object.keys(tag).length !== 1) return undefined;
  if ("$attached_text" in tag) return buffers[Number(tag.$attached_text)]?.toString();
  return "$attached" in tag ? buffers[Number(tag.$attached)] : undefined;
}

/** A copy in which the objects for which `by` returns something are replaced with that. */
function replace(value: unknown, by: (value: object) => unknown): unknown {
  if (typeof value !== "object" || value === null) return value;
  if (Array.isArray(value)) return value.map((item) => replace(item, by));
  const copy = () => Object.entries(value).map(([key, item]) => [key, replace(item, by)]);
  return by(value) ?? (hasToJson(value) ? value : Object.fromEntries(copy()));
}

function hasToJson(value: object): boolean {
  return "toJSON" in value && typeof value.toJSON === "function";
}

class Reader {
  #rest: Buffer = Buffer.alloc(0);

  constructor(private readonly chunks: AsyncIterator<Buffer>) {}

  /** `undefined` at the end. */
  async line(): Promise<string | undefined> {
    const parts = [];
    let end;
    while ((end = this.#rest.indexOf(LINE_FEED)) < 0) {
      parts.push(this.#rest);
      if (!(await this.#refill())) return undefined;
    }
    parts.push(this.#rest.subarray(0, end));
    this.#rest = this.#rest.subarray(end + 1);
    return Buffer.concat(parts).toString();
  }

  async bytes(length: number): Promise<Buffer> {
    const buffer = Buffer.allocUnsafeSlow(length);
    for (let filled = 0; filled < length; ) {
      if (!this.#rest.length && !(await this.#refill())) throw new Error("bytes are missing");
      const count = this.#rest.copy(buffer, filled);
      this.#rest = this.#rest.subarray(count);
      filled += count;
    }
    return buffer;
  }

  async #refill(): Promise<boolean> {
    const next = await this.chunks.next();
    if (!next.done) this.#rest = next.value;
    return !next.done;
  }
}
