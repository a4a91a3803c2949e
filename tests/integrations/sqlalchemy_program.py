"""A program to kill: it creates a user with an address in two databases, stops at a point, prints that, and waits.

``python -m tests.integrations.sqlalchemy_program CLUSTER_YAML PG_URL MY_PORT MY_DATABASE plain|ours STOP``. ``plain``
uses SQLAlchemy's Session(twophase=True), and STOP is one of PLAIN_STOPS. ``ours`` uses raftcoord's, and STOP is one of
stopping.STOPS, or "flush" or "end".
"""

import sys
import time
from typing import Any

from sqlalchemy import create_engine, event
from sqlalchemy import orm as sa_orm
from sqlalchemy.orm import sessionmaker

from raftcoord import Client, TxId
from raftcoord.integrations.sqlalchemy import Session, attach
from tests.integrations.recipes.model import Address, User
from tests.integrations.shop import spongebob
from tests.integrations.stop_points import STOPS, stop_before

PLAIN_STOPS = ("flush", "first prepare", "second prepare", "first commit", "second commit", "end")
"""The program stops just before the step. "end" is after the last one."""


def wait_for_kill(txid: TxId) -> None:
    print("there", txid.hex(), flush=True)
    time.sleep(600)


def plain(engines: tuple[Any, Any], stop: str) -> None:
    steps = iter(PLAIN_STOPS[1:])

    def reach(*_: object) -> None:
        if next(steps) == stop:
            wait_for_kill(TxId.new())

    for engine in engines:
        event.listen(engine, "prepare_twophase", reach)
        event.listen(engine, "commit_twophase", reach)
    with sa_orm.Session(twophase=True, binds={User: engines[0], Address: engines[1]}) as session:
        session.add(spongebob())
        session.flush()
        if stop == "flush":
            wait_for_kill(TxId.new())
        session.commit()
    reach()


def ours(engines: tuple[Any, Any], client: Client, stop: str) -> None:
    binds = {User: attach(engines[0], "ledger"), Address: attach(engines[1], "orders")}
    make: Any = sessionmaker(class_=Session, client=client, timeout=60, binds=binds)
    if stop in STOPS:
        stop_before(stop)
    with make() as session:
        session.add(spongebob())
        session.flush()
        if stop == "flush":
            wait_for_kill(session.txid)
        session.commit()
        wait_for_kill(session.txid)


def main(config: str, pg_url: str, my_port: str, my_database: str, kind: str, stop: str) -> None:
    engines = (
        create_engine(pg_url.replace("postgresql://", "postgresql+psycopg://")),
        create_engine(f"mysql+pymysql://root@127.0.0.1:{my_port}/{my_database}"),
    )
    if kind == "plain":
        plain(engines, stop)
    else:
        with Client.from_config(config) as client:
            ours(engines, client, stop)


if __name__ == "__main__":
    main(*sys.argv[1:])
