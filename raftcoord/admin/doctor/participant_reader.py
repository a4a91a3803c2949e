"""Reads the branches in the database of a ``DatabaseParticipant`` or a saga step (participants/records.py).

The participant may be running. All access is read-only.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from raftcoord._internal.env import wall_ms
from raftcoord.admin.doctor.branch_readers import (
    STATUS_BY_STATE,
    AccountsReader,
    Unreadable,
    describe_unconnected_state,
)
from raftcoord.core.participant import BranchState
from raftcoord.databases import drivers
from raftcoord.databases.programs import BranchStatus, ConnectionLost, Finding, SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import execute
from raftcoord.errors import ConfigError
from raftcoord.participants import risks
from raftcoord.participants.records import Records
from raftcoord.types import TxId

ParticipantSource = Path | ResourceConfig
"""The file of `raftcoord participant run`, or the database of any other participant."""

_LOOKUPS_MAX: Final = 200
"""Txids per query. SQLite allows 500 terms in a UNION."""


def open_participant(
    name: str, source: ParticipantSource, cluster: str, identity: str
) -> AccountsReader | ParticipantReader:
    """Return a reader for participant ``name``. Raises RaftcoordError if ``source`` is unreadable or another's."""
    if isinstance(source, Path):
        return AccountsReader(name, source, cluster, identity)
    return ParticipantReader(source, cluster, identity)


def _validate_stored_name(name: str) -> str:
    if "'" in name or "\\" in name:  # the name becomes part of SQL statements
        raise ConfigError(f"the table raftcoord_participants has the invalid name {name!r}")
    return name


