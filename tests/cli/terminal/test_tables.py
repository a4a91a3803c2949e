"""Tables on narrow and wide screens, in files and in pipes. No cell is cut, and a txid is always shown."""

import io
import random
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from raftcoord.api.answers import ActRow, ParticipantRow
from raftcoord.api.messages.locks import LockRow
from raftcoord.errors import Unavailable
from raftcoord.tools.drills.series import SeriesRow
from raftcoord.tools.lab.page import RESULT_HEADERS
from raftcoord.types import State, TxId
from raftcoord_cli import backup, bench, certs, doctor, drill, lab, lock, participant, resource, txn
from raftcoord_cli.cluster.view import ClusterView
from raftcoord_cli.terminal import reports
from raftcoord_cli.terminal.tables import Column, PrintedTable
from tests.support.statuses import IDLE_NODE

CLI = Path(txn.__file__).parents[1]
WIDTHS = range(40, 201)
WORDS = (
    "COMMITTED",
    "bank-a, bank-b, bank-c",
    "no answer in time from 'bank-b'",
    "-",
    "",
    "x" * 90,
    "日本語の名前",
    "a b",
)


def render_lines(shown: Any, width: int, terminal: bool = False) -> list[str]:
    screen = Console(file=io.StringIO(), width=width, force_terminal=terminal, highlight=False, color_system=None)
    with screen.capture() as captured:
        screen.print(shown)
    return [line.rstrip() for line in captured.get().splitlines()]


def strip_whitespace(text: str) -> str:
    return re.sub(r"\s", "", text)


def transactions() -> PrintedTable:
    row = {
        "state": State.ABORTED,
        "at_ms": 1_700_000_000_000,
        "branches": ["bank-a", "bank-b"],
        "outstanding": [],
        "branch": "",
    }
    rows = [
        {**row, "txid": TxId.new(), "reason": reason}
        for reason in ("", "participant 'bank-z' is not connected to this node: start it, or correct the name")
    ]
    table = txn._transactions_table(rows)
    assert isinstance(table, PrintedTable)
    return table


def participants() -> PrintedTable:
    row = ParticipantRow("bank-a", *[None] * (len(ParticipantRow._fields) - 1))  # type: ignore[arg-type]
    row = row._replace(identity="ab" * 16, at_ms=1_700_000_000_000, who="alice", before="cd" * 16, refused=("ef" * 16,))
    table = participant._table([row, row._replace(name="a-bank-with-a-name-of-its-own", sessions=2)])
    assert isinstance(table, PrintedTable)
    return table


def locks() -> PrintedTable:
    row = LockRow(
        ["order:4711"], "shop", 90210, False, 1_700_000_000_000, 10_000, "", "01a28fab0b25718387963c7d562ad3e3"
    )
    lost = "ann has broken it: its host is gone, and nobody knows when it will be back"
    return lock._locks_table([row, row._replace(names=["account:alice", "account:bob"], token=0, lost=lost)])


def branches_table() -> PrintedTable:
    gid = SimpleNamespace(txid=TxId.new(), branch="ledger")
    branch = SimpleNamespace(
        each=(gid, 12.0, "shop_of_the_other_branch", False), whose="this cluster", state="UNDECIDED"
    )
    return resource._branches_table(SimpleNamespace(branches=[branch, branch]))  # type: ignore[arg-type]


def nodes() -> PrintedTable:
    status = {"role": "leader", "term": 7, "commit_index": 123_456, "applied_index": 123_456, "open": 0, "running": 12}
    answers = {
        **IDLE_NODE,
        **status,
        "uptime_s": 12_345.0,
        "participants": ["bank-a", "bank-b"],
        "peers": {},
        "damages": 0,
    }
    return ClusterView("demo", {"n1": answers, "n2": {**answers, "role": "follower"}})._table()


CPU_US = {"leader": 1234.5, "followers": 2345.6, "clients": 345.6, "participants": 1234.5}


