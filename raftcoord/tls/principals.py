"""Principals: a role and a name, such as ``operator:ann``, that a certificate or a token proves.

In a certificate, the principal is a URI among the alternative names: ``raftcoord://CLUSTER/ROLE/NAME``. It contains the
cluster, so that one authority can serve several clusters.
"""

import enum
import getpass
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple, Self

from raftcoord.errors import LocalProtocolError, NotTrusted
from raftcoord.types import validate_name

_SCHEME: Final = "raftcoord://"


class Role(enum.Enum):
    """The role of a principal. The table of operations (api/operations.py) has the privileges of each role."""

    CLIENT = "client"
    PARTICIPANT = "participant"
    RESOLVER = "resolver"
    OPERATOR = "operator"
    OBSERVER = "observer"
    NODE = "node"


class Principal(NamedTuple):
    """An authenticated identity. For participants, resolvers and nodes, ``name`` is their name in the cluster."""

    role: Role
    name: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a principal in the form ROLE:NAME. Raises LocalProtocolError."""
        role, colon, name = text.partition(":")
        roles = {each.value: each for each in Role}
        if not colon or role not in roles:
            raise LocalProtocolError(f"{text[:80]!r} is incomplete: write ROLE:NAME, where ROLE is {', '.join(roles)}")
        return cls(roles[role], validate_name(name, role))

    def __str__(self) -> str:
        return f"{self.role.value}:{self.name}"

    def uri(self, cluster: str) -> str:
        """Return the URI that identifies this principal in a certificate."""
        return f"{_SCHEME}{cluster}/{self.role.value}/{self.name}"


class VerifiedIdentity(NamedTuple):
    """The identity from a verified certificate.

    ``issuer`` is the authority's name, ``expires_s`` a Unix time, and ``serial`` the certificate's id (see issued.py).
    ``overdue_s`` is 0 if raftcoord's own authority issued the certificate. Otherwise, it is the Unix time by which the
    external issuer should have renewed it.
    """

    principal: Principal
    issuer: str
    expires_s: float
    serial: str
    overdue_s: float = 0.0


def current_user_name() -> str:
    """Return the current user's login name in lower case, or "admin" if it is missing or not a valid principal name."""
    try:
        return validate_name(getpass.getuser().lower(), "user")
    except LocalProtocolError, OSError, KeyError:  # getpass raises the last two if the user has no name
        return "admin"


def extract_principal(certificate: Mapping[str, Any]) -> tuple[Principal, str]:
    """Extract the principal and cluster from a certificate parsed by ``ssl``. Raises NotTrusted if it names none."""
    found: Iterable[tuple[str, str]] = certificate.get("subjectAltName", ())
    uris = [value for kind, value in found if kind == "URI" and value.startswith(_SCHEME)]
    if len(uris) == 1:
        parts = uris[0].removeprefix(_SCHEME).split("/")
        if len(parts) == 3:
            cluster, role, name = parts
            try:
                return Principal.parse(f"{role}:{name}"), cluster
            except LocalProtocolError:
                pass
    raise NotTrusted(
        f"its certificate does not name a principal: it needs one URI, such as {_SCHEME}CLUSTER/client/NAME; issue it "
        "with `raftcoord certs issue`, or add the URI to `uris` in cert-manager"
    )
