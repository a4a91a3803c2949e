"""Ages tables, and counts what a database reads from them."""

from collections.abc import Callable
from typing import Final

from raftcoord.databases.session import DriverSession, execute

DAY_MS: Final = 86_400_000

_COUNTERS: Final = {
    "postgresql": (
        "SELECT pg_stat_get_blocks_fetched(oid) + pg_stat_get_xact_blocks_fetched(oid) FROM pg_class "
        "WHERE relnamespace = 'raftcoord'::regnamespace"
    ),
    "mariadb": "SHOW SESSION STATUS LIKE 'Handler_read%'",
}


def count_reads(work: Callable[[], object], *sessions: DriverSession) -> int:
    """Return what ``work`` reads: pages in PostgreSQL, rows in MariaDB, and tens of instructions in SQLite."""
    if sessions[0].database.name == "sqlite":
        ticks: list[None] = []
        for session in sessions:
            session.connection.set_progress_handler(lambda: ticks.append(None), 10)
        work()
        for session in sessions:
            session.connection.set_progress_handler(None, 0)
        return len(ticks)
    before = _read_counters(sessions[0])
    work()
    return _read_counters(sessions[0]) - before


def _read_counters(session: DriverSession) -> int:
    return sum(int(row[-1]) for row in execute(session, _COUNTERS[session.database.name], reads=True).rows)


def fill(session: DriverSession, table: str, count: int, **columns: str) -> None:
    """Insert ``count`` rows that no autovacuum visits. ``columns`` are SQL expressions of the row's number, ``seq``."""
    numbers = {
        "postgresql": f"generate_series(1::bigint, {count}) seq",
        "mariadb": f"seq_1_to_{count}",
        "sqlite": f"(WITH n(seq) AS (SELECT 1 UNION ALL SELECT seq + 1 FROM n LIMIT {count}) SELECT * FROM n)",
    }[session.database.name]
    if session.database.name == "postgresql":
        execute(session, f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
    execute(session, f"INSERT INTO {table} ({', '.join(columns)}) SELECT {', '.join(columns.values())} FROM {numbers}")


def analyze(session: DriverSession, table: str) -> None:
    """Update the planner's statistics, as a server does by itself."""
    if session.database.name == "postgresql":
        execute(session, f"ANALYZE {table}")
    elif session.database.name == "mariadb":
        execute(session, f"ANALYZE TABLE {table}", reads=True)


def count_rows(session: DriverSession, table: str) -> int:
    return int(execute(session, f"SELECT count(*) FROM {table}", reads=True).rows[0][0])


def check_growth(measure: Callable[[int], dict[str, int]], *, linear: tuple[str, ...] = ()) -> None:
    """Call ``measure`` with the scales 1 and 4, and compare its counts. ``pytest -s`` shows them.

    The counts named in ``linear`` may grow like the scale. Any count may grow by half, for a deeper index.
    """
    small, large = measure(1), measure(4)
    counts = {name: (small[name], large[name]) for name in small}
    print(counts)
    assert any(large.values()), "nothing was counted"
    for name in counts:
        assert large[name] <= 1.5 * small[name] * (4 if name in linear else 1) + 20, (name, counts)
