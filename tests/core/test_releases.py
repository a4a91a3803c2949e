"""Mixed-release clusters: node compatibility, allowed commands and version upgrades."""

import json
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord._internal.releases import RELEASE
from raftcoord.core.commands import (
    KINDS,
    MIN_VERSION_BY_COMMAND,
    check_version,
    decode_entry_header,
    encode_command,
    encode_entry,
)
from raftcoord.core.ledger import Ledger
from raftcoord.core.outcome_queries import Propose
from raftcoord.core.releases import (
    NodeRelease,
    check_release_compatible,
    highest_common_version,
    make_own_release,
    parse_release,
    raise_version,
)
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.lost_range import RecordLostOutcome
from raftcoord.core.tables.version import NEWEST, OLDEST, RaiseVersion
from raftcoord.errors import ConfigError, Halt, NotKnown, NotYet, Unavailable
from raftcoord.storage.records import INITIAL_FIELDS, SnapshotHead, snapshot_row
from raftcoord.types import NodeName, TxId, Verdict

N2, N3 = NodeName("n2"), NodeName("n3")
FILL = RecordLostOutcome(TxId.new(1, bytes(10)), Verdict.ABORT, (), "ann", "seen", 1)
THIS = NodeRelease("this", 3, 4, 0)
EARLIER = NodeRelease("earlier", 3, 3, 0)


@pytest.mark.parametrize(
    ("theirs", "own", "why"),
    [
        (EARLIER, THIS._replace(version=3), ""),
        (EARLIER, THIS, ""),
        (
            NodeRelease("next", 4, 5, 4),
            THIS._replace(version=3),
            "",
        ),  # this node has not applied the upgrade yet
        (
            EARLIER,
            THIS._replace(version=4),
            "node n3 runs release earlier, which is too old: it can read cluster version 3",
        ),
        (
            NodeRelease("next", 4, 5, 0),
            THIS._replace(version=3),
            "node n3 runs release next, which is too new: it needs cluster version 4",
        ),
        (NodeRelease("next", 4, 5, 5), THIS._replace(version=4), "this node runs release this, which is too old"),
        (NodeRelease("last", 2, 3, 3), THIS._replace(oldest=4), "this node runs release this, which is too new"),
        (NodeRelease("next", 4, 5, 0), THIS, ""),
        (
            NodeRelease("later", 5, 6, 0),
            THIS,
            "node n3 runs release later, which is too new: it needs cluster version 5",
        ),
        (
            NodeRelease("former", 1, 2, 0),
            THIS,
            "node n3 runs release former, which is too old: it can read cluster version 2",
        ),
    ],
)
def test_releases_must_both_support_cluster_version(theirs: NodeRelease, own: NodeRelease, why: str) -> None:
    if not why:
        check_release_compatible("n3", theirs, own)
        return
    with pytest.raises(ConfigError, match=why):
        check_release_compatible("n3", theirs, own)


def test_node_reports_version_after_bootstrap() -> None:
    ledger = Ledger()
    assert make_own_release("x", ledger) == NodeRelease("x", OLDEST, NEWEST, 0)
    ledger.apply(SetClusterId("ab" * 8), 1, 2)
    ledger.apply(RaiseVersion(NEWEST), 1, 3)
    assert parse_release("n3", list(make_own_release(RELEASE, ledger))) == NodeRelease(RELEASE, OLDEST, NEWEST, NEWEST)


@pytest.mark.parametrize("said", [[], ["x", 3, 4], ["x", 3, 4, "4"], ["x" * 999, 3, 4, 4], "x", {}, 4])
def test_malformed_release_is_refused(said: object) -> None:
    with pytest.raises(ConfigError, match="does not report which release it runs"):
        parse_release("n3", said)


def test_new_commands_need_a_raised_cluster_version() -> None:
    assert MIN_VERSION_BY_COMMAND[RecordLostOutcome] == 4
    with pytest.raises(NotYet, match=r"needs version 4 of the cluster, which has 3; .* run `raftcoord upgrade`"):
        check_version(FILL, OLDEST)
    check_version(FILL, NEWEST)
    check_version(SetClusterId(""), OLDEST)


def test_new_commands_declare_minimum_version() -> None:
    """RaiseVersion is exempt, because otherwise it could never be proposed."""
    known_before = {*range(1, 8), *range(9, 13)}
    assert {kind for number, kind in KINDS.items() if number not in known_before} == MIN_VERSION_BY_COMMAND.keys() | {
        RaiseVersion
    }


def test_unknown_cluster_version_halts_node() -> None:
    entry = encode_entry(1, 2, 3, [encode_command(RaiseVersion(NEWEST + 1))])
    with pytest.raises(
        Halt,
        match=rf"version {NEWEST + 1} of the cluster, and this release knows {NEWEST}\. The log was written by a newer",
    ):
        decode_entry_header(entry).commands()


def test_cluster_version_never_decreases() -> None:
    ledger = Ledger()
    assert [ledger.apply(RaiseVersion(to), 1, at).changed for at, to in enumerate((4, 4, 3), 2)] == [True, False, False]
    assert ledger.version == 4


def test_old_version_ledger_stores_no_new_fields() -> None:
    """A release that lacks a field rejects a row that has it."""
    _, text, _ = snapshot_row(SnapshotHead("demo", 1, 1, INITIAL_FIELDS))
    assert json.loads(text).keys() == {"cluster_name", "index", "term"}


def asked(
    others: dict[NodeName, NodeRelease | None], version: int, fate: Any = None
) -> tuple[list[object], dict[str, int]]:
    """Run the upgrade at a leader with these peers, and return its proposals and result."""
    here: Any = SimpleNamespace(ledger=Ledger())
    here.ledger.apply(RaiseVersion(version), 1, 2)
    question = raise_version(here, others)
    steps: list[object] = []
    try:
        step = next(question)
        while True:
            assert isinstance(step, Propose)
            steps.append(step.command)
            if fate is not None:
                step = question.throw(fate)
            step = question.send(here.ledger.apply(step.command, 1, 3))
    except StopIteration as end:
        return steps, end.value


def test_upgrade_requires_support_from_all_members() -> None:
    own = make_own_release("this", Ledger())
    later = NodeRelease("next", NEWEST, NEWEST + 1, NEWEST)
    assert asked({N2: own, N3: later}, 3) == ([RaiseVersion(NEWEST)], {"was": 3, "version": NEWEST})
    assert asked({N2: own, N3: own}, NEWEST) == ([], {"was": NEWEST, "version": NEWEST})
    assert [highest_common_version(others) for others in ([own, own], [], [own, THIS], [None])] == [
        NEWEST,
        NEWEST,
        4,
        OLDEST,
    ]
    for others, why in (
        ({N2: own, N3: THIS}, f"node n3 runs release this, which does not read version {NEWEST}, and nothing was"),
        (
            {N2: own, N3: EARLIER},
            f"node n3 runs release earlier, which does not read version {NEWEST}, and nothing was",
        ),
        ({N2: None, N3: own}, r"node n2 has not been in contact .*raftcoord node remove n2"),
    ):
        with pytest.raises(NotYet, match=why):
            asked(others, 3)
    with pytest.raises(Unavailable, match="safe to run `raftcoord upgrade` again"):
        asked({}, 3, NotKnown())
