"""Checks how close the database servers are to their connection limits."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from raftcoord.admin.doctor.findings import Row, Severity
from raftcoord.databases.database import ConnectionLimit
from raftcoord.databases.session import DriverSession

CONNECTIONS: Final = "connections"
USAGE_WARNING_PERCENT: Final = 80

_WORKER_ADVICE: Final = (
    'run jobs in a separate worker instead of in each web process (Django: "WORKER": False and '
    "`manage.py raftcoord_worker`; otherwise `raftcoord worker`)"
)
SERVER_FULL_ADVICE: Final = (
    f". If the server has no free connection slots, {_WORKER_ADVICE}; or raise max_connections (on standbys first), or "
    "the limit of the user or database; or use a connection pooler"
)
"""Extra advice for any failed login to a database server.

libpq reports no error code for a failed login, so the doctor cannot detect whether the server is full.
"""


def read_limits(session: DriverSession) -> list[ConnectionLimit]:
    """Return the connection limits that apply to ``session``. Raises SqlError or ConnectionLost."""
    limits = session.run(session.database.checks.read_connection_limits())
    if session.is_pooled():  # a pooled connection reports the application name of its latest client
        return [each._replace(ours="a pooler shares the connections between programs") for each in limits]
    return limits


def check_limits(by_resource: Mapping[str, Sequence[ConnectionLimit]]) -> Iterator[Row]:
    """Yield one row for each limit, even if several resources share it."""
    shared: dict[tuple[str, str], dict[str, ConnectionLimit]] = {}
    for resource, limits in by_resource.items():
        for limit in limits:
            shared.setdefault((limit.server, limit.name), {})[resource] = limit
    for readings in shared.values():
        first, *others = readings
        limit = max(readings.values(), key=lambda each: (isinstance(each.ours, int), each.used))
        also = f"; shared with {', '.join(others)}" if others else ""
        share = (
            f"raftcoord opened {limit.ours} of them, not counting those that your code opens in jobs"
            if isinstance(limit.ours, int)
            else f"raftcoord's share is unknown, because {limit.ours}"
        )
        what = f"{limit.used} of {limit.allowed} connections are in use ({limit.name}{also}); {share}"
        if limit.used * 100 < limit.allowed * USAGE_WARNING_PERCENT:
            yield Row(f"resource {first}", CONNECTIONS, Severity.OK, what)
        else:
            fix = f"{_WORKER_ADVICE}; or {limit.fix}; or limit the connections with a pooler"
            yield Row(f"resource {first}", CONNECTIONS, Severity.WARNING, what, fix)
