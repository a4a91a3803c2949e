"""The state shared by a client's joined calls and requests, created on first use."""

import threading
from typing import Final

from raftcoord.client.txn.joined.admission import ResolverCheck
from raftcoord.client.txn.joined.hooks import WaitingHooks
from raftcoord.client.txn.joined.keys import TicketKeys
from raftcoord.client.txn.services import ClientServices
from raftcoord.databases.owners import Owner

_creating: Final = threading.Lock()


class JoinState:
    def __init__(self, services: ClientServices) -> None:
        self._side_channel = services.side_channel
        self._resources = () if services.settings.home is None else services.settings.home.resources
        self._admissions: dict[Owner, ResolverCheck] = {}
        self.keys = TicketKeys(services.side_channel)
        self.hooks = WaitingHooks(services.side_channel)

    def get_resolver_check(self, owner: Owner) -> ResolverCheck:
        """Return the cached resolver check for ``owner``. Raises ConfigError."""
        known = self._admissions
        return known.get(owner) or known.setdefault(owner, ResolverCheck(owner, self._resources, self._side_channel))

    def close(self) -> None:
        self.hooks.close()


def get_join_state(services: ClientServices) -> JoinState:
    settings = services.settings
    if settings.joined is None:
        with _creating:
            settings.joined = settings.joined or JoinState(services)
    found: JoinState = settings.joined
    return found
