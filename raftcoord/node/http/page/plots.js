// Rates and latencies between two requests to the nodes, plotted over the last minute.

import { $, drawn, say } from "./page.js";

const SHOWN_MS = 60000;
const GAP_MS = 4000; // a line does not join samples that are further apart
const RATE_OVER_MS = 1000;
const LINES = 2; // of event labels, one above the other if they are close
const samples = [];
const looks = [];
let latest = null; // the last response, which outlives a gap
let leadership = null; // the last leader that was seen, with its term

const BOUNDS_MS = [0, 1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 150, 200, 300, 500, 1000, 2000, 5000, 10000];

function quantile(counts, share) {
  // The same as in api/durations.py.
  const wanted = share * counts.reduce((sum, count) => sum + count, 0);
  let reached = 0;
  for (const [place, count] of counts.entries()) {
    if (wanted && reached + count >= wanted) {
      const low = BOUNDS_MS[place], high = BOUNDS_MS[place + 1] || low;
      return low + ((high - low) * (wanted - reached)) / count;
    }
    reached += count;
  }
  return null;
}

function listEvents(now) {
  const last = latest, known = leadership, events = [];
  latest = now;
  if (now.leader) leadership = `${now.leader} ${now.term}`;
  if (!last) return events;
  for (const [name, node] of Object.entries(now.nodes)) {
    const before = last.nodes[name];
    if (before && !before.role !== !node.role) events.push(node.role ? `${name} is back` : `${name} is down`);
  }
  if (leadership !== known) events.push(`${now.leader} leads`);
  else if (!now.leader && last.leader && !events.length) events.push("no leader");
  return events;
}

const unknownSample = (at, events) => ({ at, commits: null, aborts: null, p50: null, p99: null, isComplete: false, events });

function measured(now) {
  const sample = unknownSample(now.at, listEvents(now));
  if (looks.length && now.at - looks.at(-1).at > GAP_MS) looks.length = 0;
  while (looks.length > 1 && now.at - looks[1].at >= RATE_OVER_MS) looks.shift();
  const old = looks[0];
  looks.push(now);
  if (!old) return sample;
  const pairs = Object.entries(now.nodes)
    .map(([name, node]) => [old.nodes[name], node])
    .filter(([before, node]) => before && before.role && node.role && before.pid === node.pid);
  if (pairs.length) {
    const seconds = (now.at - old.at) / 1000;
    // Every node applies all decisions. A node that catches up would count old ones, so the most advanced node is used.
    const [ahead, same] = pairs.reduce((one, other) => (other[0].applied_index > one[0].applied_index ? other : one));
    sample.commits = (same.committed - ahead.committed) / seconds;
    sample.aborts = (same.aborted - ahead.aborted) / seconds;
    const counts = BOUNDS_MS.map((_, place) =>
      pairs.reduce((sum, [before, node]) => sum + (node.durations[place] || 0) - (before.durations[place] || 0), 0));
    sample.p50 = quantile(counts, 0.5);
    sample.p99 = quantile(counts, 0.99);
    sample.isComplete = pairs.length === Object.keys(now.nodes).length;
  }
  return sample;
}

function round(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].find((step) => step * unit >= value) * unit;
}

function marks(x, top, bottom, right) {
  // A line for each event, with its label if there is room. The newest events come first.
  const parts = [], begins = Array(LINES).fill(Infinity);
  for (let index = samples.length - 1; index >= 0; index--) {
    const text = samples[index].events.join(", "), at = x(index), width = text.length * 6.2;
    if (!text) continue;
    const from = at + 3 + width > right ? Math.max(0, at - 3 - width) : at + 3;
    const line = begins.findIndex((begin) => from + width + 6 < begin);
    const y = top - 6 - Math.max(0, line) * 13;
    parts.push(drawn("line", { x1: at, x2: at, y1: y - 8, y2: bottom, class: "event" }));
    if (line < 0) continue;
    begins[line] = from;
    parts.push(drawn("text", { x: from, y, class: "event" }, text));
  }
  return parts;
}

function plot(svg, series) {
  const width = Math.max(280, svg.clientWidth); // so that the text has the same size on a phone
  const left = 40, right = width - 68, top = 36, bottom = 146;
  svg.setAttribute("viewBox", `0 0 ${width} 166`);
  const known = series.flatMap((each) => samples.map(each.value)).filter((value) => value !== null);
  const most = round(Math.max(10, ...known));
  const x = (index) => right - ((samples.at(-1).at - samples[index].at) * (right - left)) / SHOWN_MS;
  const y = (value) => bottom - (value / most) * (bottom - top);
  const parts = [0, most / 2, most].flatMap((value) => [
    drawn("line", { x1: left, x2: right, y1: y(value), y2: y(value), class: "grid" }),
    drawn("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, value.toLocaleString("en")),
  ]);
  parts.push(drawn("text", { x: left, y: 163 }, "1 minute ago"), drawn("text", { x: right, y: 163, "text-anchor": "end" }, "now"));
  parts.push(...marks(x, top, bottom, width));
  const ends = [];
  for (const each of series) {
    let path = "", pen = "M";
    samples.forEach((sample, index) => {
      const value = each.value(sample);
      if (index && sample.at - samples[index - 1].at > GAP_MS) pen = "M";
      if (value === null) pen = "M";
      else { path += `${pen}${x(index).toFixed(1)},${y(value).toFixed(1)}`; pen = "L"; }
    });
    parts.push(drawn("path", { d: path, class: `line ${each.style}` }));
    // An idle cluster has no latency, so the name stays at the line's last value, or at zero if there is no line.
    const last = samples.map(each.value).findLast((value) => value !== null) ?? 0;
    ends.push({ at: y(last) + 4, ...each });
  }
  ends.sort((a, b) => b.at - a.at); // from the bottom up, so that names do not overlap
  ends.forEach((end, index) => {
    if (index) end.at = Math.min(end.at, ends[index - 1].at - 13);
    parts.push(drawn("text", { x: right + 6, y: end.at, class: end.style }, end.name));
  });
  svg.replaceChildren(...parts);
}

const shown = (value, digits) => (value === null ? "–" : value.toLocaleString("en", { maximumFractionDigits: digits }));

function describeLatency(sample) {
  if (sample.commits === null) return "unknown";
  if (sample.p50 !== null) return `now p50 ${shown(sample.p50, 0)} ms, p99 ${shown(sample.p99, 0)} ms`;
  if (sample.commits + sample.aborts > 0) return "not measured for the transactions of the last second";
  return `no transaction in the last second${sample.isComplete ? "" : " on the nodes that respond"}`;
}

export function add(cluster) {
  // ``cluster`` is null if the node that serves the page does not respond.
  const at = performance.now();
  const sample = cluster ? measured({ at, ...cluster }) : unknownSample(at, looks.length ? ["no data"] : []);
  if (!cluster) looks.length = 0;
  samples.push(sample);
  while (at - samples[0].at > SHOWN_MS) samples.shift();
  plot($("rate"), [
    { name: "committed", style: "commits", value: (each) => each.commits },
    { name: "aborted", style: "aborts", value: (each) => each.aborts },
  ]);
  plot($("time"), [
    { name: "p50", style: "p50", value: (each) => each.p50 },
    { name: "p99", style: "p99", value: (each) => each.p99 },
  ]);
  say($("rate-now"), sample.commits === null ? "unknown" : `now ${shown(sample.commits, 0)} committed, ${shown(sample.aborts, 0)} aborted`);
  say($("time-now"), describeLatency(sample));
}
