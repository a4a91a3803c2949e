// The list of transactions with its search, and the explanation and timeline of one transaction.

import { $, ask, button, drawn, fill, made, nowMs, say, span, withCode } from "./page.js";

const EVERY_MS = 2000;
const TYPING_MS = 400;
const LANES = 12;
const FEW = 12;

// -- the list -------------------------------------------------------------------------------------------------------

let asked = 0;
let isLong = false;

function describeRow(row) {
  return row.reason || (row.outstanding.length ? `waits for ${row.outstanding.join(", ")}` : "");
}

function shownRow(row, now) {
  const why = describeRow(row);
  const open = button(row.txid, row.txid, () => { location.hash = row.txid; }, `Transaction ${row.txid}: explain`);
  open.className = "txid";
  const state = made("span", { className: `badge ${row.state.toLowerCase()}` }, row.state.toLowerCase());
  return [open, state, span(now - row.at_ms), row.branches.join(", ") || "–", made("span", { className: "short", title: why }, ...withCode(why || "–"))];
}

let keyed = { text: "", rows: [], note: "" };
let typing;

async function findSubmit(key) {
  const { txid, created_ms, gap } = await ask(`/v1/find_key?${new URLSearchParams({ key })}`);
  if (!txid) return { gap };
  const query = new URLSearchParams({ txid });
  const row = await ask(`/v1/show?${query}`) || { ...await ask(`/v1/status?${query}`), at_ms: created_ms, branches: [], outstanding: [] };
  const reason = [`key ${key}`, describeRow(row)].filter(Boolean).join(", ");
  return { row: { ...row, key, state: row.state.toLowerCase(), reason } };
}

async function findKey() {
  // This reads the application's database, so it runs only when the user has stopped typing or presses Enter.
  const text = $("text").value.trim();
  if (!text) return;
  const [found, submit] = await Promise.all([
    ask(`/v1/attempts?${new URLSearchParams({ text })}`).catch((error) => ({ rows: [], searched: [], silent: [], error })),
    findSubmit(text).catch((error) => ({ error })),
  ]);
  if (text !== $("text").value.trim()) return;
  const rows = found.rows.map((row) => ({
    ...row,
    state: { committed: "committed", failed: "aborted" }[row.state] || "unknown",
    branches: [row.home],
    reason: [row.key && `key ${row.key}`, row.scope && `scope ${row.scope}`, row.error].filter(Boolean).join(", ") || "–",
  }));
  if (submit.row) rows.unshift(submit.row);
  const notes = [
    submit.error && ` The keys of submits were not searched: ${submit.error.message}`,
    submit.gap && " The ledger may lack the key of an earlier submit; see `raftcoord txn allow-keys --help`.",
    found.searched.length && ` Looked up the exact key in ${found.searched.join(", ")}.`,
    found.silent.length && ` The keys in ${found.silent.join(", ")} were not searched: its resolver does not respond.`,
    found.error && ` Keys were not searched: ${found.error.message}`,
  ];
  keyed = { text, rows, note: notes.filter(Boolean).join("") };
  await list();
}

async function list() {
  const text = $("text").value.trim(), kind = $("kind").value, turn = ++asked;
  const isWaiting = kind === "waiting";
  let found, end = "";
  try {
    found = isWaiting ? await ask("/v1/waiting") : await ask(`/v1/search?${new URLSearchParams({ text, ...(kind && { state: kind }) })}`);
  } catch (error) {
    if (turn === asked) say($("list-end"), `The list is not available: ${error.message}`);
    return;
  }
  if (turn !== asked) return; // the user has continued to type
  const hasKeys = !isWaiting && keyed.text === text;
  if (hasKeys) found.rows.unshift(...keyed.rows.filter((row) => (!kind || row.state === kind) && !found.rows.some((each) => each.txid === row.txid)));
  const rows = isWaiting && text ? found.rows.filter((row) => JSON.stringify(row).toLowerCase().includes(text.toLowerCase())) : found.rows;
  fill($("list"), rows.slice(0, isLong ? rows.length : FEW).map((row) => shownRow(row, nowMs())));
  $("more").hidden = isLong || rows.length <= FEW;
  $("list").hidden = !rows.length;
  if (isWaiting) end = rows.length ? "" : "No transaction is waiting.";
  else if (text) end = `${rows.length ? "" : "None found. "}Searched ${found.all ? "all" : "the newest"} ${found.looked.toLocaleString("en")} transactions.${hasKeys ? keyed.note : ""}`;
  else if (!rows.length) end = "There are no transactions yet.";
  say($("list-end"), end);
}

