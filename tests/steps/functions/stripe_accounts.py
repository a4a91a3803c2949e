"""The example's mock of Stripe, with a separate account for each API key."""

import runpy
import threading
from http.server import HTTPServer
from typing import Any, Self

from tests.support.paths import ROOT

MOCK = runpy.run_path(str(ROOT / "docs" / "examples" / "stripe_shop" / "mock_stripe.py"))
CLIENT_SECRET = "pi_secret_for_the_browser"


class Account(MOCK["MockStripe"]):
    def charge(self, form: dict[str, str]) -> Any:
        response = super().charge(form)
        charge = {"object": "charge", "id": "ch_1", "payment_method_details": {"card": {"last4": "4242"}}}
        self.intents[-1].update(client_secret=CLIENT_SECRET, latest_charge=charge)
        return response


class Handler(MOCK["Handler"]):
    def parse_request(self) -> bool:
        is_valid = super().parse_request()
        self.server = self.server.accounts[self.headers["Authorization"].removeprefix("Bearer ")]
        return is_valid

    def log_message(self, *_: object) -> None:
        pass


class StripeAccounts(HTTPServer):
    def __init__(self, *keys: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.accounts = {key: Account() for key in keys}
        for account in self.accounts.values():
            account.server_close()  # this server receives their requests

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
