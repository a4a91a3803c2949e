// The list of transactions, with its search and its filter.
//
// A search has two parts that run side by side: the lookup of an exact key or txid, and a scan of the ledger in portions.

import { openTransaction, readAddress, setSearch, watchAddress } from "./address.js";
import { beginExplanations, showExplanation } from "./explanation.js";
import { $, ask, button, clockTime, endSentence, fill, made, nowMs, say, span } from "./page.js";

const EVERY_MS = 2000;
const SEARCH_EVERY_MS = 5000;
const SEARCH_PAUSE_FACTOR = 10; // a repeated search keeps the nodes busy for at most a tenth of the time
const TICK_MS = 250;
const TYPING_MS = 300;
const KEYBOARD_PAUSE_MS = 10000;
const FIRST_ROWS = 12;
const MORE_ROWS = 50;
const PORTION = 1000;
const SCANNED = 5000;

const NO_SCAN = { rows: [], looked: 0, all: false, next: null, notes: [], error: null };
const NOTHING = {
  "": "The ledger has no decided transactions. It omits commits that involve no node.",
  waiting: "No decided transaction has waited more than 2 s for a branch.",
  undecided: "No undecided transaction was found on the nodes that respond.",
  committed: "The ledger has no committed transactions.",
  aborted: "The ledger has no aborted transactions.",
};

let view = null; // the search and the filter, and their results
let typing = null;
let isPointedAt = false;
let keyPressedMs = 0;
let openedTxid = "";
let hasLeader = true;

const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

// -- reading --------------------------------------------------------------------------------------------------------

async function lookUp({ text, controller }) {
  // Spaces around a pasted key are usually an accident, but a key can have them.
  const texts = [...new Set([text, text.trim()])].filter(Boolean);
  try {
    const found = await Promise.all(texts.map((each) => ask(`/v1/find?${new URLSearchParams({ text: each })}`, { signal: controller.signal })));
    return { rows: found.flatMap((each) => each.rows), notes: [...new Set(found.flatMap((each) => each.notes))], complete: found.every((each) => each.complete) };
  } catch (error) {
    return { rows: [], notes: [`Keys were not searched: ${endSentence(error.message)}`], complete: false, error };
  }
}

// Continues ``scan`` until it has enough rows or has looked far enough, and reports each portion.
async function continueScan(own, scan, onPortion) {
  try {
    while (!scan.looked || (scan.next && scan.rows.length < own.rowsMax && scan.looked < own.lookedMax)) {
      const query = new URLSearchParams({ text: own.text.trim(), limit: PORTION, ...(own.kind && { state: own.kind }), ...(scan.next && { before: scan.next }) });
      const portion = await ask(`/v1/search?${query}`, { signal: own.controller.signal });
      scan = { ...portion, rows: [...scan.rows, ...portion.rows], looked: scan.looked + portion.looked };
      if (!scan.next) break;
      onPortion(scan);
    }
    return scan;
  } catch (error) {
    return { ...scan, error };
  }
}

// Reads what the user has just asked for, and shows each part as it arrives.
async function load(own, scan) {
  const began = Date.now();
  const showScan = (found) => {
    own.scan = found;
    render();
  };
  own.isLoading = true;
  own.lookingUp ??= lookUp(own).then((found) => {
    own.exact = found;
    render();
  });
  render();
  showScan(await continueScan(own, { ...scan, error: null }, showScan));
  await own.lookingUp;
  own.isLoading = false;
  own.readMs ||= began;
  scheduleRefresh(own, began);
  render();
}

// Reads the same again. The rows change in one step, and stay if they cannot be read.
async function refresh(own) {
  const began = Date.now(), shown = own.scan;
  own.dueMs = Infinity;
  const [exact, scan] = await Promise.all([lookUp(own), continueScan(own, NO_SCAN, () => {})]);
  if (own.isLoading || own.scan !== shown) return; // the user has asked for more
  scheduleRefresh(own, began);
  own.error = (!shown.error && scan.error) || (!own.exact.error && exact.error) || null;
  if (!own.error && !describePause()) Object.assign(own, { exact, scan, readMs: began });
  render();
}

