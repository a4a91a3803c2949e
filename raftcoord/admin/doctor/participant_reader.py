"""Reads the branches of a participant or a saga step in a SQL database, Redis or MongoDB.

The participant may be running. All access is read-only. The package ``stores`` has each store's queries.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path
from typing import Final

from raftcoord.admin.doctor.branch_readers import (
    STATUS_BY_STATE,
    AccountsReader,
    Unreadable,
    describe_unconnected_state,
)
from raftcoord.admin.doctor.stores.interface import Owner, Store
from raftcoord.admin.doctor.stores.sql import SqlStore
from raftcoord.core.participant import BranchState
from raftcoord.databases import registry
from raftcoord.databases.protocols import BranchStatus, Finding
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.types import TxId, validate_name

_REDIS_SCHEMES: Final = ("redis", "rediss", "unix")
_MONGODB_SCHEMES: Final = ("mongodb", "mongodb+srv")

_LOOKUPS_MAX: Final = 200
"""Txids per query. SQLite allows 500 terms in a UNION."""


@dataclass(frozen=True)
class StoreUrl:
    """The Redis or MongoDB URL of participant ``name``."""

    name: str
    url: str = field(repr=False)


type ParticipantSource = Path | ResourceConfig | StoreUrl
"""The file of `raftcoord participant run`, or the store of any other participant."""


def parse_store_url(name: str, url: str) -> ResourceConfig | StoreUrl:
    """Return the source for the ``url`` of participant ``name``. Raises ConfigError, which does not show the URL."""
    scheme = url.partition("://")[0]
    if registry.database_for_url(url) is not None:
        return ResourceConfig.from_url(name, url, noun="participant")
    if scheme.lower() in ("http", "https"):
        raise ConfigError(
            "this command cannot read an HTTP service. Look up the txid in the service's own records. While its "
            "participant runs, `raftcoord participant prepared NAME` lists its prepared branches"
        )
    if scheme not in (*_REDIS_SCHEMES, *_MONGODB_SCHEMES):
        raise ConfigError(
            "the URL must begin with redis:// (also for Valkey), rediss://, unix://, mongodb://, mongodb+srv://, "
            f"{registry.format_url_prefixes()}"
        )
    try:
        return StoreUrl(validate_name(name, "participant"), url)
    except LocalProtocolError as error:
        raise ConfigError(str(error)) from None


def open_participant(
    name: str, source: ParticipantSource, cluster: str, identity: str
) -> AccountsReader | ParticipantReader:
    """Return a reader for participant ``name``. Raises RaftcoordError if ``source`` is unreadable or another's."""
    if isinstance(source, Path):
        return AccountsReader(name, source, cluster, identity)
    return ParticipantReader(source, cluster, identity)


def open_store(source: ResourceConfig | StoreUrl) -> Store:
    """Connect to a participant's store. Raises RaftcoordError."""
    if isinstance(source, ResourceConfig):
        return SqlStore(source)
    try:  # the drivers are optional
        if source.url.partition("://")[0] in _REDIS_SCHEMES:
            from raftcoord.admin.doctor.stores.redis import RedisStore

            return RedisStore(source.url)
        from raftcoord.admin.doctor.stores.mongodb import MongoStore

        return MongoStore(source.url)
    except ImportError as error:
        raise ConfigError(str(error)) from None


