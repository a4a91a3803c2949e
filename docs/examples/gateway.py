"""Turns a submit with a key into an HTTP status and a response body; see "Web forms" in docs/reference/submit.md."""

from raftcoord import InDoubt, KeyReused, Overloaded, Unavailable


def create_order(client, customer, key, body):
    payloads = {"orders": body, "seats": body["seat"]}
    try:
        outcome = client.submit(payloads, key=f"order {customer!r} {key}", results=True)
    except KeyReused:
        return 422, {"error": "the key belongs to another order"}
    except InDoubt, Overloaded, Unavailable:
        return 503, {"error": "repeat the request with the same key"}
    if not outcome:
        return 422, {"error": outcome.reason}
    return 201, outcome.results["orders"]
