"""Whether the nodes or a single database decide a transaction, and the result. commit.py makes the decision."""

from raftcoord._internal import no_nodes
from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.client.txn.stages import Lifecycle, Stage
from raftcoord.types import Outcome, TxId


class Decision:
    """How one transaction is decided, and its outcome."""

    def __init__(self, txid: TxId, lifecycle: Lifecycle, *, has_nodes: bool, waits_for_all: bool) -> None:
        self._txid = txid
        self._lifecycle = lifecycle
        self._has_nodes = has_nodes
        self.waits_for_all = waits_for_all
        """Whether the end of the block waits until every branch has applied the outcome."""
        self.must_record = False
        """Whether the nodes must record the outcome, because the txid was read, a call was made or locks are held."""
        self.is_local = False
        """Whether a single database commits the transaction in one phase, without the nodes."""
        self.outcome: Outcome | None = None
        """The recorded outcome, once it is known."""
        self.left_to_resolver: tuple[str, ...] = ()
        """The databases that this program could not commit after the decision."""

    def require_record(self) -> None:
        """Make the nodes record the outcome, which rules out a one-phase commit."""
        self.must_record = True

    def reveal_txid(self) -> TxId | None:
        """Return the txid, or None after a one-phase commit. Before the commit, this makes the nodes decide.

        Another thread may call this method just as the commit begins. To avoid a race, it sets ``must_record`` before
        it reads ``is_local``, and ``choose_mode`` sets ``is_local`` before it reads ``must_record``.
        """
        if not no_nodes.can_reveal_txid(self._has_nodes, is_over=self._lifecycle.stage >= Stage.ENDING):
            return None
        self.must_record = True
        return None if self.is_local else self._txid

    def choose_mode(self, writers: list[EnlistedBranch]) -> None:
        """Choose a one-phase commit if one database can commit by itself, and the nodes need not record the outcome."""
        self.is_local = not writers or (len(writers) == 1 and writers[0].session.dialect.commits_alone)
        if self.must_record:
            self.is_local = False

    def format_name(self) -> str:
        """Return the transaction's name for messages, omitting the txid if the ledger does not record it."""
        return "this transaction" if self.is_local else f"transaction {self._txid}"
