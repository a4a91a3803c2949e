// The dialog with the explanation and timeline of one transaction. It is refreshed while it is open.

import { leaveTransaction, readAddress } from "./address.js";
import { $, ask, clockTime, drawn, endSentence, keep, made, nowMs, say, sleep, span } from "./page.js";

const EVERY_MS = 2000;
const LANES = 12;
const LETTER_WIDTH = 7.2; // of the bold label, in pixels

let following = null; // the txid in the dialog, its latest explanation, and the controller that ends its requests

// Opens, changes or closes the dialog, so that it matches the address.
export function showExplanation() {
  const { txid } = readAddress();
  if (txid === (following?.txid ?? "")) return;
  following?.controller.abort();
  following = txid ? { txid, controller: new AbortController() } : null;
  if (!txid) {
    $("one").close();
    return;
  }
  say($("one-txid"), txid);
  say($("one-answer"), "Asking the nodes …");
  for (const id of ["one-timeline", "one-unknown", "one-drawn"]) $(id).replaceChildren();
  $("one-figure").hidden = true;
  $("one-stale").hidden = true;
  if (!$("one").open) $("one").showModal();
  $("one-title").focus();
  follow(txid, following.controller.signal);
}

async function follow(txid, signal) {
  let shownMs = 0;
  while (!signal.aborted) {
    try {
      if (!document.hidden || !shownMs) {
        const found = await ask(`/v1/why?${new URLSearchParams({ txid })}`, { signal });
        if (signal.aborted) return;
        show(found);
        shownMs = Date.now();
      }
    } catch (error) {
      if (signal.aborted) return;
      if (shownMs) showStale(`This is from ${clockTime(shownMs)}, and cannot be refreshed: ${endSentence(error.message)}`);
      else say($("one-answer"), `No explanation is available: ${endSentence(error.message)}`);
    }
    await sleep(EVERY_MS);
  }
}

function showStale(text) {
  say($("one-stale"), text);
  $("one-stale").hidden = !text;
}

function show(found) {
  following.found = found;
  showStale("");
  say($("one-answer"), found.why);
  draw(found);
  const began = found.timeline.length ? found.timeline[0].at_ms : 0;
  keep($("one-timeline"), found.timeline.map((moment) => {
    const at = made("time", { title: new Date(moment.at_ms).toISOString() }, `+${span(moment.at_ms - began)}`);
    return made("li", { className: moment.kind }, at, made("span", { className: "node" }, moment.node || "ledger"), made("span", {}, moment.text));
  }));
  keep($("one-unknown"), found.unknown.map((line) => made("li", {}, line)));
}

function draw(found) {
  // A lane for each branch. Time is compressed: a minute of waiting takes little more room than a second.
  const lanes = [...new Set(found.timeline.map((moment) => moment.branch).filter(Boolean))].slice(0, LANES);
  const decided = found.timeline.find((moment) => moment.kind === "decided");
  $("one-figure").hidden = !lanes.length;
  if (!lanes.length) return;
  const isOpen = lanes.some((lane) => !at(lane, "acknowledged")) && found.state !== "ABORTED";
  const times = [...new Set([...found.timeline.map((moment) => moment.at_ms), ...(isOpen ? [nowMs()] : [])])].sort((a, b) => a - b);
  const places = [0];
  for (let index = 1; index < times.length; index++) places.push(places[index - 1] + 1 + Math.log2(1 + times[index] - times[index - 1]));
  const width = Math.max(300, $("one-drawn").clientWidth), left = Math.min(130, width / 3), right = width - 16, top = 24, high = 26;
  const x = (ms) => left + ((right - left) * places[times.indexOf(ms)]) / (places[places.length - 1] || 1);
  const bottom = top + lanes.length * high;
  const parts = [];
  function at(lane, kind) { return found.timeline.find((moment) => moment.branch === lane && moment.kind === kind)?.at_ms; }
  function bar(from, to, y, style) { parts.push(drawn("rect", { x: x(from), y: y - 5, width: Math.max(2, x(to) - x(from)), height: 10, rx: 3, class: style })); }
  lanes.forEach((lane, index) => {
    const y = top + index * high + high / 2;
    const asks = at(lane, "asked"), votes = at(lane, "voted"), done = at(lane, "acknowledged");
    const end = done ?? (found.state === "ABORTED" && decided && !at(lane, "postponed") ? decided.at_ms : times[times.length - 1]);
    parts.push(drawn("text", { x: left - 10, y: y + 4, "text-anchor": "end" }, lane.length > 17 ? `${lane.slice(0, 16)}…` : lane));
    parts.push(drawn("line", { x1: left, x2: right, y1: y, y2: y, class: "grid" }));
    if (asks) bar(asks, votes ?? end, y, "asked");
    if (votes && end > votes) bar(votes, end, y, "held");
    if (done) parts.push(drawn("circle", { cx: x(done), cy: y, r: 6, class: "done" }));
  });
  if (decided) {
    const where = x(decided.at_ms), label = `${found.state} after ${span(decided.at_ms - times[0])}`;
    const isLeft = where + 6 + label.length * LETTER_WIDTH > width;
    parts.push(drawn("line", { x1: where, x2: where, y1: 6, y2: bottom, class: `decided ${found.state.toLowerCase()}` }));
    parts.push(drawn("text", { x: where + (isLeft ? -6 : 6), y: 15, "text-anchor": isLeft ? "end" : "start", class: "strong" }, label));
  }
  parts.push(drawn("text", { x: right, y: bottom + 14, "text-anchor": "end" }, `${isOpen ? "now, " : ""}+${span(times[times.length - 1] - times[0])}`));
  $("one-drawn").setAttribute("viewBox", `0 0 ${width} ${bottom + 20}`);
  $("one-drawn").replaceChildren(...parts);
}

// ``onClosed`` runs after the dialog has closed, whether by its button, by Escape or by Back.
export function beginExplanations(onClosed) {
  window.onresize = () => { if (following?.found) draw(following.found); };
  $("one").onclose = () => {
    if ($("one").open) return; // the event arrives late, and another transaction is already shown
    if (following) {
      following.controller.abort();
      following = null;
      leaveTransaction();
    }
    onClosed();
  };
}
