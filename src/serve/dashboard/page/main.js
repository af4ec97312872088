// Polls the node, and draws the sections of the page.

import { callsChart, periods, savedChart } from "./charts.js";
import { ago, bytes, count, duration, el, hitRate, screen, table } from "./text.js";

const REASONS = {
  new: () => "first run with these arguments",
  changed: (detail) => (detail ? `changed: ${detail}` : "its inputs changed"),
  unusable: () => "same files, but other variables, or the answer was too old or retracted",
  forced: () => "the cache was bypassed",
  uncacheable: (detail) => (detail ? `not cached: ${detail}` : "its result cannot be cached"),
};
const ACCESSES = {
  Directory: "listed", Names: "listed", Glob: "searched", Tree: "searched", External: "used",
  Reply: "asked", Type: "looked for", Absent: "looked for",
};
const ROLES = {
  founder: "made the fleet, and names its administrators",
  administrator: "can expel machines and withdraw any answer",
  member: "uses and supplies answers",
  "short-lived member": "supplies answers for a limited time, such as a CI runner",
  reader: "uses answers, but supplies none",
  keeper: "stores a copy of all members' answers",
};
const MAX_CLOCK_OFFSET_MS = 30_000;
const OUTPUT_LINES = 8;
const RETRY_MS = 2000;

const byId = (id) => document.getElementById(id);
const dialog = document.querySelector("dialog");
/** The latest response of each route. */
const data = { overview: null, machines: null, flaky: null };

/** Moves the token out of the address, where it would be seen and bookmarked. */
function takeToken() {
  if (location.hash.length > 1) {
    sessionStorage.setItem("token", location.hash.slice(1));
    history.replaceState(null, "", location.pathname);
  }
}

/** Rejects with the status of the response, or with 0 if there is none. */
async function get(route) {
  const headers = { authorization: `Bearer ${sessionStorage.getItem("token")}` };
  const signal = route === "flaky" ? null : AbortSignal.timeout(15_000);
  const request = fetch(`data/${route}`, { headers, signal });
  const response = await request.catch(() => Promise.reject(0));
  return response.ok ? response.json() : Promise.reject(response.status);
}

/** Asks again and again while the page can be seen. `pause` gets how long the request took. */
async function poll(route, pause, onFailure = () => {}) {
  for (;;) {
    const began = performance.now();
    if (!document.hidden || data[route] === null) {
      await get(route).then((response) => {
        data[route] = response;
        if (route === "overview") showConnection(null);
        if (data.overview) draw();
      }, onFailure);
    }
    const took = performance.now() - began;
    const isRetry = data[route] === null && took < RETRY_MS;
    await new Promise((resolve) => setTimeout(resolve, isRetry ? RETRY_MS : pause(took)));
  }
}

/** Leaves equal content alone, so that a selection or a scroll position stays. */
function show(id, ...content) {
  const [old, fresh] = [byId(id), el("div", "", ...content)];
  const isSame = (node, index) => node.isEqualNode(old.childNodes[index]);
  if (old.childNodes.length === fresh.childNodes.length && [...fresh.childNodes].every(isSame)) {
    return;
  }
  const position = old.querySelector(".scroll")?.scrollTop;
  old.replaceChildren(...fresh.childNodes);
  if (position) old.querySelector(".scroll")?.scrollTo(0, position);
}

function showHealth(kind, text) {
  byId("health").className = `badge ${kind}`;
  show("health", text);
}

/** `status` is that of the last request if it failed, else null. */
function showConnection(status) {
  document.body.classList.toggle("lost", status !== null);
  if (status === null) return show("lost");
  const command = el("code", "", "evalmesh dashboard");
  const isRefused = status === 401;
  const time = data.overview && new Date(data.overview.summary.now_ms).toLocaleTimeString();
  showHealth("bad", isRefused ? "no access" : "not connected");
  const text = isRefused
    ? [el("b", "", "This address has no valid token. "), command, " prints one that has."]
    : [el("b", "", "The node does not respond. "), time && `This is its state at ${time}. `,
      command, " starts it again, and this page then reconnects."];
  show("lost", el("p", "notice bad", text));
}

