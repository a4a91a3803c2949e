// Submits one transfer with the generated types: transfer URL KEY CREATED_MS AMOUNT.
import createClient from "openapi-fetch";
import type { paths } from "./client.js";

const [baseUrl, key, createdMs, amount] = process.argv.slice(2);
const { data, error, response } = await createClient<paths>({ baseUrl }).POST("/v1/submit", {
  body: {
    key,
    created_ms: Number(createdMs),
    payloads: {
      "bank-a": [{ op: "add", key: "alice", amount: -Number(amount), min: 0 }],
      "bank-b": [{ op: "add", key: "bob", amount: Number(amount) }],
    },
  },
});
console.log(`${response.status} ${data ? data.state : error.error}`);
