/** Tells the node what it cannot see: which tool sends a model call, and which keys were loaded. */

import { subscribe } from "node:diagnostics_channel";

import { running } from "./variants.js";

interface Sender {
  modelHeaders?(): [string, string][];
}

interface Created {
  request: { path: string; addHeader(name: string, value: string): void };
}

const PROXY = /^\/proxy\/\w+\.[\w-]+\//;
const MAY_BE_SECRET = /KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTHORIZATION/i;
let isSubscribed = false;

/** From the first tool that has such headers on, `fetch` adds them to requests for the proxy. */
export function announce(headers: [string, string][]): void {
  if (isSubscribed || headers.length === 0) return;
  isSubscribed = true;
  subscribe("undici:request:create", (message) => {
    const { request } = message as Created;
    if (!PROXY.test(request.path)) return;
    const sender = running() as Sender | undefined;
    for (const [name, value] of sender?.modelHeaders?.() ?? []) request.addHeader(name, value);
  });
}

/** The variables that may be secret, if the call has a tape. The node keeps them off it. */
export function secrets(tape: string | undefined): string | undefined {
  if (!tape) return undefined;
  const found = Object.entries(process.env).filter(([name]) => MAY_BE_SECRET.test(name));
  return JSON.stringify(Object.fromEntries(found));
}
