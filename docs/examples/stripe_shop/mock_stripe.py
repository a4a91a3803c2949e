"""A local stand-in for the three Stripe calls of payments.py. Run it with `python mock_stripe.py PORT`."""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlsplit


def error(status, kind, code, message, **more):
    return status, {"error": {"type": kind, "code": code, "message": message, **more}}


SERVER_ERROR = error(500, "api_error", None, "An unknown error occurred.")

API_VERSION = "2026-08-26.dahlia"
PARAMETERS = {  # those of this version that the mock implements
    "/v1/payment_intents": {
        "amount",
        "confirm",
        "currency",
        "error_on_requires_action",
        "metadata",
        "payment_method",
        "payment_method_types",
    },
    "/v1/payment_intents/search": {"query"},
    "/v1/refunds": {"payment_intent"},
}


def check_request(version, path, form):
    """Return the error for another API version or an unknown parameter, or None."""
    if version != API_VERSION:
        return error(400, "invalid_request_error", None, f"This mock has only the API version {API_VERSION}.")
    for field in form:
        name = field.partition("[")[0]
        if name not in PARAMETERS[path]:
            return error(400, "invalid_request_error", "parameter_unknown", f"Unknown parameter: {name}", param=name)
    return None


class MockStripe(HTTPServer):
    """``faults``: one for each of the next POSTs: None, "429", "500 before", "500 after" or "lost response"."""

    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), Handler)
        self.intents, self.refunded, self.responses, self.faults = [], [], {}, []
        self.search_lags = False

    def paid(self):
        return [
            each["id"] for each in self.intents if each["status"] == "succeeded" and each["id"] not in self.refunded
        ]

    def post(self, path, key, form):
        fault = self.faults.pop(0) if self.faults else None
        if fault == "429":  # the rate limit applies before the key is looked up
            return error(429, "invalid_request_error", "rate_limit", "Too many requests.")
        if key not in self.responses:  # errors are stored too
            action = {"/v1/payment_intents": self.charge, "/v1/refunds": self.refund}[path]
            response = SERVER_ERROR if fault == "500 before" else action(form)
            self.responses[key] = SERVER_ERROR if fault == "500 after" else response
        return None if fault == "lost response" else self.responses[key]

    def charge(self, form):
        if not form["payment_method"].startswith("pm_card_"):
            return error(
                400, "invalid_request_error", "resource_missing", "No such PaymentMethod", param="payment_method"
            )
        is_declined = "Declined" in form["payment_method"]
        intent = {
            "object": "payment_intent",
            "id": f"pi_{len(self.intents) + 1}",
            "status": "requires_payment_method" if is_declined else "succeeded",
            "metadata": {"step": form["metadata[step]"]},
        }
        self.intents.append(intent)
        return error(402, "card_error", "card_declined", "Your card was declined.") if is_declined else (200, intent)

    def refund(self, form):
        if form["payment_intent"] in self.refunded:
            return error(400, "invalid_request_error", "charge_already_refunded", "The charge is already refunded.")
        if form["payment_intent"] not in self.paid():
            return error(400, "invalid_request_error", None, "There is no successful charge to refund.")
        self.refunded.append(form["payment_intent"])
        return 200, {"object": "refund", "id": f"re_{len(self.refunded)}", "status": "succeeded"}

    def search(self, query):
        found = [each for each in self.intents if query == f"metadata['step']:'{each['metadata']['step']}'"]
        return 200, {"object": "search_result", "data": [] if self.search_lags else found, "has_more": False}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        form = dict(parse_qsl(url.query))
        response = check_request(self.headers["Stripe-Version"], url.path, form) or self.server.search(form["query"])
        self.send(*response)

    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if refusal := check_request(self.headers["Stripe-Version"], self.path, form):
            self.send(*refusal)
        elif response := self.server.post(self.path, self.headers["Idempotency-Key"] or object(), form):
            self.send(*response)

    def send(self, status, body):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


if __name__ == "__main__":
    MockStripe(int(sys.argv[1])).serve_forever()