def measurements_table(cpu_us: Mapping[str, float] = CPU_US) -> PrintedTable:
    each = SimpleNamespace(
        what="decide through a follower",
        in_flight=512,
        rate_per_s=45_123.4,
        latency_ms_p50=1.234,
        latency_ms_p99=12.345,
        latency_ms_max=123.456,
        cpu_us_per_operation=cpu_us,
    )
    return bench._measurements_table(SimpleNamespace(results=[each]))  # type: ignore[arg-type]


def comparison_table() -> PrintedTable:
    figures = {"rate_per_s": 1234.5, "latency_ms_p50": 1.2, "latency_ms_p99": 3.4}
    plain, coordinated = (
        SimpleNamespace(**figures, cpu_us_per_operation=dict.fromkeys(roles, 1234.5))
        for roles in (("clients", "databases"), ("clients", "databases", "nodes"))
    )
    ratios = {"ratio": 0.8, "ratio_min": 0.7, "ratio_max": 0.9, "ratio_without_nodes": 0.95}
    each = SimpleNamespace(
        pair="mixed",
        workers=32,
        plain=plain,
        coordinated=coordinated,
        round_trips={"plain": 5.0, "coordinated": 5.1},
        round_trip_ms=1.42,
        **ratios,
    )
    return bench._databases_table(SimpleNamespace(results=[each]))  # type: ignore[arg-type]


def growth_table() -> PrintedTable:
    sizes = dict.fromkeys(("n1", "n2", "n3", "n4", "n5"), 1_234_567_890)
    step = SimpleNamespace(
        decisions=100_000_000,
        rate_per_s=45_123.4,
        resident_bytes=sizes,
        disk_bytes=sizes,
        resident_bytes_per_million=sizes,
        disk_bytes_per_million=sizes,
    )
    return bench._growth_table(SimpleNamespace(steps=[step]))  # type: ignore[arg-type]


def crash_matrix_table() -> PrintedTable:
    row = {
        "pair": "postgresql-mariadb",
        "drivers": ["psycopg", "PyMySQL"],
        "point": "after the decision, before the commits",
        "killed": "program",
        "outcome": "COMMITTED",
        "told": "killed",
        "locks_free_s": 1.5,
        "held": True,
    }
    return reports._crash_matrix_table([row])


def survivors() -> PrintedTable:
    last = SimpleNamespace(index=1_234_567, term=12)
    found = [
        SimpleNamespace(
            directory="/var/lib/raftcoord/n1", applied=1_234_560, node="n1", last=last, nodes=("n1", "n2", "n3")
        )
    ]
    return backup._survivors_table(found, found[0])  # type: ignore[arg-type]


def merged_table() -> PrintedTable:
    row = SeriesRow("databases-crash-matrix", "BROKEN", "12", "1,234 commits/s", "12.34", "123")
    return drill._merged_table([("artefacts/nightly/3-nodes.html", *row)])


def credentials() -> PrintedTable:
    row = SimpleNamespace(
        who="participant:bank-a",
        formatted_expiry="2027-12-20",
        file="participant.bank-a.pem",
        fault="",
        is_renewal_due=True,
    )
    (table,) = certs._render_credentials([row], [row]).renderables  # type: ignore[list-item]
    assert isinstance(table, PrintedTable)
    return table


def protocols() -> PrintedTable:
    row = ("paxos-commit", "0", "0", "10,251", "0.51 s", "for ever", "7,486", "3,210", "1,643", "1,304")
    return lab._results_table(RESULT_HEADERS, [row])


def audit_log_table() -> PrintedTable:
    row = ActRow(TxId.new(), 1_700_000_000_000, "ann", "members: replace of node n2 (epoch 4)", "its disk is gone")
    table = doctor._audit_log_table([row, row._replace(who="", why="")])
    assert isinstance(table, PrintedTable)
    return table


TABLES: tuple[Callable[[], PrintedTable], ...] = (
    audit_log_table,
    transactions,
    participants,
    locks,
    branches_table,
    nodes,
    measurements_table,
    comparison_table,
    growth_table,
    crash_matrix_table,
    survivors,
    merged_table,
    credentials,
    protocols,
)


