"""The participant of stock.py, for Flask-SQLAlchemy. Give the flask command --app flask_stock."""

from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from stock import Base, Item

from raftcoord.participants.database import DatabaseParticipant, VoteNo

db = SQLAlchemy(model_class=Base)


def create_app(url: str = "sqlite:///stock.db") -> Flask:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)
    with app.app_context():
        db.create_all()
    return app


def move(name: str, free: int, held: int) -> Item:
    item = db.session.get_one(Item, name, with_for_update=True)
    item.free += free
    item.held += held
    db.session.commit()
    return item


class Stock(DatabaseParticipant):
    def reserve(self, session, line):
        if move(line["item"], free=-line["count"], held=line["count"]).free < 0:
            raise VoteNo("sold out")  # the change is rolled back, despite the commit

    def confirm(self, session, line):
        move(line["item"], free=0, held=-line["count"])

    def cancel(self, session, line):
        move(line["item"], free=line["count"], held=-line["count"])
