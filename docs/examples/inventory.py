"""An inventory that takes part in transactions: {"inventory": {"item": "tea", "count": 2}}.

RAFTCOORD_CONFIG=cluster.yaml python inventory.py
"""

from dataclasses import dataclass

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve


@dataclass
class Order:
    item: str
    count: int


class Inventory(DatabaseParticipant):
    payload = Order
    schema = (
        "CREATE TABLE IF NOT EXISTS items (item VARCHAR(40) PRIMARY KEY, count INTEGER CHECK (count >= 0))",
        "INSERT OR IGNORE INTO items VALUES ('tea', 100)",
    )

    def reserve(self, connection, order):
        if order.count < 1:
            raise VoteNo(f"you cannot order {order.count} of them")
        taken = connection.execute(
            "UPDATE items SET count = count - ? WHERE item = ? AND count >= ?", [order.count, order.item, order.count]
        )
        if not taken.rowcount:
            raise VoteNo(f"there are not {order.count} of {order.item}")

    def confirm(self, connection, order):
        """Do nothing, because `reserve` has already reduced the count."""

    def cancel(self, connection, order):
        connection.execute("UPDATE items SET count = count + ? WHERE item = ?", [order.count, order.item])


if __name__ == "__main__":
    serve(Inventory("inventory", "sqlite:///inventory.db"), "inventory")
