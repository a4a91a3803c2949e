"""A shop's three Django services: orders, stock and payment. They run under gunicorn, each with a PostgreSQL database.

``bench services`` measures them, and the drill ``databases-services`` disturbs them. Like an application, they use only
raftcoord's public API. Their load, faults and audits belong to the benchmark and the drill.
"""
