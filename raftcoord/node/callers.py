"""The callers of a node: which branches they may ask for, and under which name their actions are recorded.

The table of operations (api/operations.py) defines which role may use which operation.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from raftcoord import limits
from raftcoord._internal.abort_reasons import is_presumed
from raftcoord.api.operations import INCLUDED, Operation
from raftcoord.errors import LocalProtocolError
from raftcoord.rpc.codes import unknown_method
from raftcoord.tls.principals import Principal, Role

_NAMES_AN_OPERATOR: Final = re.compile("recorded by |its lock .* was broken by ", re.DOTALL)
"""The beginnings of reasons that nodes record for an operator's action (core/tables/lost_range.py, locks.py)."""


class Caller(Protocol):
    """The client, participant or operator that sent a request."""

    @property
    def name(self) -> str:
        """The only branch that it may ask for, if it is a participant or a resolver; "" for any branch."""

    @property
    def principal(self) -> Principal | None:
        """The proven identity, or None without TLS."""

    @property
    def who(self) -> str:
        """A description for logs: the proven identity, or the name that the caller gave itself."""

    @property
    def gone(self) -> bool:
        """Whether the caller has disconnected."""

    @property
    def unread(self) -> bool:
        """Whether the caller has stopped reading its answers."""


OnAnswer = Callable[[Any], None]
"""Called once, with the answer or with the exception to report."""


def refusal(operations: Iterable[Operation[Any, Any]], method: str, principal: Principal) -> LocalProtocolError:
    """The error for a ``principal`` that may not use ``method``."""
    wanted = {role for each in operations for role, name in each.methods.items() if name == method}
    if not wanted:
        return LocalProtocolError(str(unknown_method(method)))
    roles = " or ".join(role.value for role in Role if wanted.intersection(INCLUDED[role]))
    elsewhere = ". Run the command in the directory of the authority" if principal.role is Role.NODE else ""
    return LocalProtocolError(
        f"{principal} may not ask for {method!r}, and nothing was done. This needs the role {roles}, from a "
        f"certificate or a token (raftcoord certs issue){elsewhere}"
    )


def own_branch(principal: Principal | None) -> str:
    """The only branch that ``principal`` may ask for; "" for any branch."""
    is_bound = principal is not None and principal.role in (Role.PARTICIPANT, Role.RESOLVER)
    return principal.name if principal is not None and is_bound else ""


def check_own(caller: Caller, branch: str) -> None:
    """Raise LocalProtocolError if ``caller`` may not ask for ``branch``; "" stands for all branches."""
    if caller.name and branch != caller.name:
        who = f"participant {caller.name!r}" if caller.principal is None else str(caller.principal)
        asked = f"branch {branch!r}" if branch else "all branches"
        raise LocalProtocolError(f"{who} asked for {asked}; it may ask for its own only")


def operator(caller: Caller) -> str:
    """The name of the operator who sent the request; "" if the caller has not proven to be an operator."""
    principal = caller.principal
    return principal.name if principal is not None and principal.role is Role.OPERATOR else ""


def signed(caller: Caller, claimed: str) -> str:
    """The name to record for an action: the proven one, followed by the given one in brackets if it is different."""
    proven = operator(caller)
    return f"{proven} ({claimed})"[: limits.WHO_LENGTH_MAX] if proven and proven != claimed else claimed


def reason_given(caller: Caller, text: str) -> str:
    """The reason to record for an abort that ``caller`` requested."""
    return text if caller.principal is None else own_words(caller.principal, text)


def own_words(who: object, text: str) -> str:
    """``text`` as a reason given by ``who``. If it looks like a reason recorded by a node, it is marked as
    a quotation.
    """
    if is_presumed(text) or _NAMES_AN_OPERATOR.match(text):
        return f"{who} says: {text}"[: limits.REASON_LENGTH_MAX]
    return text
