/** Tells the node what it cannot see: which tool sends a model call, and which keys were loaded. */

import { createHash } from "node:crypto";
import { subscribe } from "node:diagnostics_channel";
import type { ClientRequest } from "node:http";

import { type Address, postTo } from "./node.js";
import { unwatched } from "./timeouts.js";
import { running } from "./variants.js";

interface Sender {
  modelHeaders?(): [string, string][];
}

interface Created {
  request: { path: string; addHeader(name: string, value: string): void };
}

const PROXY = /^\/proxy\/\w+\.[\w-]+\//;
const MAY_BE_SECRET = /KEY|TOKEN|SECRET|PASS|_PWD|CREDENTIAL|AUTHORIZATION|WEBHOOK/i;
const SECRET_PARAMETER = /API_?KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTHORIZATION/i;
const URL_WITH_USER = /:\/\/[^/]*@|(password|key)=/i;
/** The secrets that the node was told last. */
let told: { text: string; done: Promise<unknown> } | undefined;

/** What names the call of a tool for the proxy: not its code, so that an edit keeps answers. */
export function callHeader(name: string, json: string, sample: number): [string, string] {
  const hash = createHash("sha256").update(JSON.stringify([name, json, sample]));
  return ["x-evalmesh-call", hash.digest("hex").slice(0, 16)];
}

// `fetch` adds the headers of the running tool to requests for the proxy.
subscribe("undici:request:create", (message) => {
  const { request } = message as Created;
  announce(request.path, (name, value) => request.addHeader(name, value));
});

// So does `node:http`, which older SDKs use.
subscribe("http.client.request.created", (message) => {
  const { request } = message as { request: ClientRequest };
  if (request.headersSent) return;
  announce(request.path, (name, value) => request.setHeader(name, value));
});

function announce(path: string, addHeader: (name: string, value: string) => void): void {
  if (!PROXY.test(path)) return;
  const sender = running() as Sender | undefined;
  for (const [name, value] of sender?.modelHeaders?.() ?? []) addHeader(name, value);
  const accept = running()?.accept;
  if (accept) addHeader("x-evalmesh-accept", accept);
  const { EVALMESH_API_URL: url, EVALMESH_API_TOKEN: token, EVALMESH_TAPE: tape } = process.env;
  if (url && token) void tellSecrets({ url, token }, tape);
}

/** Sends the keys that the program has loaded meanwhile, which the node has not inherited. */
export async function tellSecrets(address: Address, tape?: string): Promise<void> {
  const found = secrets(tape);
  if (!found || found === "{}") return;
  if (told?.text !== address.url + found) {
    const body = `{"policy":"replay","env":${found}}`;
    const sent = unwatched(async () => (await postTo(address, "/proxy/sessions", body)).json());
    // If the node is gone, the next request says so.
    told = { text: address.url + found, done: sent.catch(() => undefined) };
  }
  await told.done;
}

/** The variables and arguments that may be secret, if there is a tape to keep them off. */
export function secrets(tape?: string, given: [string, unknown][] = []): string | undefined {
  if (!tape) return undefined;
  const variables = Object.entries(process.env).filter(
    ([name, value = ""]) => MAY_BE_SECRET.test(name) || URL_WITH_USER.test(value),
  );
  const isText = (it: unknown) => typeof it === "string" && !/\p{Surrogate}/u.test(it);
  const args = given.filter(([name, value]) => SECRET_PARAMETER.test(name) && isText(value));
  return JSON.stringify(Object.fromEntries([...variables, ...args]));
}
