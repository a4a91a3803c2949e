// The search, the filter and the open transaction are stored in the address: /?search=TEXT&show=FILTER#TXID.

let onChange = () => {};

export function readAddress() {
  const query = new URLSearchParams(location.search);
  return { text: query.get("search") ?? "", kind: query.get("show") ?? "", txid: location.hash.slice(1).replaceAll("-", "").toLowerCase() };
}

export function setSearch(text, kind) {
  const old = readAddress();
  if (old.text === text && old.kind === kind) return;
  const query = String(new URLSearchParams({ ...(text && { search: text }), ...(kind && { show: kind }) }));
  const address = `${location.pathname}${query && "?"}${query}`;
  // Back leaves a search in one step, however many pauses there were while it was typed.
  const isStillTyping = old.kind === kind && old.text && text && (text.startsWith(old.text) || old.text.startsWith(text));
  if (isStillTyping) history.replaceState(null, "", address);
  else history.pushState(null, "", address);
  onChange();
}

export function openTransaction(txid) {
  history.pushState({ isOpenedHere: true }, "", `#${txid}`);
  onChange();
}

// Removes the dialog from the history, so that Back does not open it again.
export function leaveTransaction() {
  if (history.state?.isOpenedHere) history.back();
  else history.replaceState(null, "", location.pathname + location.search);
}

export function watchAddress(listener) {
  onChange = listener;
  window.onpopstate = listener;
  listener();
}
