"""The Stripe step for a shop with many merchants. docs/guides/payments.md has shop/merchants.py and the view."""

import stripe
from shop.merchants import merchant

import raftcoord

API_VERSION = "2026-08-26.dahlia"  # later versions lack payment_method_types


class CardDeclined(raftcoord.Refused):
    status = 402


def to_result(intent):
    return intent.to_dict() | {"client_secret": None}


@raftcoord.step(name="merchant-charge")
def charge(key, payment_method, cents):
    try:
        intent = stripe.PaymentIntent.create(
            amount=cents,
            currency="usd",
            payment_method=payment_method,
            payment_method_types=["card"],
            confirm=True,
            error_on_requires_action=True,
            metadata={"step": key},
            idempotency_key=key,
            api_key=merchant.get().stripe_key,
            stripe_version=API_VERSION,
        )
    except stripe.CardError as error:
        raise CardDeclined(error.user_message) from error
    if intent.status != "succeeded":
        raise raftcoord.Unavailable(f"{intent.id} has the status {intent.status}")
    return to_result(intent)


@charge.lookup
def find_charge(key, payment_method, cents):
    found = stripe.PaymentIntent.search(
        query=f"metadata['step']:'{key}'",
        api_key=merchant.get().stripe_key,
        stripe_version=API_VERSION,
    )
    paid = (each for each in found.data if each.status == "succeeded")
    return next(map(to_result, paid), None)


@charge.undo
def refund(key, intent):
    try:
        stripe.Refund.create(
            payment_intent=intent["id"],
            api_key=merchant.get().stripe_key,
            stripe_version=API_VERSION,
        )
    except stripe.InvalidRequestError as error:
        if error.code != "charge_already_refunded":
            raise
