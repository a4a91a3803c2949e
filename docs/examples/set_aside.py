"""Appends a request to a file for `raftcoord txn check-keys`. consumer.py uses it.

After a crash, the file can have the same line twice. Decimal, UUID, dates and times are written as `submit` sends them.
Convert other values that JSON lacks, such as dataclasses, bytes and keys that are not strings, before you submit them.
"""

import json
import os
from decimal import Decimal
from pathlib import Path
from uuid import UUID


def set_aside(path, request):
    with Path(path).open("a") as file:
        file.write(json.dumps(request, default=to_text) + "\n")
        file.flush()
        os.fsync(file.fileno())
    directory = os.open(Path(path).parent, os.O_RDONLY)
    os.fsync(directory)  # a new file must survive a power failure too
    os.close(directory)


def to_text(value):
    """Write a Decimal, UUID, date or time as `submit` sends it."""
    return str(value) if isinstance(value, Decimal | UUID) else value.isoformat()
