"""Card payments with Stripe as a step. It works with any framework."""

import stripe

import raftcoord

API_VERSION = "2026-08-26.dahlia"  # later versions lack payment_method_types

stripe.max_network_retries = 0  # the request is retried as a whole
# Use a shorter timeout than the transaction's.
stripe.default_http_client = stripe.RequestsClient(timeout=20)


class CardDeclined(raftcoord.Refused):
    status = 402


@raftcoord.step(name="stripe-charge")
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
            stripe_version=API_VERSION,
        )
    except stripe.CardError as error:
        raise CardDeclined(error.user_message) from error
    except stripe.InvalidRequestError as error:
        if error.param != "payment_method":
            raise
        raise CardDeclined("this payment method is not valid") from error
    except (stripe.RateLimitError, stripe.APIConnectionError, stripe.APIError) as error:
        raise raftcoord.Unavailable(f"the payment is unconfirmed: {error}") from error
    if intent.status != "succeeded":
        raise raftcoord.Unavailable(f"{intent.id} has the status {intent.status}")
    return intent.id


@charge.lookup
def find_charge(key, payment_method, cents):
    found = stripe.PaymentIntent.search(
        query=f"metadata['step']:'{key}'",
        stripe_version=API_VERSION,
    )
    return next((each.id for each in found.data if each.status == "succeeded"), None)


@charge.undo
def refund(key, intent_id):
    try:
        # Stripe refunds a payment in full only once. With the key, it would return a
        # stored error to every retry.
        stripe.Refund.create(payment_intent=intent_id, stripe_version=API_VERSION)
    except stripe.InvalidRequestError as error:
        if error.code != "charge_already_refunded":
            raise
