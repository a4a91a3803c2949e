"""Values like those that providers' SDKs return."""

import threading
from typing import Any

import pydantic


class Payout(pydantic.BaseModel, extra="allow"):
    cents: int


class Payment(dict[str, Any]):
    __getattr__ = dict.__getitem__


class Response(Payment):
    """Has private state, like the objects of Stripe's SDK."""

    def __init__(self, **items: Any) -> None:
        super().__init__(items)
        self.api_key, self._lock = "sk_secret", threading.Lock()


def payout(currency: str) -> Payout:
    return Payout.model_validate({"cents": 950, "currency": currency})
