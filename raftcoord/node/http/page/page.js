// Helpers for all parts of the page: send requests to the node, and show the answers as text, never as HTML.

export const $ = (id) => document.getElementById(id);

// The node that serves this page gave no response.
export class NoResponse extends Error {}

// ``signal`` cancels a request whose response is no longer needed.
export async function ask(path, { body, signal, timeoutMs = 15000 } = {}) {
  const options = body && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  const ending = AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]);
  let answer, said;
  try {
    // A relative address would inherit a password in the page's address, which fetch refuses.
    answer = await fetch(new URL(path, location.origin), { signal: ending, ...options });
    said = (answer.headers.get("content-type") || "").includes("json") ? await answer.json() : await answer.text();
  } catch {
    throw new NoResponse("the node that serves this page does not respond");
  }
  if (!answer.ok) throw new Error(said.message || `the response has the status ${answer.status}`);
  return said;
}

export const sleep = (ms) => new Promise((go) => setTimeout(go, ms));
export const clockTime = (ms) => new Date(ms).toLocaleTimeString();
export const endSentence = (text) => (/[.?!]$/.test(text) ? text : `${text}.`);

export function made(name, attributes = {}, ...content) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) element[key] = value;
  element.append(...content);
  return element;
}

export function drawn(name, attributes, text) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  if (text !== undefined) element.textContent = text;
  return element;
}

// Replaces only the elements that have changed. The user may be pressing a button, or have the focus on it.
export function keep(parent, parts) {
  const focused = [...parent.querySelectorAll("button")].indexOf(document.activeElement);
  parts.forEach((part, place) => {
    const old = parent.childNodes[place], now = part instanceof Node ? part : document.createTextNode(part);
    if (!old) parent.append(now);
    else if (!old.isEqualNode(now)) old.replaceWith(now);
  });
  while (parent.childNodes.length > parts.length) parent.lastChild.remove();
  if (focused >= 0 && !parent.contains(document.activeElement)) [...parent.querySelectorAll("button")].slice(0, focused + 1).at(-1)?.focus();
}

export function fill(table, rows) {
  const body = table.tBodies[0], names = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
  rows.forEach((cells, number) => {
    const line = body.rows[number] || body.insertRow();
    cells.filter((content) => content !== null).forEach((content, place) => {
      const cell = line.cells[place] || line.insertCell();
      cell.dataset.name = names[place];
      keep(cell, [content]);
    });
  });
  while (body.rows.length > rows.length) body.deleteRow(-1);
}

// ``key``: the action and its object. Two buttons with the same key are the same button.
export function button(text, key, onclick, label) {
  const element = made("button", { type: "button", onclick }, text);
  element.dataset.key = key;
  if (label) element.setAttribute("aria-label", label);
  return element;
}

// Shows the commands that our advice encloses in backticks as <code>. Never pass text that can contain a key, a reason or
// an error: their backticks are part of the text.
export function withCode(text) {
  return text.split(/`([^`]+)`/).map((part, place) => (place % 2 ? made("code", {}, part) : part));
}

export function say(element, text) {
  keep(element, text ? [text] : []); // a screen reader would read replaced text again
}

// Ages are measured with the clock of the nodes, because the browser's may be wrong.
let aheadMs = 0;
export const setClock = (wallMs) => { aheadMs = wallMs - Date.now(); };
export const nowMs = () => Date.now() + aheadMs;

export function span(ms) {
  const s = Math.max(0, ms) / 1000;
  if (s < 1) return `${Math.round(Math.max(0, ms))} ms`;
  if (s < 120) return `${s < 10 ? s.toFixed(1) : Math.round(s)} s`;
  if (s < 7200) return `${Math.floor(s / 60)} min`;
  return s < 172800 ? `${Math.floor(s / 3600)} h` : `${Math.floor(s / 86400)} days`;
}
