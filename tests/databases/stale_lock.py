"""A stand-in for a lock whose holder has not detected that it is lost."""

from __future__ import annotations

from typing import NamedTuple


class HeldThen(NamedTuple):
    """A lock as a program knows it that was stopped just after it had checked the lock."""

    names: tuple[str, ...]
    token: int
