"""A Flask service whose views and participant share ``db.session``. Some views also use ``raftcoord.flask``."""

import uuid
from typing import Any

from flask import Flask, has_request_context
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import event
from sqlalchemy.orm import Mapped, Session, mapped_column

from raftcoord.flask import Raftcoord
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from tests.judges.participants.replicated.bank import Part
from tests.judges.participants.web_stacks import service_setup

service_setup.configure_logging()
app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = service_setup.read_url()
app.config["SQLALCHEMY_ENGINE_OPTIONS"] = service_setup.make_engine_options()
app.config["RAFTCOORD_BINDS"] = {None: service_setup.RESOURCE}
db = SQLAlchemy(app)
raft = Raftcoord(db, app)
with app.app_context():
    service_setup.separate_users(db.engine, has_request_context)

Model: Any = db.Model


class Account(Model):  # type: ignore[misc]
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


class Entry(Model):  # type: ignore[misc]
    __tablename__ = "journal"
    id: Mapped[str] = mapped_column(primary_key=True, default=lambda: uuid.uuid4().hex)
    number: Mapped[int]
    what: Mapped[str]


@event.listens_for(db.session, "before_flush")
def write_journal(session: Session, *_: object) -> None:
    """The journal is incomplete unless this listener also runs in the participant."""
    if entry := session.info.pop("entry", None):
        session.add(entry)


def book(account_id: int, cents: int, number: int, what: str) -> None:
    account = Account.query.filter_by(id=account_id).with_for_update().one()
    account.cents += cents
    db.session.info["entry"] = Entry(number=number, what=what)
    db.session.commit()


class Bank(DatabaseParticipant):
    concurrency = 4

    def reserve(self, session: Session, part: Part) -> None:
        self._book("reserve", part)
        if part["is_refused"]:  # after the commit in ``book``, which must be rolled back
            raise VoteNo("insufficient funds")

    def confirm(self, session: Session, part: Part) -> None:
        self._book("confirm", part)

    def cancel(self, session: Session, part: Part) -> None:
        self._book("cancel", part)

    def _book(self, call: str, part: Part) -> None:
        book(part["account"], service_setup.compute_change(call, part), part["number"], call)


def start_participant() -> None:
    serve_in_thread(lambda: Bank("alice", SqlAlchemyDatabase(db.session, context=app.app_context)), "alice")


@app.post("/accounts/<int:account_id>/deposits/<int:number>")
def deposit(account_id: int, number: int) -> str:
    book(account_id, 1, number, "deposit")
    return str(number)


@app.post("/accounts/<int:account_id>/keyed-deposits/<int:number>")
@raft.atomic(key="Idempotency-Key", scope=None)
def deposit_with_key(account_id: int, number: int) -> str:
    book(account_id, 1, number, "deposit")
    return str(number)
