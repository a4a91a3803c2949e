"""Commits one transaction in all resources of a cluster.yaml, and exits after the decision of a second one.

Each transaction inserts an order and writes a message. The inbox has seen the first message.
"""

import os
import sqlite3
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pymysql

from raftcoord import Client
from raftcoord.config import Config


def connect(url: str) -> Any:
    """Open a connection as an application would."""
    parts = urlsplit(url)
    if parts.scheme == "sqlite":
        return sqlite3.connect(url.removeprefix("sqlite:///"), timeout=60)
    if parts.scheme == "postgresql":
        return psycopg.connect(url)
    return pymysql.connect(host=parts.hostname, port=parts.port, user=parts.username, database=parts.path[1:])


def exit_before_second_phase() -> None:
    """Replace every dialect's methods that commit a prepared branch."""
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("raftcoord.")]
    for dialect in {each for module in modules for each in vars(module).values() if isinstance(each, type)}:
        for method in vars(dialect).keys() & {"commit_prepared", "commit_prepared_here"}:
            setattr(dialect, method, lambda *_, **__: os._exit(0))


def place_order(connection: Any, number: int) -> None:
    connection.cursor().execute(f"INSERT INTO orders VALUES ({number}, 'Zoë')")
    if find_spec("raftcoord.outbox"):
        outbox = import_module("raftcoord.outbox")
        message = outbox.put(connection, "orders", f"order-{number}", {"number": number})
        if number == 1 and hasattr(outbox, "is_new"):
            assert outbox.is_new(connection, "mail", message)


def main(path: str) -> None:
    config = Config.load(path)
    connections = {resource.name: connect(resource.url()) for resource in config.resources}
    with Client.from_config(config) as client:
        for number in (1, 2):
            with client.transaction(timeout=60) as tx:
                for name, connection in connections.items():
                    place_order(tx.enlist(connection, name), number)
                if number == 2:
                    exit_before_second_phase()
    sys.exit("the second transaction was not interrupted")