class ParticipantReader:
    """A BranchReader for a participant's store.

    ``source.name`` is the participant's name in transactions. Its records may be stored under another name, so they are
    found by the ``identity`` that the ledger has for it. If that is "", the two names must be equal.

    Raises RaftcoordError if the store is unreachable, is a replica, or does not have the participant's state.
    """

    def __init__(self, source: ResourceConfig | StoreUrl, cluster: str, identity: str) -> None:
        self.name = str(source.name)
        self._store = open_store(source)
        try:
            owners = self._store.list_owners(self.name, identity)
            self._owner = own = self._choose_owner(owners, cluster, identity)
            self._other_clusters = [
                each for each in owners if each.identity == own.identity and each.cluster != own.cluster
            ]
            for each in (own, *self._other_clusters):
                if "'" in each.name or "\\" in each.name:  # the name becomes part of statements
                    raise ConfigError(f"{self._store.shown} has a participant with the invalid name {each.name!r}")
        except BaseException:
            self.close()
            raise

    def _choose_owner(self, owners: Sequence[Owner], cluster: str, identity: str) -> Owner:
        """Return the owner of the participant's branches of ``cluster``."""
        identities = {each.name: each.identity for each in owners}
        is_accepted = identity in identities.values()
        identity = identity or identities.get(self.name, "")
        joined = [each for each in owners if each.identity == identity and each.cluster == cluster]
        if not joined and is_accepted:
            # The name for the repair is still open, because it depends on which cluster the state joins first.
            raise ConfigError(
                f"{describe_unconnected_state(self._store.shown, self.name, cluster)}. If it is a restored "
                "RemoteStep, also compare the provider's calls since the backup with your aborted orders"
            )
        if not joined:
            raise ConfigError(
                f"{self._store.shown} does not have the state of participant {self.name!r} for cluster {cluster}; "
                "pass the name that `raftcoord participant ls` shows, and the URL that this participant uses. If the "
                "database was restored from a backup that predates this name, as after a rename, start the participant "
                f"on it, run `raftcoord participant replace {self.name}`, wait until it has connected, and repeat "
                "the audit with both names"
            )
        # The first cluster may also have an owner NAME@CLUSTER, but its branches are under the plain name.
        return min(joined, key=lambda each: "@" in each.name)

    def list_unregistered(self, identities: Collection[str]) -> set[str]:
        """Return the names of this cluster's participants in the store that have none of the ``identities``."""
        owners = [each for each in self._store.list_owners("", "") if each.cluster == self._owner.cluster]
        return {each.name.partition("@")[0] for each in owners if each.identity not in identities}

    def list_committed(self, since: bytes, before: bytes, limit: int) -> list[TxId]:
        """Read the committed txids. Commits after the last call of ``list_prepared`` may be missing."""
        return self._store.list_committed(self._owner, since, before, limit)

    def list_prepared(self) -> frozenset[TxId]:
        return self._store.list_prepared(self._owner)

    def read_statuses(self, txids: Collection[TxId]) -> Mapping[TxId, BranchStatus]:
        """Return the state of each transaction's branch, or UNKNOWN if its record may have been pruned."""
        return {txid: STATUS_BY_STATE[state] for txid, state in self.read_states(list(txids)).items()}

    def has_aborted(self, txid: TxId) -> bool:
        """Return whether the participant has recorded an abort of its branch."""
        return self.read_states([txid])[txid] is BranchState.ABORTED

    def select_unrecorded(self, txids: Sequence[TxId]) -> list[TxId]:
        """Return the transactions in ``txids`` for which the participant has no record."""
        states = self.read_states(txids)
        return [txid for txid in txids if states[txid] in (BranchState.UNKNOWN, BranchState.EXPIRED)]

    def read_states(self, txids: Sequence[TxId]) -> dict[TxId, BranchState]:
        """Like ``read_statuses``, but distinguishes an abort from a missing record."""
        return self._find_states(self._owner, txids)

    def may_have_run_in_other_cluster(self, txids: Sequence[TxId]) -> bool:
        """Return whether the participant has, or may have pruned, another cluster's record of one of ``txids``."""
        states = (state for owner in self._other_clusters for state in self._find_states(owner, txids).values())
        return any(state is not BranchState.UNKNOWN for state in states)

    def _find_states(self, owner: Owner, txids: Sequence[TxId]) -> dict[TxId, BranchState]:
        states: dict[TxId, BranchState] = {}
        for batch in batched(txids, _LOOKUPS_MAX, strict=False):
            states.update(self._store.read_states(owner, batch))
        return states

    def describe_repair(self, txid: TxId) -> str:
        """Return how an operator records a missing commit together with its changes. The text ends with statements."""
        return self._store.describe_repair(self._owner, txid)

    def find_risks(self) -> list[Finding]:
        """Return the store's unsafe settings, or [] if they cannot be read."""
        try:
            return self._store.find_risks()
        except Unreadable:
            return []

    def has_joined_service(self) -> bool:
        return False

    def close(self) -> None:
        self._store.close()