function draw() {
  const { summary, running, costliest, misses } = data.overview;
  const name = data.machines?.[0].name ?? "";
  document.querySelector("main").hidden = false;
  document.title = `${name} – evalmesh`;
  show("name", name);
  if (!document.body.classList.contains("lost")) showHealth(...health(summary));
  const isUnused = summary.total.hits + summary.total.misses + running.length === 0;
  show("problems", summary.problems.map(problem), isUnused
    ? el("p", "notice", el("b", "", "Nothing has run on this machine yet. "), "Try ",
      el("code", "", "evalmesh run cargo test"), " twice: the second time is a hit.")
    : null);
  show("tiles", tiles(summary));
  const bars = periods(data.overview, byId("range").value);
  show("calls-chart", callsChart(bars));
  show("saved-chart", savedChart(bars));
  show("machines", data.machines ? machines(data.machines) : empty("Asking the fleet…"));
  show("running", running.length > 0 ? el("div", "scroll", running.map(run))
    : empty("Nothing runs or waits."));
  show("costliest", costliest.length > 0 ? costs(costliest) : empty("Nothing has run yet."));
  show("misses", misses.length > 0 ? missList(misses) : empty("Nothing has missed yet."));
  const none = data.flaky ? "No command has ended differently with the same inputs." : "Searching…";
  show("flaky", data.flaky?.length > 0 ? flaky(data.flaky) : empty(none));
}

const empty = (text) => el("p", "empty", text);
const age = (at) => ago(at, data.overview.summary.now_ms);

function health({ problems }) {
  if (problems.some((it) => it.is_fault)) return ["bad", "failing"];
  return problems.length > 0 ? ["warn", "needs attention"] : ["good", "healthy"];
}

function problem({ is_fault, what, remedy }) {
  const hint = remedy.split("`").map((part, index) => (index % 2 ? el("code", "", part) : part));
  return el("p", `notice ${is_fault ? "bad" : "warn"}`, el("b", "what", what), hint);
}

function tiles({ last_day: day, total, since, disk }) {
  const tile = (title, value, ...note) =>
    el("section", "tile", el("h2", "", title), el("strong", "", value), el("p", "", ...note));
  const date = new Date(since * 1000).toLocaleDateString("en", { dateStyle: "medium" });
  const calls = day.hits + day.misses;
  const all = data.machines ?? [];
  const alive = all.filter((machine) => machine.state === "alive").length;
  const saved = all.reduce((sum, machine) => sum + (machine.summary?.last_day.saved_ms ?? 0), 0);
  const budget = disk.budget === null ? "without a budget" : `of ${bytes(disk.budget)}`;
  return [
    tile("Hit rate, 24 h", hitRate(day),
      calls > 0 ? `${count(day.hits)} of ${count(calls)} calls` : "no calls",
      day.from_peers > 0 ? `, ${count(day.from_peers)} from peers` : null),
    tile("Saved, 24 h", duration(day.saved_ms), `${duration(total.saved_ms)} since ${date}`),
    tile("Machines", all.length > 0 ? `${alive} of ${all.length}` : "–",
      all.length > 1 ? `together saved ${duration(saved)} in 24 h` : "this one only"),
    tile("Disk", bytes(disk.used), budget,
      disk.free === null ? null : `, ${bytes(disk.free)} free`),
  ];
}

function machineName(node) {
  return data.machines?.find((machine) => machine.node === node)?.name ?? node.slice(0, 10);
}

function machineState({ state, summary, clock_offset_ms: offset }) {
  if (state === "away") return ["", "away"];
  if (state !== "alive") return ["warn", "not responding"];
  if (!summary) return ["good", "connected"];
  if (Math.abs(offset) > MAX_CLOCK_OFFSET_MS) return ["warn", "its clock differs"];
  return health(summary);
}

function role({ in_fleet: it }) {
  if (!it) return "–";
  const word = (text) => Object.assign(el("span", "", text), { title: ROLES[text] ?? "" });
  return it.is_keeper ? [word(it.role), ", ", word("keeper")] : word(it.role);
}

function lastSeen({ state, in_fleet: it }) {
  if (state === "alive") return "now";
  if (!it) return "–";
  return it.last_seen === null ? "never" : age(it.last_seen);
}

function machines([own, ...peers]) {
  const key = (machine) => `${machine.state === "away"} ${machine.name ?? machine.node}`;
  peers.sort((a, b) => key(a).localeCompare(key(b), "en", { numeric: true }));
  const known = (cell) => ({ summary }) => (summary ? cell(summary) : "–");
  const state = (machine) => {
    const [kind, text] = machineState(machine);
    const title = machine.summary?.problems.map(({ what }) => what).join("\n") ?? "";
    return Object.assign(el("span", `badge ${kind}`, text), { title });
  };
  const name = (machine) => [el("b", "", machine.name ?? machine.node.slice(0, 10)),
    machine.is_local ? el("span", "faint optional", " this machine") : null];
  const label = (machine) => machine.in_fleet?.label;
  const hasLabels = [own, ...peers].some(label);
  return [
    table([
      ["Name", "name", name],
      ["Role", "optional", role],
      ...(hasLabels ? [["Label", "optional", label]] : []),
      ["State", "", state],
      ["Last seen", "optional", lastSeen],
      ["Running", "number optional", known((it) => count(it.running))],
      ["Hit rate, 24 h", "number optional", known((it) => hitRate(it.last_day))],
      ["Saved, 24 h", "number", known((it) => duration(it.last_day.saved_ms))],
      ["Disk", "number optional", known(({ disk }) => bytes(disk.used))],
      ["Round trip", "number optional", ({ round_trip_ms: ms }) => (ms ? duration(ms) : "–")],
      ["Version", "number optional", known((it) => it.version)],
    ], [own, ...peers]),
    peers.length > 0 ? null : el("p", "empty", el("code", "", "evalmesh invite"),
      " lets another machine join, and share its answers."),
  ];
}

