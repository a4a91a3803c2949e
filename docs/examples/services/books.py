"""Creates and audits the tables of all services."""

from sqlalchemy import NullPool, create_engine

ENTRIES = {"orders": "orders", "stock": "sales", "payment": "payments", "points": "points", "shipping": "parcels"}
BALANCES = {"stock": ("items", "tea"), "payment": ("accounts", "alice")}
OPENING = 1_000_000


def sql(url, statement):
    with create_engine(url.replace("postgresql:", "postgresql+psycopg:", 1), poolclass=NullPool).begin() as connection:
        result = connection.exec_driver_sql(statement)
        return result.all() if result.returns_rows else []


def create(name, url):
    sql(url, f"CREATE TABLE IF NOT EXISTS {ENTRIES[name]} (order_id TEXT NOT NULL PRIMARY KEY, amount INTEGER)")
    if name in BALANCES:
        table, row = BALANCES[name]
        sql(url, f"CREATE TABLE IF NOT EXISTS {table} (name TEXT NOT NULL PRIMARY KEY, amount INTEGER)")
        sql(url, f"INSERT INTO {table} SELECT '{row}', {OPENING} WHERE NOT EXISTS (SELECT 1 FROM {table})")


def audit(databases, statuses):
    """Yield each mistake. `statuses`: by order id, the HTTP status that the buyer received, or None."""
    entries = {name: dict(sql(url, f"SELECT * FROM {ENTRIES[name]}")) for name, url in databases.items()}
    orders = entries["orders"]
    for name, own in entries.items():
        if own != orders:
            yield f"{name} and orders differ in {sorted(own.items() ^ orders.items())}"
    for name, (table, _) in BALANCES.items():
        if sql(databases[name], f"SELECT sum(amount) FROM {table}")[0][0] != OPENING - sum(orders.values()):
            yield f"the {table} do not match the orders"
    for id, status in statuses.items():
        if status not in (None, 202) and (id in orders) != (status == 201):  # otherwise both outcomes are correct
            yield f"order {id} had the status {status}, but {'exists' if id in orders else 'is missing'}"
