from collections.abc import Iterator
from contextlib import contextmanager

from model import Address, User
from program import billing, orders, sessions
from sqlalchemy.orm import Session


@contextmanager
def rolled_back() -> Iterator[Session]:
    """Roll back all changes on exit."""
    with billing.connect() as users, orders.connect() as addresses:
        outer = users.begin(), addresses.begin()
        binds = {User: users, Address: addresses}
        with sessions(binds=binds, join_transaction_mode="create_savepoint") as session:
            yield session
        for each in outer:
            each.rollback()
