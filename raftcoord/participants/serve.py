"""Run a participant as a process: ``serve(participant, "till", Config.load("cluster.yaml"))``.

Pass a list of configurations to serve several clusters.

On SIGTERM or SIGINT, the process finishes its running requests, sends their replies and exits. The caller must close
the participant. uvloop is used if it is installed (the "fast" extra).

A participant's constructor connects to its database. With ``serve(lambda: Seats("seats", url), ...)`` the process waits
until the database can be reached, so it can be started before the database. ``serve`` then closes the participant.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, cast

from raftcoord._internal import logs, loops, permissions
from raftcoord._internal.env import Env, monotonic
from raftcoord._internal.sanitize import RateLimitedLogger
from raftcoord._internal.user_code import await_result, run_to_end
from raftcoord.api.roster import NodeAddress
from raftcoord.config import Address, Config, load_clusters
from raftcoord.databases.programs import ConnectionLost, LoginRefused
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError, StorageError
from raftcoord.participants.clusters import parts_of, warn_of_others
from raftcoord.participants.functions import check_parameters
from raftcoord.participants.interface import Participant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.worker import Worker
from raftcoord.processes import daemon
from raftcoord.storage.known_members import is_grown, members_of
from raftcoord.tls.keyring import Keyring, keyring_for
from raftcoord.tls.principals import Principal, Role
from raftcoord.types import checked_name

__all__ = ["accounts_of", "ready_line", "run", "serve", "serve_accounts", "serve_http"]

_log: Final = logging.getLogger("raftcoord.participants")

_AMOUNT: Final = re.compile(r"-?[0-9]{1,19}", re.ASCII)
_SEVERAL_ACCOUNTS: Final = re.compile(r"=\s*-?[0-9]+\s*[,; ]")


def _print(ready: str) -> None:
    print(ready, flush=True)


def ready_line(name: str, cluster: str = "") -> str:
    """Return the line that reports participant ``name`` as connected.

    Pass the cluster's name as ``cluster`` if the process serves several clusters.
    """
    return (
        f"raftcoord participant {name} of cluster {cluster} ready" if cluster else f"raftcoord participant {name} ready"
    )


def serve(
    participant: Participant | Callable[[], Participant],
    name: str,
    config: Config | Iterable[Config],
    on_ready: Callable[[str], None] = _print,
    *,
    metrics: Address | None = None,
) -> None:
    """Serve a participant until the process receives SIGTERM or SIGINT.

    If the participant's ``run`` raises an exception other than RaftcoordError, the exception propagates to the caller.

    Args:
        participant: A Participant, or a function that creates one. While the database is unreachable, the error is
            logged and the function is retried every second. If the database refuses the login, the process exits.
        name: The participant's name in transactions.
        config: The configuration of one cluster, or a list of configurations.
        on_ready: Called with ``ready_line`` when the first node of a cluster accepts the participant.
        metrics: The address at which to serve Prometheus metrics. Requires the ``http`` extra.

    Raises:
        SystemExit: An error occurred and was printed to stderr. The exit code is 2 for a setup error, such as state
            that belongs to another cluster, and 1 otherwise.
    """
    try:
        run(participant, name, config, on_ready, metrics=metrics)
    except RaftcoordError as error:
        print(f"raftcoord participant {name}: {error}", file=sys.stderr, flush=True)
        sys.exit(2 if isinstance(error, ConfigError | LocalProtocolError) else 1)


def run(
    participant: Participant | Callable[[], Participant],
    name: str,
    config: Config | Iterable[Config],
    on_ready: Callable[[str], None] = _print,
    *,
    metrics: Address | None = None,
) -> None:
    """Serve a participant like ``serve``, but raise errors instead of exiting.

    Exceptions from the participant's ``run`` propagate to the caller.

    Raises:
        WrongCluster: The participant's state belongs to another cluster.
        StorageError: The participant's storage failed.
    """
    checked_name(name, "participant")
    check_parameters(on_ready, ["line"])
    principal = Principal(Role.PARTICIPANT, name)
    clusters = [(each, keyring_for(each.tls, principal=principal)) for each in load_clusters(config)]
    if isinstance(participant, Participant | type):  # the worker refuses a class
        loops.run(_serve(cast("Participant", participant), name, clusters, on_ready, metrics))
        return
    check_parameters(participant, ())
    created = daemon.wait_for(f"the database of participant {name}", partial(run_to_end, participant), _outage)
    if created is not None:
        try:
            loops.run(_serve(created, name, clusters, on_ready, metrics))
        finally:
            run_to_end(created.close)


def run_until(stop: threading.Event, given: Participant | Callable[[], Participant], name: str, config: Config) -> None:
    """Like ``run``, for a thread: serve until ``stop`` is set, and then close the participant."""
    keyring = keyring_for(config.tls, principal=Principal(Role.PARTICIPANT, checked_name(name, "participant")))
    log = RateLimitedLogger(_log, monotonic)
    participant = given if isinstance(given, Participant) else None
    while participant is None:
        try:
            participant = run_to_end(cast("Callable[[], Participant]", given))
        except StorageError as error:
            if not (why := _outage(error)):
                raise
            log.warning("waiting for the database of participant %s: %s", name, why)
            if stop.wait(1.0):
                return
        else:
            if not isinstance(participant, Participant):
                raise LocalProtocolError(f"the function for participant {name} must return a Participant")

    def on_stop(end: Callable[[], None]) -> None:
        if stop.is_set():
            end()
        else:
            asyncio.get_running_loop().call_later(0.1, on_stop, end)

    try:
        loops.run(_serve(participant, name, [(config, keyring)], partial(_log.info, "%s"), None, on_stop))
    finally:
        run_to_end(participant.close)


def _outage(error: Exception) -> str:
    """Why the participant's database cannot be reached, or "" if waiting does not help: it refuses the login,
    or is a file.
    """
    cause = error.__cause__ or error.__context__  # `raise ... from None` sets the context too
    if not isinstance(error, StorageError) or not isinstance(cause, ConnectionLost) or isinstance(cause, LoginRefused):
        return ""
    return "" if isinstance(cause.__context__, sqlite3.Error) else str(cause)


def serve_accounts(
    db: Path,
    name: str,
    config: Config | Iterable[Config],
    accounts: Mapping[str, int],
    on_ready: Callable[[str], None] = _print,
    *,
    metrics: Address | None = None,
) -> None:
    """Serve the SQLite participant on the file ``db``, and log to stderr.

    ``accounts`` are created only in a new file. The other arguments are the same as for ``serve``.
    """
    _prepare_process(name)
    participant = SqliteParticipant(db)
    try:
        if accounts and not participant.open_accounts_once(accounts):
            _log.info("%s already has accounts, so --open is ignored", db)
        run(participant, name, config, on_ready, metrics=metrics)
    finally:
        participant.close()


def serve_http(
    url: str,
    secret: bytes,
    name: str,
    config: Config | Iterable[Config],
    on_ready: Callable[[str], None] = _print,
    *,
    metrics: Address | None = None,
) -> None:
    """Wait for the HTTP service at ``url`` to respond, then serve it as participant ``name``, logging to stderr.

    Raises:
        ConfigError: The URL or the configuration is invalid.
        WrongCluster: The service's state belongs to another cluster.
        ServiceFailed: The service returned an invalid response.
    """
    from raftcoord.participants.http.participant import HttpParticipant
    from raftcoord.rpc.http_service import trusted

    first, *others = load_clusters(config)
    if others:
        raise ConfigError(
            "an HTTP service supports only one cluster per URL. Run this command once for each cluster, with separate "
            f"URLs, such as {url}/{first.cluster} and {url}/{others[0].cluster}, and store each cluster's branches "
            "separately"
        )
    service = trusted(url, secret, allow_remote=first.allow_remote)
    _prepare_process(name)
    participant = HttpParticipant(service)
    try:
        participant.wait_for_service()
        run(participant, name, first, on_ready, metrics=metrics)
    finally:
        participant.close()


def _prepare_process(name: str) -> None:
    checked_name(name, "participant")
    daemon.exit_with_parent()
    os.umask(permissions.UMASK)
    logs.to_stderr("%(asctime)s %(levelname)s %(message)s", participant=name)


def accounts_of(options: Iterable[str]) -> dict[str, int]:
    """Parse ``--open KEY=AMOUNT`` options into accounts. Raises ConfigError if an option is invalid."""
    accounts: dict[str, int] = {}
    for text in options:
        key, amount = _account(text)
        if key in accounts:
            raise ConfigError(f"--open {text}: the account {key!r} is given twice; remove one")
        accounts[key] = amount
    return accounts


def _account(text: str) -> tuple[str, int]:
    if _SEVERAL_ACCOUNTS.search(text):
        raise ConfigError(
            f"--open {text}: only one account is allowed per option; repeat the option for each account, such as "
            "--open alice=5 --open bob=6"
        )
    key, equals, amount = text.rpartition("=")
    if not key or not equals or _AMOUNT.fullmatch(amount) is None:
        raise ConfigError(
            f"--open {text}: expected KEY=AMOUNT with an integer amount (cents), such as --open alice=10000"
        )
    return key, int(amount)


async def _serve(
    participant: Participant,
    name: str,
    clusters: Sequence[tuple[Config, Keyring | None]],
    on_ready: Callable[[str], None],
    metrics: Address | None,
    on_stop: Callable[[Callable[[], None]], object] = loops.handle_stop_signals,
) -> None:
    are_several = len(clusters) > 1
    names = [each.cluster for each, _ in clusters]
    warn_of_others(participant, name, names)
    parts = parts_of(participant, names)
    with ExitStack() as ends:
        executor = ends.enter_context(ThreadPoolExecutor(1, f"participant {name}")) if are_several else None
        workers = [
            Worker(
                part,
                name,
                _addresses(each),
                Env.real(),
                cluster_name=each.cluster,
                executor=executor,
                keyring=keyring,
                is_one_of_several=are_several,
                allow_remote=each.allows_remote_nodes,
            )
            for part, (each, keyring) in zip(parts, clusters, strict=True)
        ]

        def stop() -> None:
            for worker in workers:
                worker.stop()

        loop = asyncio.get_running_loop()
        on_stop(stop)
        if metrics is not None:
            from raftcoord.telemetry.metrics import served

            ends.enter_context(served(metrics, [worker.tally for worker in workers]))

        async def announce(worker: Worker, cluster: str) -> None:
            await worker.ready.wait()
            await await_result(on_ready, ready_line(name, cluster if are_several else ""))

        announcing = [loop.create_task(announce(*each)) for each in zip(workers, names, strict=True)]
        running = [loop.create_task(worker.run()) for worker in workers]
        try:
            await asyncio.wait(running, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            for task in announcing:
                task.cancel()
            stop()
            ended = await asyncio.gather(*running, return_exceptions=True)
        for error in ended:
            if isinstance(error, BaseException):
                raise error


def _addresses(config: Config) -> list[NodeAddress]:
    if is_grown(config):
        return [NodeAddress(node.client.host, node.client.port, node.name) for node in members_of(config)]
    return [NodeAddress(*endpoint) for endpoint in config.endpoints]