function scheduleRefresh(own, beganMs) {
  const tookMs = own.error ? 0 : Date.now() - beganMs;
  own.dueMs = Date.now() + (own.text ? Math.max(SEARCH_EVERY_MS, SEARCH_PAUSE_FACTOR * tookMs) : EVERY_MS);
}

// Rows do not move while the user is about to choose one.
function describePause() {
  if ($("one").open || $("list").hidden) return "";
  if (isPointedAt) return "the pointer is on the list";
  return $("list").contains(document.activeElement) && Date.now() - keyPressedMs < KEYBOARD_PAUSE_MS ? "you use the list with the keyboard" : "";
}

function tick() {
  if (!view || document.hidden) return;
  if (!view.isLoading && Date.now() >= view.dueMs && !describePause()) refresh(view);
  showFreshness();
}

// -- showing --------------------------------------------------------------------------------------------------------

function passesFilter(row) {
  if (view.kind === "waiting") return row.outstanding.length > 0;
  return !view.kind || row.state.toLowerCase() === view.kind;
}

function listRows() {
  const rows = new Map();
  for (const row of [...(view.exact?.rows.filter(passesFilter) ?? []), ...view.scan.rows]) {
    if (!rows.has(row.txid)) rows.set(row.txid, row);
  }
  return [...rows.values()];
}

function makeCells(row) {
  const open = button(row.txid, row.txid, () => openRow(row.txid), `Transaction ${row.txid}: explain`);
  open.className = "txid";
  const state = row.state.toLowerCase();
  const atMs = row.at_ms || parseInt(row.txid.slice(0, 12), 16); // without a decision, the time in the txid
  const summary = made("span", { className: "short", title: row.summary }, row.summary || "–");
  return [open, made("span", { className: `badge ${state}` }, state), span(nowMs() - atMs), row.involved.join(", ") || "–", summary];
}

function describeScan(rowCount) {
  const { text, kind, scan } = view;
  const noun = `${kind || "decided"} transaction`, end = kind === "waiting" ? "oldest" : "newest";
  if (scan.error) return `${scan.looked ? "Older transactions were not searched" : "The list is not available"}: ${endSentence(scan.error.message)}`;
  if (!scan.looked) return NOTHING[kind];
  if (text.trim()) return `Searched ${scan.all ? "all" : scan.next || kind === "waiting" ? `the ${end}` : "the known"} ${count(scan.looked, noun)} for a txid, a branch or a reason.`;
  return kind === "waiting" && !scan.all && rowCount <= view.rowsMax ? `Only the oldest ${count(rowCount, noun)} are listed.` : "";
}

function describeResult(rowCount) {
  const { text, kind, exact, scan } = view;
  const hidden = exact.rows.filter((row) => !passesFilter(row)).length;
  const parts = [];
  if (hidden) parts.push(`The filter “${kind}” hides ${count(hidden, "transaction")} with this key or txid.`);
  else if (text && !rowCount) parts.push(exact.complete && !scan.error ? "None found." : "The search is incomplete, so a match may exist.");
  const noLeader = hasLeader ? "" : "There is no leader, so this list may be out of date, and a branch that it waits for may have finished.";
  return [...parts, describeScan(rowCount), ...scan.notes, ...exact.notes, noLeader].filter(Boolean).join(" ");
}

function showFreshness() {
  const pause = describePause(), isStale = Boolean(view.error) && !view.isLoading;
  let text = `As of ${clockTime(view.readMs)}.`;
  if (view.isLoading) text = view.text ? `Searching … ${view.scan.looked ? `${count(view.scan.looked, "transaction")} so far.` : ""}` : "Loading …";
  else if (isStale) text = `This list is from ${clockTime(view.readMs)}, and cannot be refreshed: ${endSentence(view.error.message)}`;
  else if (pause) text += ` Paused while ${pause}.`;
  say($("list-state"), text);
  $("list-state").classList.toggle("stale", isStale);
  $("list").classList.toggle("old", isStale);
}

