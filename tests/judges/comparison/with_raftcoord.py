"""The shop as raftcoord transactions, with default options. Each process runs a worker and, with nodes, a resolver."""

from collections.abc import Callable
from types import SimpleNamespace

from sqlalchemy import Connection, text
from sqlalchemy.orm import sessionmaker

import raftcoord
from raftcoord.integrations.sqlalchemy import Session, attach
from tests.judges.comparison.books import RESOURCES
from tests.judges.comparison.shop import PRICE_CENTS, Provider, change_stock, create_pooled_engine, insert_entry


def create_shop(urls: list[str], pool_size: int, provider: Provider) -> SimpleNamespace:
    @raftcoord.step(name="charge")
    def charge(key: str, card: str, cents: int) -> str:
        if (charge_id := provider.charge(key, card, cents)) is None:
            raise raftcoord.Refused("the card was declined")
        return charge_id

    @charge.undo
    def refund(key: str, charge_id: str) -> None:
        provider.refund(key, charge_id)

    @raftcoord.task(name="confirm")
    def confirm(key: str, order: str) -> None:
        provider.mail(key, order)

    resources = dict(zip(RESOURCES, urls, strict=False))
    engines = [attach(create_pooled_engine(url, pool_size), name) for name, url in resources.items()]
    client = raftcoord.Client.from_env(resources=resources, worker=True)
    sessions = sessionmaker(engines[0], class_=Session, client=client)

    def change_or_refuse(db: Session | Connection, row: int, by: int) -> None:
        if not change_stock(db, row, by):
            raise raftcoord.Refused("the item is sold out, or the account is empty or unknown")

    def order_charge_first(session: Session, key: str, item: int, card: str) -> None:
        charge_id = session.step(charge, card, PRICE_CENTS)
        change_or_refuse(session, item, -1)
        insert_entry(session, key, item, -1, charge_id)
        session.after_commit(confirm, key)

    def order_stock_first(session: Session, key: str, item: int, card: str) -> None:
        change_or_refuse(session, item, -1)
        insert_entry(session, key, item, -1, session.step(charge, card, PRICE_CENTS))
        session.after_commit(confirm, key)

    def order_unit(session: Session, key: str, item: int, card: str) -> None:
        query = text("SELECT id FROM units WHERE item = :item ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED")
        if (unit := session.scalar(query, {"item": item})) is None:
            raise raftcoord.Refused("the item is sold out")
        session.execute(text("DELETE FROM units WHERE id = :id"), {"id": unit})
        insert_entry(session, key, item, -1, session.step(charge, card, PRICE_CENTS))
        session.after_commit(confirm, key)

    def transfer(session: Session, key: str, source: int, target: int, cents: int) -> None:
        for engine, account, by in zip(engines, (source, target), (-cents, cents), strict=True):
            connection = session.connection(bind_arguments={"bind": engine})
            change_or_refuse(connection, account, by)
            insert_entry(connection, key, account, by)

    def once_per_key(work: Callable[..., None]) -> Callable[..., bool]:
        def request(key: str, *arguments: object) -> bool:
            try:
                with sessions() as session:
                    session.run(lambda session: work(session, key, *arguments), key=key, operation="order")
            except raftcoord.Refused:
                return False
            return True

        return request

    return SimpleNamespace(
        order_charge_first=once_per_key(order_charge_first),
        order_stock_first=once_per_key(order_stock_first),
        order_unit=once_per_key(order_unit),
        transfer=once_per_key(transfer),
    )
