// Bar charts of calls and of saved time.

import { count, duration, el } from "./text.js";

const clock = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
/** Of each range: the node's series, the number of bars, and how a bar is labelled. */
const RANGES = {
  hour: { series: "minutes", bars: 60, seconds: 60, label: clock },
  day: { series: "hours", bars: 24, seconds: 3600, label: clock },
  month: { series: "hours", bars: 30, label: { month: "short", day: "numeric" } },
};
const TIME_SCALES = [1, 2, 4, 10, 20, 40, 60, 120, 240, 600, 1200, 2400, 3600].map((s) => s * 1000);

/** The bars of a range, the oldest first. Days are those of the browser's time zone. */
export function periods(overview, name) {
  const { series, bars, seconds, label } = RANGES[name];
  const now = overview.summary.now_ms / 1000;
  const start = (back) => {
    if (seconds) return (Math.floor(now / seconds) - back) * seconds;
    const today = new Date(now * 1000);
    return new Date(today.getFullYear(), today.getMonth(), today.getDate() - back) / 1000;
  };
  const format = new Intl.DateTimeFormat("en", label);
  const all = Array.from({ length: bars }, (_, index) => {
    const from = start(bars - 1 - index);
    return { from, label: format.format(from * 1000), hits: 0, misses: 0, saved_ms: 0 };
  });
  for (const [at, tally] of Object.entries(overview[series])) {
    const period = all.findLast(({ from }) => from <= at && at <= now);
    if (period) for (const key of ["hits", "misses", "saved_ms"]) period[key] += tally[key];
  }
  return all;
}

export function callsChart(all) {
  const top = roundUp(Math.max(...all.map(({ hits, misses }) => hits + misses)));
  const describe = ({ hits, misses }) => `${count(hits)} hits, ${count(misses)} misses`;
  return chart(all, ["misses", "hits"], top, count, describe);
}

export function savedChart(all) {
  const most = Math.max(...all.map((period) => period.saved_ms));
  const top = TIME_SCALES.find((scale) => scale >= most) ?? roundUp(most / 3.6e6) * 3.6e6;
  return chart(all, ["saved_ms"], top, duration, (period) => duration(period.saved_ms));
}

/** The next round number whose half is whole. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [2, 4, 6, 8, 10].map((factor) => factor * power).find((round) => round >= value);
}

/** `keys` are the parts of a bar from its top down, and the classes of their colours. */
function chart(all, keys, top, format, describe) {
  const bar = (period) => {
    const parts = keys.filter((key) => period[key] > 0).map((key) => {
      const part = el("i", key);
      part.style.height = `${(100 * period[key]) / top}%`;
      return part;
    });
    const title = `${period.label}: ${describe(period)}`;
    return Object.assign(el("div", "bar", parts), { title });
  };
  const sum = { hits: 0, misses: 0, saved_ms: 0 };
  for (const period of all) for (const key in sum) sum[key] += period[key];
  const isEmpty = keys.every((key) => sum[key] === 0);
  const plot = el("div", "plot", isEmpty ? el("p", "empty", "None in this period") : all.map(bar));
  plot.setAttribute("role", "img");
  plot.setAttribute("aria-label", `In all: ${describe(sum)}`);
  const scale = [top, top / 2, 0].map((value) => el("span", "", value > 0 ? format(value) : "0"));
  const times = [all[0], all[all.length / 2], all.at(-1)].map(({ label }) => el("span", "", label));
  return el("div", "chart", el("div", "scale", scale), plot, el("div", "times", times));
}