def assert_table_fits(table: PrintedTable, width: int, terminal: bool) -> None:
    shown = render_lines(table, width, terminal)
    assert max(map(len, shown)) <= width
    assert not any("…" in line for line in shown)
    text = strip_whitespace(" ".join(shown))
    stacked = strip_whitespace(f"{table.columns[0].name}: {table.rows[0][0][0]}") in text
    dropped = set(re.findall(r"not shown: (.*?) \(use -o json", " ".join(" ".join(shown).split())))
    names = {name for each in dropped for name in each.split(", ")}
    assert names <= {column.name or "remarks" for column in table.columns if column.drop}
    for number, column in enumerate(table.columns):
        for cells, _ in table.rows:
            if (column.name or "remarks") not in names and (stacked or not column.wrap):
                assert strip_whitespace(cells[number]) in text, (column.name, width)


@pytest.mark.nightly
@pytest.mark.parametrize("make", TABLES, ids=lambda make: make.__name__)
def test_every_table_fits_every_width(make: Callable[[], PrintedTable]) -> None:
    table = make()
    for width in WIDTHS:
        for terminal in (False, True):
            assert_table_fits(table, width, terminal)
    (*_, last) = render_lines(table, 10_000)
    assert len(last.split()) >= 2, "in a pipe a row is one line"
    assert len(render_lines(table, 10_000)) == len(table.rows) + 3


@pytest.mark.parametrize("make", TABLES, ids=lambda make: make.__name__)
def test_every_table_fits_a_standard_terminal(make: Callable[[], PrintedTable]) -> None:
    assert_table_fits(make(), 80, terminal=True)


def test_wide_table_splits_cpu_time_by_role() -> None:
    def columns(width: int, cpu_us: Mapping[str, float] = CPU_US) -> str:
        return render_lines(measurements_table(cpu_us), width)[1]

    assert re.search(r"rate/s .* CPU us  leader us  followers us  clients us  participants us$", columns(200))
    assert "CPU us" in columns(80)
    assert "participants us" not in columns(80)
    assert "rate/s" in columns(60)
    assert " us" not in columns(200, {}), "not known"
    (*_, row) = render_lines(measurements_table(), 200)
    assert row.endswith("5,160      1,234         2,346         346            1,234")


def test_txid_is_never_wrapped_or_truncated() -> None:
    for make in (transactions, branches_table):
        table = make()
        for width in WIDTHS:
            shown = "\n".join(render_lines(table, width))
            assert all(cells[0] in shown for cells, _ in table.rows)


def test_every_list_uses_the_shared_table() -> None:
    """doctor and sim show pairs of a name and a text, not rows."""
    users = {path.name for path in CLI.rglob("*.py") if "rich.table" in path.read_text()}
    assert users == {"doctor.py", "sim.py"}
    made = {
        path.stem if path.stem != "__init__" else path.parent.name
        for path in CLI.rglob("*.py")
        if re.search(r"= PrintedTable\(|[ ,]build_table\(", path.read_text())
    }
    known = {
        "txn",
        "participant",
        "resource",
        "view",
        "bench",
        "reports",
        "backup",
        "drill",
        "doctor",
        "certs",
        "lab",
        "lock",
    }
    assert made - {"tables"} == known, "add it to TABLES"


def test_random_tables_are_not_truncated() -> None:
    rng = random.Random(7)
    for _ in range(60):
        columns = [Column("key")]
        columns += [
            Column(f"column {number}", rng.randrange(5), rng.random() < 0.5, rng.random() < 0.5) for number in range(5)
        ]
        table = PrintedTable(columns)
        for _ in range(rng.randrange(1, 4)):
            table.add("0123456789abcdef" * 2, *(rng.choice(WORDS) for _ in range(5)))
        for width in rng.sample(WIDTHS, 10):
            shown = render_lines(table, width)
            assert not any("…" in line for line in shown)
            assert "0123456789abcdef" * 2 in "\n".join(shown)


def test_control_characters_in_cells_are_escaped() -> None:
    table = PrintedTable([Column("key"), Column("reason", wrap=True)])
    table.add("k", "red \x1b[31m[bold]alarm[/bold]\nERROR forged\r")
    shown = render_lines(table, 100)
    assert len(shown) == 4
    assert "red \\x1b[31m[bold]alarm[/bold]\\nERROR forged\\r" in shown[-1]


