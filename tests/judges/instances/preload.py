"""The imports of the server from which the instances are forked. They save each instance most of its start."""

import gc
from importlib import import_module
from typing import Final

_MODULES: Final = (
    "tests.judges.instances.application",
    "raftcoord.databases.postgresql.drivers.psycopg",
    "raftcoord.databases.mariadb.drivers.pymysql",
    "psycopg",
    "pymysql",
    "uvloop",
    "encodings.idna",
)

for name in _MODULES:
    import_module(name)
gc.freeze()  # a collection in a child would copy every page
