"""A stand-in for a lock whose holder has not detected that it is lost."""

from typing import NamedTuple


class StaleLock(NamedTuple):
    """A lock whose holder was suspended right after checking it, and so still considers it valid."""

    names: tuple[str, ...]
    token: int
