"""The resolver's process: for each resource, threads that sweep it, look for overdue work, and report to the nodes.

A resource that hangs does not delay the others, and the process keeps running while databases or nodes cannot be
reached. It can resolve the resources of several clusters. Each cluster has its own clients, so one that is down does
not stop the others. SIGTERM and SIGINT end it cleanly. So does kill -9, because the process holds no state that
must survive.
"""

import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.client.synchronous import Client
from raftcoord.config import Address, Config, load_clusters
from raftcoord.errors import ConfigError
from raftcoord.limits import ResolverBounds
from raftcoord.processes import daemon
from raftcoord.resolver.resource import Resource
from raftcoord.resolver.results import SweepReport
from raftcoord.resolver.threads import run_resolvers, send_report
from raftcoord.tls.keyring import require_credentials_file
from raftcoord.tls.principals import Principal, Role
from raftcoord.tls.watch import warn_while_idle

log: Final = logging.getLogger("raftcoord.resolver")

_ONCE_GRACE_S: Final = 5.0


def serve(
    config: Config | Iterable[Config],
    on_ready: Callable[[str], None],
    *,
    safety_s: float | None = None,
    metrics: Address | None = None,
) -> None:
    """Resolve the resources of one or more clusters until SIGTERM or SIGINT. Logs to stderr.

    ``on_ready`` receives a readiness message for each cluster, in order. ``metrics`` is the address for Prometheus
    metrics, which require the ``http`` extra.

    Raises ConfigError if a cluster has no resources or an invalid one.
    """
    daemon.set_up_process()
    with (
        daemon.stop_event() as stop,
        warn_while_idle(),
        resolving(clusters := load_clusters(config), stop, safety_s=safety_s, metrics=metrics, hands_over=True),
    ):
        for each in clusters:
            names = ", ".join(resource.name for resource in each.resources)
            on_ready(f"raftcoord resolver {each.cluster} ready: {names}")
        stop.wait()
        log.info("stopping")


@contextmanager
def resolving(
    config: Config | Iterable[Config],
    stop: threading.Event,
    *,
    safety_s: float | None = None,
    metrics: Address | None = None,
    checks_work: bool = True,
    hands_over: bool = False,
) -> Iterator[list[Resource]]:
    """Resolve all resources of ``config`` in background threads, until the block ends or ``stop`` is set.

    With ``checks_work``, also report overdue undos, tasks and messages. See ``run_resolvers`` for
    ``hands_over``, and ``serve`` for the other arguments.
    """
    with ExitStack() as stack:
        resources = _create_resources(load_clusters(config), stack, safety_s)
        if metrics is not None:
            from raftcoord.telemetry.metrics import served

            stack.enter_context(served(metrics, [resource.status.tally for resource, _ in resources]))
        with run_resolvers(resources, stop, checks_work=checks_work, hands_over=hands_over):
            yield [resource for resource, _ in resources]


class OnceResult(NamedTuple):
    """The result of ``once`` for one resource. If the sweep failed, ``seen`` is None and ``trouble`` has the reason.

    With several clusters, ``name`` includes the cluster, as in ``east/orders``.
    """

    name: str
    where: str
    seen: SweepReport | None
    trouble: str


def once(config: Config | Iterable[Config], *, safety_s: float | None = None) -> list[OnceResult]:
    """Sweep all resources until their current branches are finished, and return a result for each resource.

    By default this takes up to about ten seconds, and prints no logs. Raises ConfigError if a cluster has no resources
    or an invalid one.
    """
    logging.getLogger("raftcoord").addHandler(logging.NullHandler())
    with ExitStack() as clients:
        resources = _create_resources(load_clusters(config), clients, safety_s)
        deadline = time.monotonic() + ResolverBounds.damage_ms / 1000 + _safety_delay_s(safety_s) + _ONCE_GRACE_S
        found: dict[str, SweepReport | None] = {}

        def sweep(resource: Resource, client: Client) -> None:
            found[resource.label] = resource.once(deadline)
            resource.close()
            send_report(resource, client, secrets.token_hex(16))

        threads = [threading.Thread(target=sweep, args=each, daemon=True) for each in resources]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(0.0, deadline + _ONCE_GRACE_S - time.monotonic()))
        late = "it did not answer in time"
        return [
            OnceResult(
                each.label, each.where, found.get(each.label), each.status.trouble if each.label in found else late
            )
            for each, _ in resources
        ]


def _create_resources(
    clusters: tuple[Config, ...], clients: ExitStack, safety_s: float | None
) -> list[tuple[Resource, Client]]:
    """Return a (Resource, Client) pair for each resource in ``clusters``.

    A cluster's resources normally share one client. If its cluster.yaml enables TLS, each resource gets a client whose
    certificate covers only that resource's branches. All clients are registered on the exit stack ``clients``.
    """
    made = []
    for config in clusters:
        if not config.resources:
            raise ConfigError(
                f"{config.path or config.url or 'cluster.yaml'} names no resources, so there is nothing to resolve; "
                "list the databases under 'resources:', or set RAFTCOORD_RESOURCES"
            )
        names = frozenset(resource.name for resource in config.resources)
        shared = None
        if config.url or not config.tls:
            shared = clients.enter_context(Client.from_config(config, name="resolver"))
            shared._settings.resolves = tuple(sorted(names))  # a running node may not know recently added resources
        for each in config.resources:
            if shared is None:
                assert config.tls is not None
                credentials = require_credentials_file(config.tls, Principal(Role.RESOLVER, each.name))
                client = clients.enter_context(Client.from_config(config, name="resolver", credentials=credentials))
            else:
                client = shared
            made.append(
                (
                    Resource(
                        each,
                        names,
                        client,
                        safety_s=_safety_delay_s(safety_s),
                        elsewhere=each.elsewhere(config.resources),
                        label=f"{config.cluster}/{each.name}" if len(clusters) > 1 else each.name,
                    ),
                    client,
                )
            )
    return made


def _safety_delay_s(given: float | None) -> float:
    return limits.RESOLVER_SAFETY_MS / 1000 if given is None else given
