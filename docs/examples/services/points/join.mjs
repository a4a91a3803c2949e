// Joins a caller's transaction, as docs/reference/tickets.md describes. A resolver commits or rolls back the branch.
import { createHash, createHmac, timingSafeEqual } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const ID = "([0-9a-f]{16})", NAME = "[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?";
const FIELDS = ["1", ID, "([0-9a-f]{12}7[0-9a-f]{3}[89ab][0-9a-f]{15})", ID, `(${NAME})`, "(0|[1-9][0-9]{0,14})", "([1-9][0-9]{0,5})",
  `((?:${NAME}(?:\\+${NAME}){0,30})?)`];
const TICKET = new RegExp(`^(${FIELDS.join("\\.")})\\.([0-9a-f]{64})$`);

class Invalid extends Error {}

// Returns join(header, view). view(db) returns an object with an HTTP status, and join adds the receipt to it.
// `token` is the secret of a local node.
export function joiner(resource, pool, nodes, token) {
  const keys = new Map();
  let fetching, cluster, servedUntil = 0, usual = { age: 0, at: -Infinity };

  async function askAll(operation, body = {}) {
    const headers = { "Content-Type": "application/json", Authorization: `Bearer ${token}` };
    const options = { method: "POST", body: JSON.stringify(body), headers };
    const ask = (node) => fetch(`${node}/v1/${operation}`, { ...options, signal: AbortSignal.timeout(1000) })
      .then((response) => (response.ok ? response.json() : null)).catch(() => null);
    return (await Promise.all(nodes.map(ask))).filter(Boolean);
  }

  async function keyOf(id) {
    for (const [each, { until }] of keys) if (until < performance.now()) keys.delete(each);
    if (!keys.has(id)) {
      await (fetching ??= sleep(200).then(async () => { // invented ids must not flood the nodes
        fetching = null;
        for (const each of (await askAll("ticket_key")).flatMap((answer) => answer.valid)) {
          keys.set(each.id, { key: each.key, until: performance.now() + each.left_ms });
        }
      }));
    }
    return keys.get(id)?.key;
  }

  async function checkResolver() {
    if (performance.now() < servedUntil) return;
    const answers = await askAll("node");
    cluster ||= answers.find((node) => /^[0-9a-f]+$/.test(node.cluster))?.cluster;
    const reports = answers.filter((node) => node.cluster === cluster).flatMap((node) => node.reports ?? [])
      .filter((each) => each.branch === resource && each.ago_ms < 10000 && each.reporter.startsWith("da7aba5e"));
    const databases = new Set(reports.map((each) => each.reporter.slice(8, 20)));
    if (databases.size > 1) throw new Invalid(`resolvers use the name ${resource} for different databases`);
    const { rows } = await pool.query(
      `SELECT lpad(to_hex(round((extract(epoch FROM at) * 1000)::float8)::bigint), 12, '0') AS id
       FROM raftcoord.marks WHERE gid = $1`, [`is.${cluster}.${resource}`]);
    if (!databases.has(rows[0]?.id) || reports.every((each) => each.trouble)) {
      throw new Error(`no resolver reports this database as ${resource}`);
    }
    const flag = `joins.${cluster}.${resource}`;
    await pool.query("INSERT INTO raftcoord.marks (gid) VALUES ($1) ON CONFLICT DO NOTHING", [flag]);
    servedUntil = performance.now() + 2000;
  }

  // The smallest recent age of a ticket estimates the difference between the clocks.
  async function checkUndecided(txid, arrival) {
    if (Math.max(0, arrival.age - usual.age) + performance.now() - arrival.at > 250) {
      const rows = await askAll("show", { txid });
      if (rows.some((row) => row.state && row.state !== "UNDECIDED")) throw new Error("the transaction has already ended");
    }
    if (arrival.age <= usual.age || arrival.at - usual.at > 60000) usual = arrival;
  }

  async function runBranch(gid, leftMs, view, check) {
    const lock = BigInt(`0x${createHash("sha256").update(gid).digest("hex").slice(0, 14)}`);
    const db = await pool.connect();
    try {
      await check();
      await db.query(`BEGIN; SET LOCAL joined.gid = '${gid}'; SET LOCAL statement_timeout = ${leftMs};
        SET LOCAL idle_in_transaction_session_timeout = ${leftMs}`);
      const claim = await db.query(`INSERT INTO raftcoord.marks (gid) SELECT '${gid}'
        WHERE pg_try_advisory_xact_lock(${lock}) ON CONFLICT DO NOTHING`);
      if (claim.rowCount !== 1) throw new Error("another request has already joined this transaction");
      const result = await view(db);
      if (result.status >= 300 && result.status < 400) throw new Invalid("a joined view must not redirect");
      if (result.status < 400) await check();
      // The SELECT fails if the view has swallowed an error or ended the transaction. PREPARE would not.
      await db.query(result.status < 400
        ? `SELECT 1 / (current_setting('joined.gid') = '${gid}')::int; PREPARE TRANSACTION '${gid}'` : "ROLLBACK");
      db.release();
      return result;
    } catch (error) {
      db.release(true); // close it; a prepared branch with this gid may belong to a duplicate
      throw error;
    }
  }

  return async function join(header = "", view) {
    const found = header.length <= 1300 && TICKET.exec(header);
    if (!found) return { status: 403, receipt: "- invalid" };
    const [, content, keyId, txid, call, name, sentMs, leftMs, used, signature] = found;
    const arrival = { age: Date.now() - Number(sentMs), at: performance.now() };
    try {
      if (Date.now() > Number(sentMs) + Number(leftMs) + 30000) throw new Invalid("the ticket has expired");
      const key = await keyOf(keyId);
      if (!key) return { status: 503, receipt: `${call} unknown-key` };
      const expected = createHmac("sha256", key).update(content).digest();
      if (!timingSafeEqual(expected, Buffer.from(signature, "hex"))) throw new Invalid("the signature is wrong");
      if (name !== resource || used.split("+").includes(name)) throw new Invalid("the ticket is for another service");
      await checkResolver();
      const gid = `rc1.${cluster}.${txid}.${resource}`;
      const result = await runBranch(gid, leftMs, view, () => checkUndecided(txid, arrival));
      const isRefusal = result.status < 500 && ![408, 429].includes(result.status);
      const state = result.status < 400 ? `prepared ${resource}` : isRefusal ? "declined" : "failed";
      return { ...result, receipt: `${call} ${state}` };
    } catch (error) {
      console.error(`transaction ${txid}: ${error.message}`);
      if (error instanceof Invalid) return { status: 403, receipt: `${call} invalid` };
      return { status: 503, receipt: `${call} failed` };
    }
  };
}
