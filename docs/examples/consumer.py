"""Pays each message of a broker once. docs/reference/submit.md describes how to run it."""

from set_aside import set_aside

from raftcoord.errors import DecisionLost, ForgottenTxid, KeyReused


def consume(client, messages):
    for message in messages:
        pay(client, message)
        message.ack()


def pay(client, message):
    payloads = {"bank": [{"op": "add", "key": "alice", "amount": -message.amount, "min": 0}]}
    key = f"pay {message.id}"
    try:
        outcome = client.submit(payloads, key=key, created_ms=message.created_ms)
    except (DecisionLost, ForgottenTxid, KeyReused) as error:
        path = "reused-keys.jsonl" if isinstance(error, KeyReused) else "set-aside.jsonl"
        set_aside(path, {"key": key, "created_ms": message.created_ms, "branches": payloads})
        print(f"{key} is set aside: {error}", flush=True)
        return
    if outcome:
        print(f"{key} is committed: {outcome.txid}", flush=True)
    else:
        print(f"{key} is refused: {outcome.reason}", flush=True)
