// The dashboard. It asks its node twice a second, and shows the state of all nodes, the problems and what to do about them.

import { openTransaction } from "./address.js";
import { $, NoResponse, ask, button, clockTime, endSentence, fill, keep, made, nowMs, say, setClock, sleep, span, withCode } from "./page.js";
import { add } from "./plots.js";
import { begin, setHasLeader } from "./transactions.js";

const EVERY_MS = 500;
const SELDOM_MS = 2000;
const HIDDEN_MS = 3000; // the title of a tab in the background stays current
const PATIENCE_MS = 3000;
const UNKNOWN_WAITS = { branches: [], all: false };
let answeredMs = 0;
let waiting = UNKNOWN_WAITS;
let unread = []; // the parts that could not be read from the other nodes, as problems
let damages = [];
let known = []; // names of all participants, including those that are down
let pages = {};

// -- problems -------------------------------------------------------------------------------------------------------

function ofNodes(cluster) {
  const needs = [], nodes = Object.entries(cluster.nodes), up = nodes.filter(([, node]) => node.role);
  if (!cluster.leader) {
    const least = Math.floor(cluster.voters.length / 2) + 1, voting = up.filter(([name]) => cluster.voters.includes(name) && !cluster.not_voting[name]).length;
    const todo = voting < least ? `Start ${least - voting} more of them, with their data.` : "If this continues, check the network between the nodes.";
    needs.push({ what: "There is no leader, so nothing can be decided.", why: `${voting} of ${cluster.voters.length} voting nodes respond. At least ${least} must reach each other.`, todo });
  }
  for (const [name, node] of nodes) {
    if (!node.role) needs.push({ what: `${name} does not respond:`, why: `${node.why.replace(/^\S+ \(\S+\): /, "").replace("; is that node running?", "")}.`, ...repair(cluster, name, { todo: "Start it:", run: `raftcoord node start ${name}` }) });
    else if (cluster.leader && cluster.not_voting[name]) needs.push({ what: `${name} does not vote:`, why: `${cluster.not_voting[name].replace(/^(?=is |takes )/, "it ")}.` });
    else if (cluster.leader && !node.leader) {
      const away = Object.entries(node.peers || {}).filter(([, peer]) => !peer.up).map(([peer]) => peer);
      needs.push({ what: `${name} is running, but has no connection to the leader.`, why: away.length ? `It cannot reach ${away.join(", ")}.` : "It is isolated, or has just started.", ...repair(cluster, name, { todo: "If this continues, check the network and its log:", run: `raftcoord node logs ${name}` }) });
    }
  }
  return needs;
}

function repair(cluster, name, otherwise) {
  // In `demo --hold` there is a button for it.
  const act = ["reconnect", "resume", "restart"].find((each) => cluster.acts?.[name]?.includes(each));
  return act ? { todo: `Press “${act}” at ${name}.` } : otherwise;
}

function ofBranches(cluster) {
  // Without a leader, no acknowledgement is recorded, so a wait shows no fault of the branch.
  const late = new Map((cluster.leader ? waiting.branches : []).map((each) => [each.branch, each]));
  for (const damage of damages) {
    if (late.get(damage.branch)?.txid === damage.txid && late.get(damage.branch).count === 1) late.delete(damage.branch); // it is shown as damage
  }
  const waits = (each) => `${waiting.all ? "" : "At least "}${each.count.toLocaleString("en")} decided transaction${each.count === 1 ? " waits" : "s wait"} for ${each.branch}.`;
  const needs = cluster.problems.map((problem) => {
    const its = problem.branches.filter((name) => late.has(name)).map((name) => late.get(name));
    its.forEach((each) => late.delete(each.branch));
    const next = problem.kind === "not_connected" ? repair(cluster, problem.branches[0], problem) : problem;
    return { what: problem.what, why: [problem.why, ...its.map(waits)].join(" "), todo: next.todo, run: next.run, txid: problem.work?.txid || its[0]?.txid };
  });
  return [...needs, ...[...late.values()].map((each) => ({ what: waits(each), why: each.why, txid: each.txid }))];
}

function ofDamages() {
  return damages.map((each) => ({ what: `${each.branch} is damaged.`, why: `${each.what}. Compare its data with the outcome, and correct it.`, txid: each.txid, damage: each }));
}

