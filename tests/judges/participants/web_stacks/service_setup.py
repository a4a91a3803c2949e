"""The setup of both services. The environment has their URL, and whether it leads to a pooler."""

import logging
import os
import uuid
from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import URL, Engine, NullPool, event, make_url

from tests.judges.participants.replicated.bank import Part

URL_VARIABLE: Final = "BANK_URL"
POOLER_VARIABLE: Final = "BANK_HAS_POOLER"
RESOURCE: Final = "bank"
"""The database's name in cluster.yaml. Only the views that use ``raftcoord.flask`` need it."""
PARTICIPANT_USER: Final = "pooled_app"
"""The database user of the participant's connections. PgBouncer's list of users has this name."""


def configure_logging() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")


def read_url() -> URL:
    return make_url(os.environ[URL_VARIABLE])


def make_engine_options() -> dict[str, Any]:
    """Return the options that SQLAlchemy's and psycopg's manuals give for PgBouncer, or none without a pooler."""
    if POOLER_VARIABLE not in os.environ:
        return {}
    if read_url().get_driver_name() == "asyncpg":
        unique_names = {"statement_cache_size": 0, "prepared_statement_name_func": lambda: f"s{uuid.uuid4().hex}"}
        options = {"raftcoord_connect_early": True}  # for the listener of separate_users
        return {"poolclass": NullPool, "connect_args": unique_names, "execution_options": options}
    if read_url().get_driver_name() == "psycopg":
        return {"connect_args": {"prepare_threshold": None}}
    return {}


def separate_users(engine: Engine, is_web_request: Callable[[], bool]) -> None:
    """Log in as PARTICIPANT_USER outside web requests, so that a fault can kill only the participant's connections.

    The engine has no ``pool_pre_ping``. A web request therefore fails if it receives one of the killed connections.
    """

    @event.listens_for(engine, "do_connect")
    def choose_user(dialect: Any, record: object, arguments: Any, keywords: dict[str, Any]) -> Any:
        if is_web_request():
            return None
        return dialect.connect(*arguments, **keywords | {"user": PARTICIPANT_USER})


def compute_change(call: str, part: Part) -> int:
    """Return the cents that a function adds. ``reserve`` takes a debit, and ``confirm`` pays a credit."""
    debit: int = min(part["cents"], 0)
    credit: int = max(part["cents"], 0)
    return {"reserve": debit, "confirm": credit, "cancel": -debit}[call]
