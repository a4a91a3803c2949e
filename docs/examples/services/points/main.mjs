// The loyalty points service, for Node.js 26 or newer and PostgreSQL. Start it with `python run.py --points URL`.
import http from "node:http";
import { json } from "node:stream/consumers";
import pg from "pg";
import { joiner } from "./join.mjs";

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL, connectionTimeoutMillis: 5000 });
pool.on("error", () => {}).on("connect", (db) => db.on("error", () => {})); // the next query reports a lost connection
const join = joiner("points", pool, process.env.NODES.split(","), process.env.NODE_SECRET);

async function award(db, order) {
  if (typeof order?.id !== "string" || !Number.isInteger(order.count)) return { status: 400, detail: "not an order" };
  await db.query("INSERT INTO points VALUES ($1, $2)", [order.id, order.count]);
  return order.count > 100 ? { status: 409, detail: "an order can earn at most 100 points" } : { status: 200 };
}

http.createServer(async (request, response) => {
  const view = async (db) => award(db, await json(request).catch(() => null));
  const { status, receipt, detail } = await join(request.headers["raftcoord-transaction"], view);
  const headers = { "Raftcoord-Receipt": receipt, "Cache-Control": "no-store", "Content-Type": "application/json" };
  response.writeHead(status, headers).end(JSON.stringify({ detail }));
}).listen(Number(process.env.PORT), "127.0.0.1");
