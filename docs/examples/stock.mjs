// Stock as a participant, in Node.js 26 or newer, without any package.
//
//     node stock.mjs 8081 stock.log
//
// The state is in memory. Each change is a line of the log, which is on the disk before anything is answered, and is read again
// at the start. JavaScript runs one request at a time between two awaits, so that no lock is needed. The log grows for ever here.

import { createHmac, timingSafeEqual } from "node:crypto";
import { closeSync, existsSync, fsyncSync, openSync, readFileSync, truncateSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { dirname, resolve } from "node:path";

const [port, path] = process.argv.slice(2);
const secret = process.env.RAFTCOORD_PARTICIPANT_SECRET ?? "";
const stock = new Map([["tea", { free: 1_000_000, taken: 0 }], ["coffee", { free: 0, taken: 0 }]]);
const branches = new Map(); // txid -> { state, payload, parcel }
const joined = {};

// -- what is reserved, confirmed and cancelled: {"name": "tea", "amount": 2}

function refusal({ name, amount }) {
  if (!stock.has(name)) return { code: "unknown-item", reason: `there is no ${name}` };
  if (!Number.isSafeInteger(amount) || amount <= 0) return { code: "bad-amount", reason: "amount must be a whole number from 1 on" };
  if (stock.get(name).free < amount) return { code: "sold-out", reason: `there are not ${amount} of ${name}` };
}

const work = {
  prepared: ({ name, amount }) => { stock.get(name).free -= amount; },
  committed: ({ name, amount }) => { stock.get(name).taken += amount; },
  aborted: ({ name, amount }) => { stock.get(name).free += amount; },
};

// -- the log

function apply(entry) {
  if (entry.joined) {
    Object.assign(joined, entry.joined);
    return;
  }
  const branch = { ...branches.get(entry.txid), ...entry };
  if (branch.payload) work[branch.state](branch.payload);
  branches.set(entry.txid, branch);
}

if (existsSync(path)) {
  const text = readFileSync(path);
  const whole = text.lastIndexOf("\n") + 1; // a crash may have cut the last line, which was not answered
  truncateSync(path, whole);
  text.subarray(0, whole).toString().split("\n").filter(Boolean).forEach((line) => apply(JSON.parse(line)));
}
const log = openSync(path, "a");
const directory = openSync(dirname(resolve(path)), "r");
fsyncSync(directory);
closeSync(directory);

// Do not catch this function's errors. The process must exit, so that its next start removes a partly written line.
function write(entry) {
  writeFileSync(log, JSON.stringify(entry) + "\n"); // on a full disk, writeSync would write a part without an error
  fsyncSync(log);
  apply(entry);
}

// -- what a participant owes

function prepare(txid, payload) {
  const known = branches.get(txid);
  if (known) {
    const same = known.state === "prepared" && text(known.payload) === text(payload);
    return same ? yes(known) : { vote: "no", reason: `${txid} is ${known.state} here: use a new txid` };
  }
  const refused = payload?.constructor === Object ? refusal(payload) : { reason: 'write {"name": "tea", "amount": 2}' };
  if (refused) return { vote: "no", ...refused };
  write({ txid, state: "prepared", payload, parcel: branches.size + 1 });
  return yes(branches.get(txid));
}

const yes = ({ parcel }) => ({ vote: "yes", result: { parcel } }); // a program that has called this gets the result

const text = (payload) => JSON.stringify(payload, Object.keys(payload ?? {}).sort());

function end(txid, outcome) {
  const state = branches.get(txid)?.state ?? "unknown";
  if (state === "prepared" || (state === "unknown" && outcome === "aborted")) {
    write({ txid, state: outcome });
    return { state: outcome };
  }
  return { state };
}

function join(given) {
  const news = Object.fromEntries(Object.entries(given).filter(([name]) => !(name in joined)));
  if (Object.keys(news).length) write({ joined: news });
  return joined;
}

// An item of Raftcoord-Expect. One is missing if the log was emptied, replaced or restored.
function has(item) {
  const [kind, value] = item.split(":");
  if (kind === "identity") return joined.identity === value;
  return kind === "committed" ? branches.get(value)?.state === "committed" : branches.has(value);
}

const routes = {
  "POST /tcc/prepare": ({ txid, payload }) => ({ txid, ...prepare(txid, payload) }),
  "POST /tcc/commit": ({ txid }) => ({ txid, ...end(txid, "committed") }),
  "POST /tcc/abort": ({ txid }) => ({ txid, ...end(txid, "aborted") }),
  "POST /tcc/join": join,
  "GET /tcc/prepared": () => ({
    identity: joined.identity,
    prepared: [...branches].filter(([, { state }]) => state === "prepared").map(([txid]) => txid),
  }),
};

// -- HTTP

function isSigned(request, body) {
  const time = request.headers["raftcoord-time"] ?? "0";
  const known = Buffer.from(request.headers["raftcoord-signature"] ?? "", "hex");
  const right = createHmac("sha256", secret).update(`${request.method}\n${request.url}\n${time}\n`).update(body).digest();
  return !secret || (known.length === right.length && timingSafeEqual(known, right) && Math.abs(Date.now() / 1000 - time) < 300);
}

function parseObject(body) {
  try {
    const value = body.length ? JSON.parse(body) : {};
    return value?.constructor === Object ? value : undefined;
  } catch {
    return undefined;
  }
}

createServer(async (request, response) => {
  const chunks = [];
  try {
    for await (const chunk of request) chunks.push(chunk);
  } catch {
    return; // the caller has disconnected
  }
  const body = Buffer.concat(chunks);
  const answer = (status, value) => {
    response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(value));
  };
  const route = routes[`${request.method} ${request.url}`];
  if (request.url === "/report") {
    answer(200, { taken: Object.fromEntries([...stock].flatMap(([name, { taken }]) => (taken ? [[name, taken]] : []))) });
  } else if (!isSigned(request, body)) {
    answer(401, { error: "the signature is wrong, or too old" });
  } else if (!route) {
    answer(404, { error: "there is no such path" });
  } else {
    const fields = parseObject(body);
    const expected = request.headers["raftcoord-expect"]?.split(" ");
    const missing = expected?.filter((item) => !has(item));
    if (!fields) answer(400, { error: "the body must be a JSON object" });
    else if (missing?.length) answer(412, { missing });
    else answer(200, { ...route(fields), ...(expected && { checked: true }) });
  }
}).listen(Number(port), "127.0.0.1");