async function keepListed() {
  // The list does not change while the user reads or uses it.
  const table = $("list");
  if (!document.hidden && !$("one").open && !table.matches(":hover") && !table.contains(document.activeElement)) await list();
  setTimeout(keepListed, EVERY_MS);
}

// -- one transaction ------------------------------------------------------------------------------------------------

let explained = "";

async function explain() {
  const txid = location.hash.slice(1).replaceAll("-", "").toLowerCase();
  explained = txid;
  if (!txid) { $("one").close(); return; }
  say($("one-txid"), txid);
  if (!$("one").open) {
    $("one-answer").textContent = "Asking the nodes …";
    for (const id of ["one-timeline", "one-unknown", "one-drawn"]) $(id).replaceChildren();
    $("one-figure").hidden = true;
    $("one").showModal();
    $("one-title").focus();
  }
  let found;
  try {
    found = await ask(`/v1/why?txid=${encodeURIComponent(txid)}`);
  } catch (error) {
    found = { why: error.message, state: null, timeline: [], unknown: [] };
  }
  if (explained !== txid) return;
  say($("one-answer"), found.why);
  draw(found);
  const began = found.timeline.length ? found.timeline[0].at_ms : 0;
  $("one-timeline").replaceChildren(...found.timeline.map((moment) => {
    const at = made("time", { title: new Date(moment.at_ms).toISOString() }, `+${span(moment.at_ms - began)}`);
    return made("li", { className: moment.kind }, at, made("span", { className: "node" }, moment.node || "ledger"), made("span", {}, ...withCode(moment.text)));
  }));
  $("one-unknown").replaceChildren(...found.unknown.map((line) => made("li", {}, ...withCode(line))));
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
    const where = x(decided.at_ms), isLeft = where > (left + right) / 2;
    parts.push(drawn("line", { x1: where, x2: where, y1: 6, y2: bottom, class: `decided ${found.state.toLowerCase()}` }));
    parts.push(drawn("text", { x: where + (isLeft ? -6 : 6), y: 15, "text-anchor": isLeft ? "end" : "start", class: "strong" }, `${found.state} after ${span(decided.at_ms - times[0])}`));
  }
  parts.push(drawn("text", { x: right, y: bottom + 14, "text-anchor": "end" }, `${isOpen ? "now, " : ""}+${span(times[times.length - 1] - times[0])}`));
  $("one-drawn").setAttribute("viewBox", `0 0 ${width} ${bottom + 20}`);
  $("one-drawn").replaceChildren(...parts);
}

export function begin() {
  $("search").onsubmit = async (event) => {
    event.preventDefault();
    const text = $("text").value.trim().replaceAll("-", "");
    await findKey();
    const isKey = keyed.rows.some((row) => row.key === keyed.text); // a UUID can be either
    if (/^[0-9a-f]{32}$/i.test(text) && !isKey) location.hash = text.toLowerCase();
  };
  $("text").oninput = () => { clearTimeout(typing); typing = setTimeout(findKey, TYPING_MS); list(); };
  $("kind").onchange = list;
  $("more").onclick = () => { isLong = true; list(); };
  $("one").onclose = () => { if (location.hash) history.pushState(null, "", location.pathname); };
  window.onhashchange = explain;
  keepListed();
  if (location.hash) explain();
}
