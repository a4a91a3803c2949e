"""Test the Flask participant on a test cluster: pytest test_flask_stock.py."""

from flask_stock import Stock, create_app, db
from stock import Item

from raftcoord import testing
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase


def test_refused_order_keeps_no_stock(tmp_path):
    app = create_app(f"sqlite:///{tmp_path}/stock.db")
    with app.app_context():
        db.session.add(Item(name="tea", free=3))
        db.session.commit()
    database = SqlAlchemyDatabase(db.session, context=app.app_context)
    order = {"stock": {"item": "tea", "count": 2}}
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(lambda: Stock("stock", database), "stock")
        assert client.submit(order)
        assert not client.submit(order)
    with app.app_context():
        tea = db.session.get_one(Item, "tea")
        assert (tea.free, tea.held) == (1, 0)
