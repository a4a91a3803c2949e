"""The data directory of a node.

    journal-N   the Raft log, term and vote; each batch is synced before it is acknowledged (journal.py, segment.py)
    node.db     the ledger in SQLite, with the index of the last applied entry (schema.py, records.py, reader.py)
    node.mark   how much those two must contain, to detect lost writes (watermark.py)
    node.sums   the checksums of node.db's pages, for a fast start (page_sums.py)
    past.db     recent events for ``raftcoord txn why``; no decision depends on them (trace_store.py)

Start with node_db.py, which writes the journal and node.db. snapshot.py copies the ledger for a follower or a backup.
"""
