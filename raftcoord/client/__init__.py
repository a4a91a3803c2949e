"""The client.

``Client`` and ``AsyncClient`` are facades. ``txn`` coordinates transactions over the application's connections, and
``transport`` sends requests to the nodes. Imports point from the facades to ``txn``, and from there to ``transport``.
"""
