"""The faults that drills and demos inject, grouped by the part that they break.

A fault is an asynchronous generator that yields when it is injected, and again when it is healed. A drill file can use
a fault once it has an entry in ``table.FAULTS``.
"""
