"""Serve the stock from each process of a Flask application: gunicorn web:app."""

from flask_stock import Stock, create_app, db

from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase

app = create_app()
database = SqlAlchemyDatabase(db.session, context=app.app_context)
serve_in_thread(lambda: Stock("stock", database), "stock")