function run({ name, running_ms, waits_for, output }) {
  const time = duration(Math.max(1000, Math.floor(running_ms / 1000) * 1000));
  const lines = screen(output).split("\n").slice(-OUTPUT_LINES).join("\n");
  return el("article", "run",
    el("div", "heading", el("code", "name", name),
      el("span", "faint when", time)),
    waits_for ? el("p", "why", `waits for the same command in ${waits_for}`) : null,
    lines ? el("pre", "", lines) : null);
}

/** The name of a call, which leads to its answer if it has one. */
function link({ id, kind, name }) {
  const text = el("code", "", name || kind);
  if (!id) return text;
  const button = el("button", "link", text);
  button.dataset.answer = id;
  return button;
}

function costs(rows) {
  return table([
    ["Command or tool", "name", link],
    ["Ran for", "number", ({ tally }) => duration(tally.spent_ms)],
    ["Hit rate", "number optional", ({ tally }) => hitRate(tally)],
    ["Saved", "number", ({ tally }) => duration(tally.saved_ms)],
  ], rows);
}

function missList(rows) {
  const item = (miss) => el("li", "",
    el("div", "heading", el("span", "name", link(miss)),
      el("span", "faint when", miss.count > 1 ? `${count(miss.count)} ×, ` : null, age(miss.at))),
    el("p", "why", REASONS[miss.reason]?.(miss.detail) ?? miss.reason));
  return el("ul", "scroll", rows.map(item));
}

function flaky(rows) {
  return table([
    ["Ended differently with the same inputs", "name", link],
    ["On", "optional", ({ producer }) => machineName(producer)],
    ["Unlike on", "optional", ({ other }) => (other ? machineName(other) : "")],
    ["When", "number", ({ at }) => age(at)],
  ], rows);
}

async function showAnswer(id) {
  const failure = (status) => empty(status === 404
    ? "This machine does not hold that answer. It may have been retracted or evicted."
    : "The node does not respond.");
  show("answer", await get(`answers/${id}`).then(answer, failure));
  if (!dialog.open) dialog.showModal();
}

function answer(it) {
  const row = (term, ...value) => [el("dt", "", term), el("dd", "", ...value)];
  // Runners that have ended are not among the machines, and hold nothing any more.
  const holders = it.holders.filter((id) => data.machines?.some(({ node }) => node === id) ?? true);
  const more = it.input_count - it.inputs.length;
  const upstream = it.upstream.map((id) => el("div", "", link({ id, name: id.slice(0, 10) })));
  return [
    el("dl", "",
      row("Call", el("code", "", it.name || it.kind)),
      row("Result", `${it.status}, after ${duration(it.took_ms)}`),
      row("Producer", `${machineName(it.producer)}, ${age(it.at)}`),
      row("Holders", ["this machine", ...holders.map(machineName)].join(", ")),
      upstream.length > 0 ? row("Used", upstream) : null,
      row("Output", el("code", "", `evalmesh get ${it.id}`))),
    // The name of an input may go on after a NUL, with details that are not for people.
    it.input_count === 0 ? empty("It depends only on its request.") : table([
      ["Input", "name", ({ name }) => el("code", "", name.split("\0")[0] || ".")],
      ["Access", "number", ({ kind }) => ACCESSES[kind] ?? "read"],
    ], it.inputs),
    more > 0 ? empty(`${count(more)} more inputs are not listed.`) : null,
  ];
}

document.addEventListener("click", ({ target }) => {
  const id = target.closest("[data-answer]")?.dataset.answer;
  if (id) showAnswer(id);
});
byId("find").addEventListener("submit", (event) => {
  event.preventDefault();
  showAnswer(byId("id").value.trim().toLowerCase());
});
byId("close").addEventListener("click", () => dialog.close());
byId("range").addEventListener("change", draw);
addEventListener("hashchange", takeToken);

takeToken();
poll("overview", () => 1500, showConnection);
poll("machines", () => 5000);
// A node whose records have outgrown its index reads them all for this.
poll("flaky", (took) => Math.max(15_000, took > 500 ? 300 * took : 0));
