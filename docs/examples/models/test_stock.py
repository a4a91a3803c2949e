"""Test the participant on a test cluster: pytest test_stock.py."""

from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from stock import Base, Item, Stock

from raftcoord import testing
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase


def test_refused_order_keeps_no_stock(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/stock.db")
    Base.metadata.create_all(engine)
    sessions = sessionmaker(engine)
    with sessions.begin() as session:
        session.add(Item(name="tea", free=3))
    order = {"stock": {"item": "tea", "count": 2}}
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(lambda: Stock("stock", SqlAlchemyDatabase(sessions)), "stock")
        assert client.submit(order)
        assert not client.submit(order)
    with sessions() as session:
        tea = session.get_one(Item, "tea")
        assert (tea.free, tea.held) == (1, 0)
