"""Serve the stock in its own process: python serve_stock.py."""

from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from stock import Base, Stock

from raftcoord.participants.serve import serve
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase

engine = create_engine("sqlite:///stock.db")
Base.metadata.create_all(engine)  # omit this if you use Alembic
serve(lambda: Stock("stock", SqlAlchemyDatabase(sessionmaker(engine))), "stock")
