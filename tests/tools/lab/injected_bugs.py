"""Common mistakes in commit protocols, each with a seed that exposes it."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from raftcoord.tools.lab.catalog import PROTOCOLS, CommitProtocol
from raftcoord.tools.lab.machine import (
    ABORTED,
    COMMITTED,
    INITIAL,
    PATIENCE_S,
    RETRY_S,
    Says,
    SiteMachine,
    Sites,
    TableMachine,
    Transition,
    Whom,
)
from raftcoord.tools.lab.protocols import decentralised, paxos_commit, three_phase, two_phase
from raftcoord.tools.lab.scenario import FAULTS

ALL = tuple(FAULTS)
CRASHES = ("kill", "power", "outage")


class Mistake(NamedTuple):
    protocol: CommitProtocol
    seed: int
    faults: Sequence[str]

    @property
    def right(self) -> CommitProtocol:
        """The same protocol without the mistake."""
        return PROTOCOLS[self.protocol.name]


def with_row(name: str, role: str, key: tuple[str, str], row: Transition) -> CommitProtocol:
    protocol = PROTOCOLS[name]
    assert key in protocol.tables[role]
    return protocol._replace(tables={**protocol.tables, role: {**protocol.tables[role], key: row}})


def with_acceptors(**methods: Callable[..., Any]) -> CommitProtocol:
    assert all(hasattr(paxos_commit.PaxosSite, name) for name in methods)
    careless = type("CarelessSite", (paxos_commit.PaxosSite,), methods)

    def make(sites: Sites, me: str, can_commit: bool) -> SiteMachine:
        if me in sites.participants:
            return TableMachine(paxos_commit.PARTICIPANT, sites, me, can_commit=can_commit)
        made: SiteMachine = careless(sites, me)
        return made

    return PROTOCOLS["paxos-commit"]._replace(make=make)


def _no_for_all(site: Any) -> dict[str, str]:
    return dict.fromkeys(site._sites.participants, "no")


def _one_is_enough(_: Any, some: Iterable[object]) -> bool:
    return len(list(some)) > 0


_ABORT_ALONE = Transition(ABORTED, log="forced")
_COMMIT = Says("commit", Whom.PARTICIPANTS, awaits="ack")
_BE_WAITING = Says("be waiting", Whom.PEERS, awaits="so be it")

CONTRADICTING = {
    "a participant in doubt decides alone": Mistake(
        with_row("2pc", "participant", (two_phase.PREPARED, "timeout"), _ABORT_ALONE), 0, ALL
    ),
    "a missing vote is taken for a yes": Mistake(
        with_row(
            "2pc", "coordinator", (two_phase.COLLECTING, "timeout"), Transition(COMMITTED, _COMMIT, "forced", 0.5)
        ),
        19,
        ALL,
    ),
    "a backup aborts after the precommit": Mistake(
        with_row(
            "3pc",
            "participant",
            (three_phase.PRECOMMITTED, "my turn"),
            Transition(three_phase.ABORTING, _BE_WAITING, waits_s=RETRY_S),
        ),
        51,
        CRASHES,
    ),
    "a voter that misses a vote aborts": Mistake(
        with_row("d2cp", "participant", (decentralised.VOTED, "timeout"), _ABORT_ALONE), 2, ALL
    ),
    "a new leader does not propose what was accepted": Mistake(
        with_acceptors(_choose_votes_to_propose=_no_for_all), 0, ALL
    ),
    "one acceptor is taken for a majority": Mistake(with_acceptors(_is_majority=_one_is_enough), 0, ALL),
}

UNFORCED_COMMIT = with_row(
    "2pc", "coordinator", (two_phase.COLLECTING, "all yes"), Transition(COMMITTED, _COMMIT, "lazy", RETRY_S)
)
UNFORCED_VOTE = with_row(
    "d2cp",
    "participant",
    (INITIAL, "can prepare"),
    Transition(decentralised.VOTED, Says("yes", Whom.OTHERS, awaits="yes"), "lazy", PATIENCE_S),
)
