"""Idempotency keys for Django's views, which require a UUID from a caller who is not logged in."""

from uuid import NAMESPACE_URL, uuid5


def uuid_for(name: object) -> str:
    """Return the same UUID for each call with this name."""
    return str(uuid5(NAMESPACE_URL, str(name)))
