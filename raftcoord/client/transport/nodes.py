"""The nodes of one client: a link to each, and which of them is in use."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from raftcoord.client.transport.link import Link
from raftcoord.client.transport.runtime import Runtime
from raftcoord.client.transport.settings import ClientSettings


def _ignore_change() -> None:
    """The ``on_change`` of a client that does not follow the leader."""


class Nodes:
    """``links``: one for each address; none before ``begin``. ``in_use``: gets new requests.

    ``failing``: whether the last request that was tried at several nodes found none. ``is_round_robin``: whether each
    new request goes to the next node. ``on_change``: called after a request was answered by another node than the one
    in use. ``runtime``: the client's.
    """

    in_use: Link
    runtime: Runtime

    def __init__(self, settings: ClientSettings, rng: random.Random | None = None) -> None:
        self.cluster = settings.cluster
        self.advice = settings.advice
        self.links: Sequence[Link] = ()
        self.failing = False
        self.is_round_robin = False
        self.on_change: Callable[[], None] = _ignore_change
        self.rng = rng or settings.env.rng

    def begin(self, links: Sequence[Link], runtime: Runtime) -> None:
        """Start with a random one of ``links``."""
        self.links = links
        self.runtime = runtime
        self.in_use = self.rng.choice(links)

    def use(self, link: Link) -> None:
        """``link`` has just answered: use it."""
        self.failing = False
        if link is not self.in_use:
            self.in_use = link
            self.on_change()

    def next_round_robin(self, now: float) -> Link:
        """Switch to the next node that is connected and answers, and return it."""
        at = self.links.index(self.in_use) + 1
        for link in (*self.links[at:], *self.links[:at]):
            if link.ready is not None and link.suspect_until <= now:
                self.in_use = link
                break
        return self.in_use

    def lost_until_ms(self) -> int:
        """The time (Unix, ms) before which a recovery of the cluster may have lost decisions; 0 if no node
        reports one.
        """
        return max((link.lost_until_ms for link in self.links), default=0)

    def named(self, node_name: str) -> Link | None:
        """The link to the node of that name, which is learned from its hello."""
        return next((link for link in self.links if link.node == node_name), None)

    def in_order(self, last: Link | None) -> list[Link]:
        """The links in the order of trying: the one in use first, the silent ones late, ``last`` at the end."""
        now = self.runtime.time()
        links = list(self.links)
        self.rng.shuffle(links)
        links.sort(
            key=lambda link: (link is last, link.suspect_until > now, link is not self.in_use, link.ready is None)
        )
        return links
