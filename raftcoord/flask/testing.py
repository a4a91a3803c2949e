"""A test cluster for a Flask application."""

from collections.abc import Iterator
from contextlib import contextmanager

from flask import Flask, current_app, has_app_context

from raftcoord import testing
from raftcoord.errors import ConfigError
from raftcoord.flask import runtime
lazy from raftcoord.testing.one_node import OneNodeCluster

__all__ = ["cluster"]


@contextmanager
def cluster(app: Flask) -> Iterator[OneNodeCluster]:
    """Run a test cluster for ``app``. Tasks and failed undos run when you call ``settle()``.

    Keys, steps and tasks are deleted before and after the block. If the cluster URL is ``none``, no node starts.

    Raises:
        ConfigError: ``app.testing`` is false, or a database cannot be used.
    """
    state = runtime.get_state(app)
    if not app.testing:
        raise ConfigError(
            "a test cluster would delete this application's keys, steps and tasks. Nothing was changed. If it uses a "
            "test database, set TESTING = True in app.config"
        )
    options = {name: value for name, value in state.options.items() if name in ("undo_after", "key_ttl")}
    with testing._run_cluster(state.engine_urls, has_nodes=state.has_nodes) as made, runtime.own_other_jobs(app):
        made.reset()
        earlier, state.test_client = state.test_client, made.client(home=state.home_name, **options)
        try:
            yield made
        finally:
            state.test_client = earlier
            if has_app_context() and current_app == app:  # the test's own session may hold locks
                app.extensions["sqlalchemy"].session.rollback()
            made.reset()
