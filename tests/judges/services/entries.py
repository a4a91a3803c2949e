"""Runs a request with plain connections, in an SQLAlchemy session, or in a Django block."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache, partial
from typing import Any, NamedTuple

import psycopg
from django.db import DatabaseError, connections, transaction
from sqlalchemy import table, text

from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn import retry
from raftcoord.client.txn.joined.join import Join
from raftcoord.django.block import Block
from raftcoord.integrations.shared.common import run_with_retries
from raftcoord.integrations.sqlalchemy import Session
from raftcoord.integrations.sqlalchemy.shared import SharedSession
from raftcoord.steps.keys.request import KeyOptions, Request
from tests.judges.services.stories import DATABASES, Story
from tests.judges.services.world import World


class Operations(NamedTuple):
    """One attempt. ``api``: has ``http``, ``step`` and ``after_commit``. ``execute``: takes a database and SQL."""

    tx: Any
    api: Any
    execute: Callable[[str, str], object]
    savepoint: Callable[[], AbstractContextManager[Any]]
    on_commit: Callable[[Callable[[], None]], None] | None = None


Work = Callable[[Operations], Any]


class Entry(NamedTuple):
    """One request. It needs its own thread, as in a web server. ``join``: None for the outermost caller."""

    world: World
    story: Story
    service: str
    attempts: int = 1
    join: Join | None = None

    def run(self, work: Work, options: KeyOptions) -> Any:
        client = self.world.clients[self.service]
        request = Request(client._services(), *options, is_http=self.join is not None)
        if self.join is not None and self.story.entry != "sqlalchemy":
            run_now(self.join.verify(client._services(), DATABASES[self.service]))
            request.join = self.join
        return getattr(self, self.story.entry)(client, request, work)

    def plain(self, client: Any, request: Request, work: Work) -> Any:
        def attempt(tx: retry.Attempt) -> Any:
            @cache
            def enlisted(name: str) -> Any:
                connection = tx._borrowed.enter_context(self.world.connection(name))
                if self.world.kind == "postgresql":
                    level = psycopg.IsolationLevel.SERIALIZABLE
                    connection.isolation_level = level if self.story.is_serializable else None
                elif self.world.kind == "sqlite":  # a duplicate waits this long for the file
                    connection.execute(f"PRAGMA busy_timeout = {5000 if self.story.is_calm else 300}")
                return tx.enlist(connection, name)

            if self.join is not None:
                enlisted(self.service)
            return work(Operations(tx, tx, lambda name, sql: enlisted(name).cursor().execute(sql), tx.savepoint))

        return retry.run(client, attempt, self.attempts, self.story.timeout, "decided", request)

    def sqlalchemy(self, client: Any, request: Request, work: Work) -> Any:
        def execute(name: str, sql: str) -> None:
            session.execute(text(sql), bind_arguments={"bind": self.world.engines[name]})

        def attempt() -> Any:
            return work(Operations(session._atomic._transaction, session, execute, session.begin_nested))

        binds = {table(name): self.world.engines[name] for name in DATABASES[self.service]}
        session = Session(binds=binds, client=client, timeout=self.story.timeout)
        with session, SharedSession(session, self.service) as shared:
            return shared.run(request, attempt, self.attempts, self.join)

    def django(self, client: Any, request: Request, work: Work) -> Any:
        aliases, blocks = {name: name for name in DATABASES[self.service]}, list[Block]()

        def block() -> Block:
            blocks.append(Block(lambda: client, aliases, timeout=self.story.timeout, request=request))
            return blocks[-1]

        def execute(name: str, sql: str) -> None:
            connections[name].cursor().execute(sql)

        def attempt() -> Any:
            tx: Any = blocks[-1]._transaction
            savepoint = partial(transaction.atomic, self.service) if len(aliases) == 1 else tx.savepoint
            return work(Operations(tx, tx, execute, savepoint, partial(transaction.on_commit, using=self.service)))

        try:
            return run_with_retries(request, block, attempt, self.attempts, DatabaseError)
        finally:
            connections.close_all()