function showNeeds(needs) {
  const list = $("needs-list");
  $("needs").hidden = !needs.length;
  needs.forEach((need, place) => {
    const parts = [made("strong", {}, need.what), ` ${need.why || ""} `, ...withCode(`${need.todo || ""} `)];
    if (need.run) parts.push(made("code", {}, need.run), " ");
    if (need.txid) parts.push(button(need.damage ? "See the transaction" : "See the oldest", `see ${need.txid}`, () => openTransaction(need.txid)), " ");
    if (need.damage) parts.push(button("Acknowledge", `acknowledge ${need.txid} ${need.damage.branch}`, () => acknowledge(need.damage)));
    keep(list.children[place] || list.appendChild(made("li")), parts);
  });
  while (list.children.length > needs.length) list.lastChild.remove();
}

function acknowledge(damage) {
  const dialog = $("seen");
  say($("seen-branch"), damage.branch);
  $("seen-error").textContent = "";
  dialog.returnValue = "no";
  dialog.onclose = async () => {
    if (dialog.returnValue !== "yes") return;
    try {
      await ask("/v1/acknowledge", { body: { txid: damage.txid, branch: damage.branch, who: $("who").value } });
      await lookCloser();
    } catch (error) {
      dialog.showModal();
      say($("seen-error"), error.message);
    }
  };
  dialog.showModal();
}

// -- tables ---------------------------------------------------------------------------------------------------------

function acts(cluster, name) {
  // Only `demo --hold` has any.
  if (!cluster.acts) return null;
  const holder = made("span", { className: "acts" });
  for (const what of cluster.acts[name] || []) {
    holder.append(button(what, `${what} ${name}`, async (event) => {
      if (event.target.ariaDisabled) return; // "disabled" would lose the focus
      event.target.ariaDisabled = "true";
      try { await ask("/v1/act", { body: { what, name } }); } catch (error) { say($("figures"), error.message); }
    }, `${what} ${name}`));
  }
  return holder;
}

function showNodes(cluster) {
  const leader = cluster.nodes[cluster.leader];
  fill($("nodes"), Object.entries(cluster.nodes).map(([name, node]) => {
    const shown = cluster.pages[name] ? linkToNode(name) : name;
    if (!node.role) return [shown, badge("down", "bad"), "–", "–", "–", "–", acts(cluster, name)];
    const behind = leader ? Math.max(0, leader.commit_index - node.applied_index) : 0;
    const style = name === cluster.leader ? "leader" : node.leader ? "" : "bad";
    return [shown, badge(node.role, style), node.term, behind, node.running, span(1000 * Math.floor(node.uptime_s)), acts(cluster, name)];
  }));
}

function linkToNode(name) {
  return made("a", { href: `${location.protocol}//${pages[name]}/${location.search}${location.hash}` }, name);
}

function badge(text, style) {
  return made("span", { className: `badge ${style}` }, text);
}

function showParts(cluster, now) {
  const up = Object.values(cluster.nodes).filter((node) => node.role);
  const names = new Set([...up.flatMap((node) => node.participants), ...known, ...waiting.branches.map((each) => each.branch)]);
  const waits = Object.fromEntries(waiting.branches.map((each) => [each.branch, each]));
  const trouble = (name) => {
    const kinds = new Set(cluster.problems.filter((problem) => problem.branches.includes(name)).map((problem) => problem.kind));
    return kinds.size ? made("span", {}, ...[...kinds].flatMap((kind) => [" ", badge(kind.replaceAll("_", " "), "bad")]).slice(1)) : null;
  };
  const row = (name, state) => {
    const late = waits[name];
    return [name, state, late?.count ?? (waiting.all ? 0 : "unknown"), late ? span(now - late.at_ms) : "–", acts(cluster, name)];
  };
  const rows = [...names].filter((name) => !cluster.resources.includes(name)).sort().map((name) => {
    const at = up.filter((node) => node.participants.includes(name)).length;
    const state = at === 0 ? badge("not connected", "bad") : at < up.length ? badge(`connected to ${at} of ${up.length} nodes`, "some") : badge("connected", "");
    return row(name, trouble(name) || state);
  });
  rows.push(...cluster.resources.map((name) => row(name, trouble(name) || "database, no problems")));
  fill($("parts"), rows);
  $("parts").parentElement.hidden = !rows.length;
}