class ParticipantReader:
    """A BranchReader for a participant's database.

    ``database.name`` is the participant's name in transactions. Its rows may be stored under another name, so they are
    found by the ``identity`` that the ledger has for it. If that is "", the two names must be equal.

    Raises RaftcoordError if the database is unreachable, is a replica, or does not have the participant's state.
    """

    def __init__(self, database: ResourceConfig, cluster: str, identity: str) -> None:
        self.name = str(database.name)
        self._database = database
        with self._translate_errors():
            self._session = drivers.connect(database.url())
        try:
            self._refuse_replica()
            self._stored_name = self._find_stored_name(cluster, identity)
            self._other_clusters = self._find_other_clusters()
        except BaseException:
            self.close()
            raise
        self._records = Records(self._stored_name)

    def _refuse_replica(self) -> None:
        with self._translate_errors():
            may_be_behind = self._session.run(self._session.dialect.may_be_behind())
        if may_be_behind:
            raise ConfigError(f"{self._database.shown()} is a replica or a read-only server; use the primary instead")

    def _find_stored_name(self, cluster: str, identity: str) -> str:
        """Return the name under which raftcoord_branches has the participant's branches of ``cluster``."""
        rows = self._read("SELECT participant, identity, cluster FROM raftcoord_participants")
        identities = {name: stored for name, stored, _ in rows}
        is_accepted = identity in identities.values()
        identity = identity or identities.get(self.name, "")
        names: list[str] = [name for name, stored, joined in rows if stored == identity and joined == cluster]
        if not names and is_accepted:
            # The name for the repair SQL is still open, because it depends on which cluster the state joins first.
            raise ConfigError(
                f"{describe_unconnected_state(self._database.shown(), self.name, cluster)}. If it is a restored "
                "RemoteStep, also compare the provider's calls since the backup with your aborted orders"
            )
        if not names:
            raise ConfigError(
                f"{self._database.shown()} does not have the state of participant {self.name!r} for cluster {cluster}; "
                "pass the name that `raftcoord participant ls` shows, and the URL that this participant uses. If the "
                "database was restored from a backup that predates this name, as after a rename, start the participant "
                f"on it, run `raftcoord participant replace {self.name}`, wait until it has connected, and repeat "
                "the audit with both names"
            )
        # The first cluster may also have a row NAME@CLUSTER, but its branches are under the plain name.
        return _validate_stored_name(min(names, key=lambda name: "@" in name))

    def _find_other_clusters(self) -> list[Records]:
        rows = self._read(
            "SELECT other.participant FROM raftcoord_participants own JOIN raftcoord_participants other "
            "ON other.identity = own.identity AND other.cluster <> own.cluster "
            f"WHERE own.participant = '{self._stored_name}'"
        )
        return [Records(_validate_stored_name(name)) for (name,) in rows]

    def list_committed(self, since: bytes, before: bytes, limit: int) -> list[TxId]:
        rows = self._read(
            f"SELECT txid FROM raftcoord_branches WHERE participant = '{self._stored_name}' AND state = 'committed' "
            f"AND txid >= '{since.hex()}' AND txid < '{before.hex()}' ORDER BY txid DESC LIMIT {limit}"
        )
        return [TxId.parse(txid) for (txid,) in rows]

    def list_prepared(self) -> frozenset[TxId]:
        with self._translate_errors():
            return frozenset(self._records.list_prepared(self._session))

    def read_statuses(self, txids: Collection[TxId]) -> Mapping[TxId, BranchStatus]:
        """Return the state of each transaction's branch, or UNKNOWN if its row may have been pruned."""
        return {txid: STATUS_BY_STATE[state] for txid, state in self.read_states(list(txids)).items()}

    def has_aborted(self, txid: TxId) -> bool:
        """Return whether the participant has recorded an abort of its branch."""
        return self.read_states([txid])[txid] is BranchState.ABORTED

    def select_unrecorded(self, txids: Sequence[TxId]) -> list[TxId]:
        """Return the transactions in ``txids`` for which the participant has no row."""
        states = self.read_states(txids)
        return [txid for txid in txids if states[txid] in (BranchState.UNKNOWN, BranchState.EXPIRED)]

    def read_states(self, txids: Sequence[TxId]) -> dict[TxId, BranchState]:
        """Like ``read_statuses``, but distinguishes an abort from a missing record."""
        return self._find_states(self._records, txids)

    def may_have_run_in_other_cluster(self, txids: Sequence[TxId]) -> bool:
        """Return whether the participant has, or may have pruned, another cluster's record of one of ``txids``."""
        states = (state for records in self._other_clusters for state in self._find_states(records, txids).values())
        return any(state is not BranchState.UNKNOWN for state in states)

    def _find_states(self, records: Records, txids: Sequence[TxId]) -> dict[TxId, BranchState]:
        states: dict[TxId, BranchState] = {}
        for start in range(0, len(txids), _LOOKUPS_MAX):
            batch = txids[start : start + _LOOKUPS_MAX]
            with self._translate_errors():
                # Only the greatest pruned txid shows what was pruned. The txid of a keyed submit can be old and intact.
                found = records.find_all(self._session, batch, now_ms=0, retention_ms=0, ahead=None)
            states.update({txid: state for txid, (state, _) in found.items()})
        return states

    def format_repair_sql(self, txid: TxId) -> str:
        """Return SQL with which an operator records a missing commit. It fails if the commit is already recorded."""
        values = f"'{self._stored_name}', '{txid}', 'committed', {wall_ms()}, ''"
        insert = f"INSERT INTO raftcoord_branches VALUES ({values})"
        if not self.has_aborted(txid):
            return insert
        aborted = f"participant = '{self._stored_name}' AND txid = '{txid}' AND state = 'aborted'"
        return f"DELETE FROM raftcoord_branches WHERE {aborted}; {insert}"

    def find_risks(self) -> list[Finding]:
        """Return the unsafe settings, publications and tables without transactions, or [] if they cannot be read."""
        try:
            return [
                *risks.find_unsafe_settings(self._session),
                *risks.find_publications(self._session),
                *risks.find_nontransactional_tables(self._session),
            ]
        except ConnectionLost:
            return []

    def has_joined_service(self) -> bool:
        return False

    def close(self) -> None:
        self._session.close()

    def _read(self, sql: str) -> Sequence[Sequence[Any]]:
        with self._translate_errors():
            return execute(self._session, sql, reads=True).rows

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (SqlError, ConnectionLost) as error:
            why = self._database.scrub(str(error))
            raise Unreadable(f"{self._database.shown()} cannot be read as a participant's database: {why}") from None
