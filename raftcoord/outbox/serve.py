"""The ``raftcoord outbox`` commands, which run a resource's relays, create its tables and list its messages."""

import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from typing import Final

from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.protocols import NO_TABLE_CODES, SqlError
from raftcoord.errors import ConfigError
from raftcoord.outbox import last_errors
from raftcoord.outbox.adapters import TIMEOUT_S, Webhook, adapter_for
from raftcoord.outbox.inbox import ensure_inbox
from raftcoord.outbox.messages import TopicBacklog, ensure_tables, read_backlog, validate_topic
from raftcoord.outbox.relay import END_S, OutboxRelay, UnservedTopics
from raftcoord.processes import daemon

log: Final = logging.getLogger("raftcoord.outbox")

_BROKER_SHUTDOWN_TIMEOUT_S: Final = 1.0
"""Seconds to wait for a broker's acknowledgements at shutdown. Consumers can detect messages that are resent."""
_JOIN_TIMEOUT_S: Final = END_S + 4.0
"""Seconds to wait for a relay thread at shutdown, in case its database is unresponsive."""


def serve(
    config: Config,
    resource: str,
    targets: Mapping[str, str],
    secret: bytes,
    on_ready: Callable[[str], None],
    timeout: float = TIMEOUT_S,
    headers: Mapping[str, Mapping[str, str]] | None = None,
) -> None:
    """Relay the messages of ``resource`` until SIGTERM or SIGINT, logging to stderr. Raises ConfigError.

    ``targets`` holds the URLs and ``headers`` the webhook headers, both keyed by topic. Each topic has its own relay,
    so that a target that is down does not delay other topics.
    """
    daemon.set_up_process()
    with daemon.stop_event() as stop, run_relays(config, resource, targets, secret, stop, timeout, headers):
        on_ready(f"raftcoord outbox {resource} ready: {', '.join(targets)}")
        stop.wait()
        log.info("stopping")


@contextmanager
def run_relays(
    config: Config,
    resource: str,
    targets: Mapping[str, str],
    secret: bytes,
    stop: threading.Event,
    timeout: float,
    headers: Mapping[str, Mapping[str, str]] | None = None,
    *,
    once: bool = False,
) -> Iterator[None]:
    """Run one relay thread per topic for the duration of the block. A relay that fails sets ``stop``.

    With ``once``, the relays instead send the waiting messages after the block, one topic at a time.
    """
    url, unserved, relays = _resource_url(config, resource), UnservedTopics(targets), list[OutboxRelay]()
    for topic, to in targets.items():
        adapter = adapter_for(to, secret, config, timeout, (headers or {}).get(topic))
        end_s = END_S if isinstance(adapter, Webhook) else _BROKER_SHUTDOWN_TIMEOUT_S
        relays.append(OutboxRelay(url, validate_topic(topic), adapter, unserved=unserved, end_s=end_s, once=once))
    logging.getLogger("aiormq").setLevel(logging.CRITICAL)  # the relay logs why a message was not accepted
    if once:
        yield
        for relay in relays:
            relay.run(stop)
    else:
        with daemon.run_in_threads({relay.topic: partial(relay.run, stop) for relay in relays}, stop, _JOIN_TIMEOUT_S):
            yield


def create_tables(config: Config, resource: str) -> None:
    """Create any missing outbox and inbox tables in ``resource``. Raises ConfigError, SqlError or ConnectionLost."""
    with closing(drivers.connect(_resource_url(config, resource))) as session:
        ensure_tables(session)
        ensure_inbox(session)
        last_errors.ensure_table(session)


def list_backlog(config: Config, resource: str) -> list[TopicBacklog]:
    """Return the number and age of the waiting messages by topic. Raises ConfigError, SqlError or ConnectionLost."""
    with closing(drivers.connect(_resource_url(config, resource))) as session:
        try:
            return read_backlog(session)
        except SqlError as error:
            advice = f": create it with `raftcoord outbox init {resource}`" if error.code in NO_TABLE_CODES else ""
            raise ConfigError(f"the outbox of {resource} cannot be read ({error}){advice}") from None


def _resource_url(config: Config, resource: str) -> str:
    return config.resource(resource).url()