function showBacklog(cluster) {
  const nouns = { undos: "undo of", tasks: "task" };
  const late = cluster.problems.filter(({ work }) => nouns[work?.kind]).sort((one, other) => other.work.items - one.work.items);
  fill($("backlog"), late.map(({ work, branches }) => [`${nouns[work.kind]} ${work.name}`, branches[0], work.items.toLocaleString("en"), span(work.age_ms), work.last_error || "–"]));
  $("backlog").parentElement.hidden = !late.length;
}

function showState(cluster, needs) {
  const nodes = Object.values(cluster.nodes), up = nodes.filter((node) => node.role).length;
  const state = !cluster.leader ? "stopped" : needs.length ? "needs" : "well";
  const answer = up === nodes.length ? (up === 1 ? "The node responds" : `All ${up} nodes respond`) : `${up} of ${nodes.length} nodes respond`;
  const idle = Object.keys(cluster.not_voting).length, all = idle ? `${answer}, and ${up - idle} of them vote` : answer;
  say($("sentence"), { stopped: "Nothing can be decided now.", needs: "There are problems.", well: "The cluster is healthy." }[state]);
  say($("figures"), cluster.leader ? `${cluster.leader} leads in term ${cluster.term}. ${all}.` : `There is no leader. ${all}.`);
  $("state").className = state;
  document.title = `${{ stopped: "✖ ", needs: "! ", well: "" }[state]}${cluster.cluster} – raftcoord`;
}

// -- polling --------------------------------------------------------------------------------------------------------

async function look() {
  try {
    const cluster = await ask("/v1/cluster", { timeoutMs: PATIENCE_MS });
    answeredMs = Date.now();
    document.body.className = "";
    pages = cluster.pages;
    const asked = cluster.nodes[cluster.leader] || Object.values(cluster.nodes).find((node) => node.role);
    if (asked) setClock(asked.wall_ms);
    say($("cluster"), cluster.cluster);
    for (const head of document.querySelectorAll("th.acts")) head.hidden = !cluster.acts;
    add(cluster);
    setHasLeader(Boolean(cluster.leader));
    const needs = [...ofNodes(cluster), ...ofDamages(), ...ofBranches(cluster), ...(cluster.leader ? unread : [])];
    showState(cluster, needs);
    showNeeds(needs);
    showBacklog(cluster);
    showNodes(cluster);
    showParts(cluster, nowMs());
  } catch (error) {
    showNoData(error);
  }
}

function showNoData(error) {
  $("state").className = "stopped";
  document.body.className = "old";
  document.title = `? ${$("cluster").textContent || "no data"} – raftcoord`;
  say($("sentence"), "The state of the cluster is unknown.");
  const cause = error instanceof NoResponse ? "The node that serves this page does not respond." : `The request failed: ${endSentence(error.message)}`;
  const since = answeredMs ? ` The data below is from ${clockTime(answeredMs)}.` : "";
  const links = Object.keys(pages).filter((name) => pages[name] !== location.host).flatMap((name) => [" ", linkToNode(name)]);
  keep($("figures"), [cause + since, ...(links.length ? [" Open the dashboard of another node:", ...links] : [])]);
  add(null);
}

async function lookCloser() {
  // These requests cost the nodes more, so they are sent less often.
  const [late, damaged, participants] = await Promise.allSettled([ask("/v1/waiting"), ask("/v1/damages"), ask("/v1/participants")]);
  waiting = late.value ?? UNKNOWN_WAITS;
  if (damaged.value) damages = damaged.value.shown.filter((each) => !each.acknowledged_by);
  if (participants.value) known = participants.value.rows.map((each) => each.name);
  unread = [["waiting transactions", late.reason], ["damaged branches", damaged.reason]]
    .filter(([, error]) => error && !(error instanceof NoResponse && document.body.className === "old"))
    .map(([what, error]) => ({ what: `The ${what} could not be read:`, why: endSentence(error.message) }));
}

async function repeat(work, everyMs, hiddenMs) {
  let ranMs = -Infinity;
  for (;;) {
    const began = performance.now();
    if (!document.hidden || began - ranMs >= hiddenMs) {
      ranMs = began;
      await work();
    }
    await sleep(Math.max(100, everyMs - (performance.now() - began)));
  }
}

begin();
repeat(look, EVERY_MS, HIDDEN_MS);
repeat(lookCloser, SELDOM_MS, 10 * HIDDEN_MS);