def test_status_uses_newest_membership() -> None:
    status = {"role": "leader", "term": 7, "commit_index": 9, "applied_index": 9, "open": 0, "running": 0}
    rest = {**IDLE_NODE, "uptime_s": 1.0, "peers": {}, "damages": 0}
    before = [{"name": "n1", "voter": True}, {"name": "n2", "voter": True}]
    statuses = {
        "n1": {**rest, **status, "epoch": 3, "members": before[:1]},
        "n2": {**rest, **status, "role": "removed", "epoch": 2, "members": before},
        "n3": Unavailable("cannot reach it"),
    }
    view = ClusterView("demo", statuses)
    assert [node["member"] for node in view.to_json()["nodes"]] == [True, False, False]
    shown = render_lines(view.render(), 200)
    assert "n2: is not a member; remove it from cluster.yaml, or add it: raftcoord node add n2" in shown
    assert "not a member" in next(line for line in shown if "n3" in line)
    no_leader = {**statuses, "n1": {**statuses["n1"], "role": "follower"}}  # type: ignore[dict-item]
    shown = render_lines(ClusterView("demo", no_leader).render(), 200)
    assert "n2: is not a member; keep it running until there is a leader" in shown
    nobody_knows = ClusterView(
        "demo", {"n1": {**rest, **status, "epoch": 0, "members": []}, "n3": Unavailable("cannot reach it")}
    )
    assert [node["member"] for node in nobody_knows.to_json()["nodes"]] == [None, None]


def test_status_suggests_starting_stopped_member() -> None:
    status = {"role": "leader", "term": 7, "commit_index": 9, "applied_index": 9, "open": 0, "running": 0, "epoch": 3}
    rest = {**IDLE_NODE, "uptime_s": 1.0, "peers": {}, "damages": 0}
    members = [{"name": name, "voter": True} for name in ("n1", "n2")]
    answers = {"n1": {**rest, **status, "members": members}, "n2": Unavailable("no"), "n3": Unavailable("no")}
    assert "next: raftcoord node start n2 (on its machine); raftcoord doctor" in render_lines(
        ClusterView("demo", answers).render(), 200
    )
    del answers["n2"]
    assert "next: raftcoord doctor" in render_lines(ClusterView("demo", answers).render(), 200), "n3 is no member"


def test_status_shows_age_of_oldest_open_decision() -> None:
    status = {"role": "leader", "term": 7, "commit_index": 9, "applied_index": 9, "open": 1, "running": 0}
    rest = {**IDLE_NODE, "uptime_s": 1.0, "peers": {}, "damages": 0, "wall_ms": 50_000}
    shown = render_lines(
        ClusterView("demo", {"n1": {**rest, **status, "oldest_open_ms": 9_000}, "n2": {**rest, **status}}).render(), 200
    )
    assert (
        "a decided transaction has waited 41 s for a branch; "
        "list open transactions with `raftcoord txn ls --state open`" in shown
    )
    for at_ms in (0, 49_000):  # none is open; it was decided just now
        shown = render_lines(ClusterView("demo", {"n1": {**rest, **status, "oldest_open_ms": at_ms}}).render(), 200)
        assert not any("has waited" in line for line in shown)


def test_status_escapes_untrusted_text() -> None:
    status = {
        **IDLE_NODE,
        "role": "leader",
        "term": 7,
        "commit_index": 9,
        "applied_index": 9,
        "open": 0,
        "running": 0,
        "uptime_s": 1.0,
    }
    peers = {"n2": {"why": "gone: raftcoord node \x1b[2J", "awaited": True, "refused": "ab"}}
    statuses = {
        "n1": {**status, "participants": ["bank\x1b]0;x\x07"], "peers": peers, "damages": 0},
        "n2": {**status, "role": "waiting\x1b[1m", "participants": [], "peers": peers, "damages": 0},
        "n3": Unavailable("cannot \x1b[31m reach\nit"),
    }
    for view in (ClusterView("demo", statuses), ClusterView("demo", {name: statuses[name] for name in ("n2", "n3")})):
        shown = "".join(render_lines(view.render(), 200)) + view.describe_leader()
        assert shown.isprintable()
        assert "\\x1b[2J" in shown
