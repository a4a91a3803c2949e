"""Refuses a transaction that starts inside another one, or inside a participant's function.

It would stay committed after the rollback of the outer one, and a retry would commit it again. An asyncio task inherits
the enclosures that are open at its start, and is free of them once they have closed.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, Token
from dataclasses import dataclass
from typing import Final
from weakref import ref

from raftcoord._internal import portable
from raftcoord._internal.starlette_responses import ResponseWatch
from raftcoord.errors import LocalProtocolError


@dataclass(eq=False)
class Enclosure:
    """Code that can be rolled back or repeated, and therefore must not start a transaction while ``is_open``."""

    description: str = "another transaction, because it would stay committed after a rollback and repeat in a retry"
    remedy: str = "Do this work in the outer transaction, for example with tx.call, or after it"
    allows_keys: bool = False
    is_open: bool = False
    response_watch: ResponseWatch | None = None
    """Set for a ``with`` block, which can stay open after a web response. Transactions may then start inside it."""

    @property
    def has_responded(self) -> bool:
        return self.response_watch is not None and self.response_watch.has_responded

    def enter(self) -> None:
        """Make this enclose the current context, until it is closed or garbage-collected."""
        others = [each for each in _list_enclosures() if each is not self]
        _enclosures.set(tuple(map(ref, (*others, self))))


_enclosures: Final[ContextVar[tuple[ref[Enclosure], ...]]] = ContextVar("raftcoord_enclosures", default=())
"""This context's enclosures, oldest first."""

_function: Final[ContextVar[Enclosure | None]] = ContextVar("raftcoord_function", default=None)
"""The enclosure of the participant's function that this context runs. ``separately`` does not hide it."""


def is_in_participant() -> bool:
    """Return whether the caller runs inside a participant's function."""
    return (function := _function.get()) is not None and function.is_open


def enclose_like(caller: Context) -> None:
    """Give the current context the enclosures of ``caller``, for which it runs a participant's function."""
    _enclosures.set(caller.get(_enclosures, ()))
    _function.set(caller.get(_function))


def _list_enclosures() -> list[Enclosure]:
    return [enclosure for each in _enclosures.get() if (enclosure := each()) is not None and enclosure.is_open]


def refuse_if_nested(what: str, *, has_key: bool = False, own: Enclosure | None = None) -> None:
    """Raise LocalProtocolError if the caller must not start a transaction. ``what`` names it, as in "submit()"."""
    for enclosure in reversed(_list_enclosures()):
        if enclosure is not own and not enclosure.has_responded and not (has_key and enclosure.allows_keys):
            raise LocalProtocolError(
                f"{what} cannot start inside {enclosure.description}. Nothing was done. {enclosure.remedy}. If you "
                "want an independent transaction, start it inside `with raftcoord.separately():`"
            )


class FunctionEnclosure(Enclosure):
    """A context manager that runs a participant's function inside this enclosure only."""

    def __enter__(self) -> None:
        self._token = _enclosures.set((ref(self),))
        _function.set(self)
        self.is_open = True

    def __exit__(self, *_: object) -> None:
        self.is_open = False
        _restore(self._token)


@contextmanager
def separately() -> Iterator[None]:
    """Allow independent transactions inside a transaction, or inside a participant's function.

    Without it, they raise LocalProtocolError. Such a transaction stays committed if the outer one is rolled back. It
    runs again if the outer one is retried, unless it has its own key. It needs its own connections, and must not use
    rows that the outer transaction has locked.

    Use a plain ``with`` in asynchronous code too. It also applies to the asyncio tasks that start inside it. Django's
    ``atomic`` still creates a savepoint there, because it shares the outer block's connections.

    Example:
        def buy(tx):
            with raftcoord.separately():
                client.submit({"audit": {"event": "purchase attempted"}})
            return tx.call("warehouse", {"item": "tea"})
    """
    token = _enclosures.set(())
    try:
        yield
    finally:
        _restore(token)


def _restore(token: Token[tuple[ref[Enclosure], ...]]) -> None:
    try:  # noqa: SIM105 - this runs for each of a participant's requests, and suppress is slow
        _enclosures.reset(token)
    except ValueError:  # the garbage collector closes a coroutine in any context
        pass


def _leave_enclosures() -> None:
    _enclosures.set(())


portable.at_fork(after_in_child=_leave_enclosures)  # the parent's blocks never end in the child