function render() {
  if (!view) return;
  const rows = listRows(), focused = document.activeElement;
  const hadFocus = $("list").contains(focused) || focused === $("more");
  fill($("list"), rows.slice(0, view.rowsMax).map(makeCells));
  $("list").hidden = !rows.length;
  const hasMore = rows.length > view.rowsMax || Boolean(view.scan.next);
  $("more").hidden = view.isLoading ? focused !== $("more") : !hasMore;
  say($("more"), view.text && rows.length <= view.rowsMax ? "Search older transactions" : "Show more");
  say($("list-end"), view.isLoading ? "" : describeResult(rows.length));
  showFreshness();
  if (hadFocus && (focused !== $("more") || $("more").hidden)) focusRow(focused.dataset.key);
}

// The focus follows a transaction. If that has left the list, the focus stays near the list.
function focusRow(txid) {
  const found = [...$("list").querySelectorAll("button")].find((each) => each.dataset.key === txid);
  (found ?? $($("list").hidden ? "list-end" : "list")).focus({ preventScroll: true });
}

// -- the user's actions ---------------------------------------------------------------------------------------------

function openRow(txid) {
  openedTxid = txid;
  keyPressedMs = 0;
  openTransaction(txid);
}

function onDialogClosed() {
  if (openedTxid) focusRow(openedTxid);
  openedTxid = "";
  if (view && !view.text && view.dueMs !== Infinity) view.dueMs = 0;
}

async function showMore() {
  const own = view, firstNew = Math.min(listRows().length, own.rowsMax);
  if (own.isLoading) return;
  own.rowsMax = firstNew + MORE_ROWS;
  if (own.scan.looked >= own.lookedMax) own.lookedMax += SCANNED;
  await load(own, own.scan);
  const row = own === view && listRows()[firstNew];
  if (row && [$("more"), $("list")].includes(document.activeElement)) {
    focusRow(row.txid);
    keyPressedMs = Date.now();
  }
}

function onTyping() {
  // The old rows would look like results of the new text.
  view?.controller.abort();
  view = null;
  $("list").hidden = true;
  $("more").hidden = true;
  say($("list-end"), "");
  say($("list-state"), "Searching …");
  clearTimeout(typing);
  typing = setTimeout(applyForm, TYPING_MS);
}

function applyForm() {
  clearTimeout(typing);
  setSearch($("text").value, $("kind").value);
  if (!view) showList(); // the text is the same as before
}

async function onEnter(event) {
  event.preventDefault();
  applyForm();
  const own = view, text = own.text.trim(), digits = text.replaceAll("-", "").toLowerCase();
  if (!/^[0-9a-f]{32}$/.test(digits)) return;
  await own.lookingUp;
  const isKey = own.exact.rows.some((row) => row.key === text); // a UUID can be either
  if (own === view && !isKey && !$("one").open) openTransaction(digits);
}

// Starts the search that the address names, unless it is already shown.
function showList() {
  const address = readAddress(), { text } = address, kind = Object.hasOwn(NOTHING, address.kind) ? address.kind : "";
  if (view?.text === text && view.kind === kind) return;
  clearTimeout(typing);
  view?.controller.abort();
  if ($("text").value !== text) $("text").value = text;
  $("kind").value = kind;
  view = { text, kind, controller: new AbortController(), rowsMax: FIRST_ROWS, lookedMax: SCANNED, scan: NO_SCAN, exact: null, readMs: 0 };
  load(view, NO_SCAN);
}

export function setHasLeader(value) {
  if (value === hasLeader) return;
  hasLeader = value;
  render();
}

export function begin() {
  $("search").onsubmit = onEnter;
  $("text").oninput = onTyping;
  $("kind").onchange = applyForm;
  $("more").onclick = showMore;
  $("list").onpointerenter = (event) => { isPointedAt = event.pointerType === "mouse"; };
  $("list").onpointerleave = () => { isPointedAt = false; };
  $("list").onkeyup = (event) => { if (event.key === "Tab") keyPressedMs = Date.now(); };
  beginExplanations(onDialogClosed);
  watchAddress(() => {
    showList();
    showExplanation();
  });
  setInterval(tick, TICK_MS);
}
