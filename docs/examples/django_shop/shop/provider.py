"""The client of the payment and mail provider. Replace it with your provider's library."""

import json
import os
from urllib.request import ProxyHandler, Request, build_opener

URL = os.environ.get("PROVIDER_URL", "http://127.0.0.1:8100")
_http = build_opener(ProxyHandler({}))


def _post(path, key, **body):
    request = Request(f"{URL}/{path}", json.dumps(body).encode(), {"Idempotency-Key": key})
    with _http.open(request, timeout=5) as response:
        return json.load(response)


def charge(card, cents, idempotency_key):
    """The id of the charge, or None if the card is declined."""
    return _post("charge", idempotency_key, card=card, cents=cents)


def refund(charge_id, idempotency_key):
    _post("refund", idempotency_key, charge=charge_id)


def mail(order, idempotency_key):
    _post("mail", idempotency_key, order=order)
