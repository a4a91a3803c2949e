"""The response to ``hand_over``, with which a client finishes a submit whose node is isolated."""

from typing import Any, NamedTuple


class Proposal(NamedTuple):
    """The decision that the isolated node has proposed, as wire values. ``decide`` validates them."""

    verdict: int
    branches: list[str]
    reason: str
    cause: str | None = None
    branch: str | None = None
    code: str | None = None
    results: dict[str, Any] | None = None


class HandOver(NamedTuple):
    """The state of a submit at the isolated node.

    Attributes:
        is_running: Whether that node still runs the transaction.
        proposal: Its decision, once the votes are counted.
        ticket: The number of the lock request that another node can continue, or 0.
    """

    is_running: bool
    proposal: Proposal | None = None
    ticket: int = 0

    def to_record(self) -> dict[str, Any]:
        """Return the response's wire form."""
        record: dict[str, Any] = {"running": self.is_running}
        if self.proposal is not None:
            record["proposal"] = list(self.proposal)
        if self.ticket:
            record["ticket"] = self.ticket
        return record

    @classmethod
    def from_record(cls, record: dict[str, Any]) -> HandOver:
        """Read a response, ignoring the fields of later releases."""
        values = record.get("proposal")
        proposal = Proposal(*values[: len(Proposal._fields)]) if values else None
        return cls(bool(record.get("running")), proposal, record.get("ticket", 0))
