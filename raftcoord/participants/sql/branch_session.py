"""The SQLAlchemy session of a participant's function, in a ``scoped_session``.

It is outside participants/sqlalchemy/, so that ``adopt`` can recognise it without loading that package.
"""

from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

from raftcoord.participants.sql.read_only import Call


class BranchSession(Session):
    """Uses the branch's connection instead of the default engine, and only reads from other engines."""

    branch_connection: Connection
    branch_call: Call

    def get_bind(self, mapper: Any = None, clause: Any = None, **options: Any) -> Engine | Connection:
        chosen = super().get_bind(mapper, clause=clause, **options)
        if chosen.engine is self.branch_connection.engine:
            return self.branch_connection
        if not getattr(clause, "is_select", False):
            self.branch_call.refuse(
                f"only the default engine takes part in the transaction, so a participant's function can use "
                f"{chosen.engine.url} only through select(). To write there, serve a second participant"
            )
        return chosen

    def connection(self, bind_arguments: Any = None, execution_options: Any = None) -> Connection:
        bind = self.get_bind(**bind_arguments or {})  # the base class skips get_bind for an explicit bind
        return super().connection({"bind": bind}, execution_options)
