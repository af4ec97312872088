// `evalmesh tape -- COMMAND` loads this into each Node process. It leads `fetch` to the model
// proxy, for the SDKs that read no variable. Other requests pass unchanged.
//
// Versions of Node without `fetch` must be able to parse it, so it has no `?.` and no `??`.

"use strict";

// How the paths of a provider's API begin. Its server may have others, such as `/health`.
const API_PATHS = {
  openai: /^\//,
  anthropic: /^\/v1\//,
  gemini: /^\/(upload\/)?v1/,
  azure: /^\/openai\//,
  ollama: /^\/(api|v1)\//,
};
// These decide if one server has the APIs of several providers.
const OWN_PATHS = {
  anthropic: /^\/v1\/messages/,
  gemini: /^\/upload\/|^\/v1\w*\/models\/[^/]+:\w+$/,
  azure: /^\/openai\//,
  ollama: /^\/api\//,
};
const AZURE_HOST = /\.(openai|services\.ai|cognitiveservices)\.azure\.(com|us|cn)$/;
const LOOPBACK_HOST = /^(127(\.\d+){3}|0\.0\.0\.0|\[::1\]|(.+\.)?localhost)$/;
// Calls of models on any server: OpenAI's API, Gemini and Vertex, Bedrock, and Vercel's gateway.
const MODEL_PATHS = [
  /\/chat\/completions$/,
  /:((stream)?(generateContent|rawPredict)|embedContent|batchEmbedContents)$/i,
  /^\/model\/.+\/(converse|invoke)[\w-]*$/,
  /\/ai\/\w+-model$/,
];
// Other services have these paths too, so they count only if the body names a model.
const COMMON_PATHS = /\/(completions|responses|embeddings|messages|api\/(chat|generate|embed))$/;

const send = globalThis.fetch;
const { EVALMESH_API_URL: door, EVALMESH_API_TOKEN: token } = process.env;
const { routes, replay } = settings();
// The base URLs of the Azure resources that no variable names, by their origins.
const resources = new Map();
// The equal requests that wait for their responses, by their URL and body.
const queues = new Map();

if (routes && typeof send === "function") {
  globalThis.fetch = function fetch(input, init) {
    const url = urlOf(input);
    return (url && divert(url, input, init || {})) || send.apply(this, arguments);
  };
}

function settings() {
  try {
    return JSON.parse(process.env.EVALMESH_PROXY_ROUTES) || {};
  } catch {
    return {};
  }
}

function urlOf(input) {
  try {
    return new URL(input.url || input);
  } catch {
    return undefined;
  }
}

/** The response to a request that concerns the proxy, or nothing. */
function divert(url, input, init) {
  if (url.pathname.startsWith("/proxy/")) {
    if (url.origin === door) return inTurn(url.href, input, init);
    // @google/genai gives the URL of an upload the origin of its own base URL.
    const own = door + url.pathname + url.search;
    if (routes.some(({ to }) => own.startsWith(`${to}/`))) return inTurn(own, input, init);
  }
  const routed = route(url);
  if (routed) return unlessEnded(inTurn(routed, input, init), input, init);
  if (AZURE_HOST.test(url.hostname) && API_PATHS.azure.test(url.pathname)) {
    const call = (base) => inTurn(base + url.pathname + url.search, input, init);
    return unlessEnded(resource(url.origin).then(call), input, init);
  }
  const isPost = String(init.method || input.method).toUpperCase() === "POST";
  // A server on this machine may be a mock, or the program under test.
  if (!replay || !isPost || LOOPBACK_HOST.test(url.hostname)) return undefined;
  if (MODEL_PATHS.some((path) => path.test(url.pathname))) return Promise.resolve(refusal(url));
  return COMMON_PATHS.test(url.pathname) ? unlessForModel(url, input, init) : undefined;
}

/** The URL at the proxy, if a request is for the API of a known server. */
function route(url) {
  const canonical = (it) => it.origin.replace("//localhost", "//127.0.0.1") + it.pathname;
  const wanted = canonical(url);
  let best;
  for (const { provider, from, to } of routes) {
    const server = urlOf(from);
    const base = server && canonical(server).replace(/\/$/, "");
    if (!base || !wanted.startsWith(base)) continue;
    const path = wanted.slice(base.length);
    if (!API_PATHS[provider].test(path)) continue;
    // The provider whose path this is fits best, and then the longest base URL.
    const isOwn = provider in OWN_PATHS && OWN_PATHS[provider].test(path);
    const fit = base.length + (isOwn ? wanted.length : 0);
    if (!best || fit > best.fit) best = { fit, url: to + path + url.search };
  }
  return best && best.url;
}

/** A base URL for an Azure resource, with the tape, the policy and the numbers of this run. */
function resource(origin) {
  const post = async (path, body) => {
    const headers = { authorization: `Bearer ${token}` };
    const init = { method: "POST", headers, body: JSON.stringify(body) };
    const response = await send(door + path, init);
    if (!response.ok) throw new Error(`evalmesh: ${await response.text()}`);
    return response.json();
  };
  const open = async () => {
    const options = { policy: "replay", upstreams: { azure: origin }, env: {} };
    const base = (await post("/proxy/sessions", options)).env.AZURE_OPENAI_ENDPOINT;
    await post("/proxy/divert", { from: [base], to: routes[0].to });
    return base;
  };
  if (!resources.has(origin)) {
    const base = open();
    resources.set(origin, base);
    base.catch(() => resources.delete(origin));
  }
  return resources.get(origin);
}

/** Sends a request to the proxy, and tells it the order in which equal ones were made. */
async function inTurn(url, input, init) {
  // The copy keeps the body for `unlessEnded`.
  const target = input instanceof Request ? new Request(url, input.clone()) : url;
  if (typeof init.body !== "string") return send(target, init);

  const key = `${url} ${init.body}`;
  const queue = queues.get(key) || { name: randomName(), made: 0, waiting: 0 };
  const headers = new Headers(init.headers || input.headers);
  headers.set("x-evalmesh-turn", `${queue.name}.${queue.made++}`);
  queues.set(key, queue);
  queue.waiting++;
  try {
    return await send(target, { ...init, headers });
  } finally {
    if (--queue.waiting === 0) queues.delete(key);
  }
}

/** Programs seed or replace `Math.random`. */
function randomName() {
  return require("crypto").randomBytes(8).toString("hex");
}

/** A process that outlives a recording reaches its servers as it would without the proxy. */
function unlessEnded(response, input, init) {
  return response.catch((error) => {
    if (replay || !error || !error.cause || error.cause.code !== "ECONNREFUSED") throw error;
    return send(input, init);
  });
}

async function unlessForModel(url, input, init) {
  let body = init.body;
  if (!body && input instanceof Request) body = await input.clone().text();
  if (ArrayBuffer.isView(body)) body = new TextDecoder().decode(body);
  return typeof body === "string" && /"model"\s*:/.test(body) ? refusal(url) : send(input, init);
}

function refusal(url) {
  const message =
    `evalmesh: ${url.host} is no upstream of the proxy, and the policy allows only replay; ` +
    "name its base URL in a variable such as OPENAI_BASE_URL, and record again";
  const error = { type: "evalmesh_missing", kind: "missing", message };
  const headers = { "content-type": "application/json", "x-should-retry": "false" };
  return new Response(JSON.stringify({ type: "error", error }), { status: 412, headers });
}
