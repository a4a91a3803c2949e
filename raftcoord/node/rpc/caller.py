"""The caller of the requests that arrive on one connection to the client port."""

from typing import Final

from raftcoord.api.messages.client_tags import make_client_tag
from raftcoord.errors import LocalProtocolError
from raftcoord.node.access.callers import RepeatWait, get_allowed_branch
from raftcoord.node.handlers.requests import OperationHandler
from raftcoord.node.participants.sessions import ParticipantSession
from raftcoord.rpc.connection import Connection
from raftcoord.tls.principals import Principal

CLAIMED_NAME_LENGTH_MAX: Final = 64


class RpcCaller:
    """A caller on a connection. ``methods`` has the handlers that it may use; ``principal`` is None without TLS."""

    __slots__ = ("_claimed_name", "_conn", "client_tag", "methods", "name", "principal", "refusal", "session", "token")

    repeat_wait = RepeatWait.IN_CALLER

    def __init__(
        self,
        conn: Connection,
        methods: dict[str, OperationHandler],
        principal: Principal | None,
        session: ParticipantSession | None = None,
        claimed_name: object = "",
    ) -> None:
        """``claimed_name`` is the name that the client gave in its hello."""
        self._conn = conn
        self._claimed_name = claimed_name[:CLAIMED_NAME_LENGTH_MAX] if type(claimed_name) is str else ""
        self.client_tag = make_client_tag(str(principal or conn.peername))
        self.methods = methods
        self.principal = principal
        self.token = ""
        """With TLS, the digest of the caller's token; without, the secret that it presented. Otherwise ""."""
        self.session = session
        self.refusal: LocalProtocolError | None = None
        """The error for every request of a client that is too old or lacks the secret."""
        self.name = get_allowed_branch(principal) if session is None else session.name

    @property
    def who(self) -> str:
        return f"{self.principal or self._claimed_name or 'a client'} at {self._conn.peername}"

    @property
    def gone(self) -> bool:
        return self._conn.closed

    @property
    def unread(self) -> bool:
        return self._conn.paused

    @property
    def request_kib(self) -> int:
        """The size of the request that is being handled (KiB, rounded up)."""
        return self._conn.intake.cost
