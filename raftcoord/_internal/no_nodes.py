"""The cluster URL "none", with which an application declares that it has one database and no nodes.

That database commits every transaction in one phase, so nothing is prepared and nothing needs a decision.
"""

from collections.abc import Callable, Collection
from typing import Final

from raftcoord.errors import ConfigError

URL: Final = "none"

ENDPOINT: Final = (URL, 0, "")
"""The only endpoint of a client without nodes. ``Link.open`` refuses to connect to it."""

CLUSTER_ID: Final = "6e6f6e6500000000"
"""The cluster in the names of such a client's branches. They are not prepared, so no database stores it."""

# The calls that both a transaction and its stand-in for Django's TestCase refuse.
PARTICIPANT: Final = "a participant"
JOINED_CALL: Final = "a joined call"
JOINED_SERVICE: Final = "a joined service"
LOCK: Final = "a lock"


def require_nodes(has_nodes: bool, what: str) -> None:
    """Raise ConfigError if there are no nodes. ``what`` is the subject of the message."""
    if not has_nodes:
        raise make_error(what)


def require_one_database(
    names: Collection[str], commits_alone: Callable[[], bool], *, advice: str = "", label: str = ""
) -> None:
    """Raise ConfigError if there are several databases, or if the only one cannot commit by itself.

    ``advice`` ends the message in the first case. ``label`` identifies the database in the second.
    """
    if len(names) > 1:
        error = make_error(f"a second database (there are {', '.join(names)})")
        raise ConfigError(f"{error}. {advice}") if advice else error
    if not commits_alone():
        raise make_error("MySQL or MariaDB" + (f" ({label})" if label else ""))


def can_reveal_txid(has_nodes: bool, *, is_over: bool) -> bool:
    """Return whether a transaction has a txid for the program. Raises ConfigError if it would need a decision."""
    require_nodes(has_nodes or is_over, "reading the txid")
    return has_nodes


def make_error(what: str) -> ConfigError:
    """Return the error for ``what``, which needs a decision."""
    return ConfigError(
        f"{what} needs a raftcoord node, but the cluster URL is {URL!r}. To get one, run `raftcoord init` and "
        "`raftcoord up`, and set the URL to raftcoord://HOST:PORT, with a client address from cluster.yaml. On one "
        "server, Client.local, or Django without a URL, starts a node. Keys and pending jobs stay in the database"
    )
