"""The Redis adapter. It supports a single server, a primary among several hosts, Sentinel and Redis Cluster."""

import logging
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from raftcoord._internal.redis_durability import SETTING_NAMES, describe_redis_risk
from raftcoord.databases.error_descriptions import mark_quoted
from raftcoord.errors import ConfigError
from raftcoord.outbox.interface import NotDelivered, TargetBusy
from raftcoord.outbox.messages import OutboxMessage
from raftcoord.outbox.targets import common
from raftcoord.outbox.targets.urls import HOW_TO_ACCEPT_RISK, BrokerUrl

log: Final = logging.getLogger("raftcoord.outbox")

ANSWER_S: Final = 10.0
"""Timeout for a Redis response, in seconds."""
_PORT: Final = 6379
_SENTINEL_PORT: Final = 26379
_INFO_COMMANDS: Final = (("INFO", "server"), ("INFO", "persistence"))
_CHECK_COMMANDS: Final = (*_INFO_COMMANDS, *(("CONFIG GET", name) for name in SETTING_NAMES))
"""The commands of the durability check. Before version 7, each accepts only one argument."""


class RedisStream(common.BrokerAdapter):
    """Appends each message to the stream named after its topic, as an entry with the fields id, key and body.

    The URL is redis://HOST:PORT[,HOST:PORT...]/DATABASE, or rediss:// for TLS. With ``?sentinel=NAME`` the hosts are
    sentinels, and ``sentinel_password`` is their password. Redis Cluster is detected. Raises ConfigError.

    The server's durability is checked before the first message, and again in the round trip of each batch. The URL can
    end with #check_durability=false to skip this.
    """

    def __init__(self, url: str) -> None:
        try:
            import redis
        except ImportError:
            raise common.missing_client_error("Redis", "redis") from None
        self._redis: Any = redis
        # The last three are raised if ``cancel`` closes the connection during a call.
        self._errors = (redis.RedisError, redis.exceptions.RedisClusterException, OSError, ValueError, AttributeError)
        parts = BrokerUrl(url, "Redis")
        self._service = parts.options.pop("sentinel", "")
        self._sentinel_password = parts.options.pop("sentinel_password", None) if self._service else None
        self._is_tls = parts.scheme == "rediss"
        self._options: dict[str, Any] = {"socket_timeout": ANSWER_S, "socket_connect_timeout": common.CONNECT_TIMEOUT_S}
        if self._is_tls and parts.options.get("ssl_cert_reqs") != "none":
            self._options["ssl_check_hostname"] = True  # redis-py 5 accepts a certificate for any host by default
        self._hosts: deque[tuple[str, int]] = deque()
        try:
            for host in parts.hosts:
                self._options |= self._redis.connection.parse_url(parts.for_host(host))
                port = self._options.pop("port", _SENTINEL_PORT if self._service else _PORT)
                self._hosts.append((self._options.pop("host", "localhost"), port))
            pool = redis.ConnectionPool(**self._options)
            pool.connection_class(**pool.connection_kwargs)  # checks the options, and does not connect
        except TypeError as error:
            why = parts.scrub(str(error))
            raise ConfigError(f"the Redis URL has an unknown option ({why}): remove or correct it") from None
        except ValueError, redis.RedisError:
            raise ConfigError("the Redis URL cannot be used: expected redis://HOST:PORT/DATABASE") from None
        path = parts.path.strip("/")
        if path and not path.isdecimal():
            log.warning(
                "the path in the Redis URL is ignored, because it is not a database number. Messages go to the stream "
                "named after their topic"
            )
        elif path and "db" in parts.options:
            log.warning("the option db overrides the database in the Redis URL's path; specify only one of them")
        self._connection_class = self._options.pop("connection_class", redis.Connection)
        self._is_cluster = False
        self._check_durability = parts.check_durability
        self._durable_client: Any = None
        """The client whose server has passed the latest check, or None."""
        self._durable_run_id = ""
        self._logged_risk = ""
        self._client: Any = None
        self._connecting = threading.Lock()
        self._cancellations = 0

    def send_many(self, messages: Sequence[OutboxMessage]) -> Sequence[NotDelivered | None]:
        results: list[NotDelivered | None] = [None] * len(messages)
        unsent, cancellations, causes = list(range(len(messages))), self._cancellations, {}
        for _ in range(len(self._hosts) + 1):  # the first host is tried again, because its address may have moved
            host, client = self._hosts[0], None
            try:
                client = self._get_client()
                if cancellations != self._cancellations:
                    raise NotDelivered("the relay has stopped sending")
                answers = self._append(client, [messages[position] for position in unsent])
            except self._errors as error:
                answers = [error] * len(unsent)
            failed = {at: answer for at, answer in zip(unsent, answers, strict=True) if isinstance(answer, Exception)}
            for position in unsent:
                results[position] = None
            if not failed:
                break
            unsent, first = list(failed), next(iter(failed.values()))
            causes[host] = self._describe_error(first)
            why = "; ".join(sorted(set(causes.values())))
            refusal = mark_quoted(NotDelivered(f"Redis did not accept the message: {why}"), why)
            for position in unsent:
                results[position] = refusal
            if cancellations != self._cancellations or not self._fail_over(client, first):
                break
        return results

    def check(self, topic: str) -> None:
        causes = set()
        for host, port in list(self._hosts):
            try:
                client = self._get_client()
                if not self._is_cluster and self._fetch_server_info(client).get("cluster_enabled"):
                    self._is_cluster = True
                    self._discard_client(client)
                    client = self._get_client()
                checks = _run_checks_on_primary(client, self._find_route(client, topic))
                risk = self._describe_risk(checks) if checks and self._check_durability else ""
            except self._errors as error:
                causes.add(self._describe_error(error))
            else:
                if risk:
                    raise TargetBusy(risk)
                if checks:
                    return
                causes.add(f"{host}:{port} is a replica")
            self._hosts.rotate(-1)
            self._discard_client(self._client)
        raise NotDelivered(f"there is no connection to a primary of Redis: {'; '.join(sorted(causes))}")

    def cancel(self) -> None:
        self._cancellations += 1
        self._discard_client(self._client)

    def close(self) -> None:
        self.cancel()

    def _append(self, client: Any, messages: Sequence[OutboxMessage]) -> list[Any]:
        """Append the messages, and return an entry id or an exception for each. Raises TargetBusy if Redis is lossy."""
        topic = messages[0].topic
        appends = [("XADD", topic, "*", "id", each.id, "key", each.key, "body", each.body) for each in messages]
        if not self._check_durability:
            return _run_pipeline(client, appends)
        route = self._find_route(client, topic)
        # A replica is not checked, because its refusal of the messages causes a failover.
        if client is not self._durable_client and (checks := _run_checks_on_primary(client, route)):
            self._require_durability(client, checks)
        # The check comes last, so that it also detects a change just before the messages.
        answers = _run_pipeline(client, [*appends, *_CHECK_COMMANDS], **route)
        entries, checks = answers[: len(appends)], answers[len(appends) :]
        if not all(isinstance(each, Exception) for each in entries):
            if (new_route := self._find_route(client, topic)) != route:  # the cluster has redirected the messages
                checks = _run_pipeline(client, _CHECK_COMMANDS, **new_route)
            self._require_durability(client, checks)
        return entries

    def _find_route(self, client: Any, topic: str) -> dict[str, Any]:
        """Return the command options that select the server which has the stream."""
        is_cluster = isinstance(client, self._redis.RedisCluster)
        return {"target_nodes": client.get_node_from_key(topic)} if is_cluster else {}

    def _require_durability(self, client: Any, answers: Sequence[Any]) -> None:
        """Raise TargetBusy unless the ``answers`` to _CHECK_COMMANDS show a durable server."""
        risk = self._describe_risk(answers)
        if risk and risk != self._logged_risk:  # the relay's own log line shortens it
            log.error("the relay keeps its messages in the outbox: %s", risk)
        self._logged_risk = risk
        if risk:
            self._durable_client = None
            raise TargetBusy(risk)
        self._durable_client = client
        self._durable_run_id = _merge_info(answers).get("run_id", "")

    def _describe_risk(self, answers: Sequence[Any]) -> str:
        """Return how the server can lose messages, given its ``answers`` to _CHECK_COMMANDS, or "" if it is durable."""
        for answer in answers:
            if isinstance(answer, Exception) and not isinstance(answer, self._redis.ResponseError):
                raise answer
        info = _merge_info(answers)
        settings = _merge_answers(answers[len(_INFO_COMMANDS) :])
        return describe_redis_risk(
            "Redis", info, settings, durable_run_id=self._durable_run_id, how_to_accept=HOW_TO_ACCEPT_RISK
        )

    def _get_client(self) -> Any:
        with self._connecting:
            if (client := self._client) is None:
                client = self._client = self._new_client()
            return client

    def _new_client(self) -> Any:
        redis, options = self._redis, self._options | ({"ssl": True} if self._is_tls else {})
        if self._service:
            login = {name: value for name, value in options.items() if name.startswith(("socket_", "ssl"))}
            login |= {"password": self._sentinel_password, "retry": redis.retry.Retry(redis.backoff.NoBackoff(), 0)}
            return redis.Sentinel(list(self._hosts), sentinel_kwargs=login).master_for(self._service, **options)
        if self._is_cluster:
            options.pop("db", None)  # the server has already refused any other database than 0
            if dropped := options.keys() - set(redis.cluster.REDIS_ALLOWED_KEYS):
                raise NotDelivered(
                    f"this version of redis-py ignores {', '.join(sorted(dropped))} for a cluster: pip install -U redis"
                )
            nodes = [redis.cluster.ClusterNode(*host) for host in self._hosts]
            return redis.RedisCluster(startup_nodes=nodes, require_full_coverage=False, **options)
        host, port = self._hosts[0]
        return redis.Redis.from_pool(
            redis.ConnectionPool(self._connection_class, host=host, port=port, **self._options)
        )

    def _describe_error(self, error: Exception) -> str:
        if isinstance(error, self._redis.sentinel.MasterNotFoundError):  # its text can reveal connection options
            return f"no sentinel has a primary for {self._service!r}: check the name, the hosts and sentinel_password"
        return common.format_error(error)

    def _fail_over(self, client: Any, error: Exception) -> bool:
        """Switch hosts or refresh the cluster topology if ``error`` requires it. Returns whether to retry at once."""
        if self._is_cluster:  # its client has already retried, and knows nodes that are not in the URL
            if client is not None:
                with suppress(*self._errors):
                    client.nodes_manager.initialize()
                    return False
                self._discard_client(client)
            return False
        kinds = self._redis.exceptions
        if isinstance(error, kinds.ResponseError) and not isinstance(error, kinds.ReadOnlyError):
            # redis-py 5 has no class for a redirection outside of its cluster client.
            self._is_cluster = isinstance(error, kinds.AskError) or bool(
                self._fetch_server_info(client).get("cluster_enabled")
            )
            if not self._is_cluster and self._fetch_server_info(client).get("role") != "slave":
                return False
        if client is self._client:
            self._hosts.rotate(-1)
        self._discard_client(client)
        return True

    def _discard_client(self, client: Any) -> None:
        if client is self._client:
            self._client = None
        if client is not None:
            with suppress(*self._errors):
                client.close()

    def _fetch_server_info(self, client: Any) -> dict[str, Any]:
        """Return the result of INFO, or {} if the command fails, for example because it is not permitted."""
        try:
            return dict(client.info())
        except self._errors:
            return {}


def _run_pipeline(client: Any, commands: Sequence[Sequence[str]], **route: Any) -> list[Any]:
    """Send the commands in one round trip, and return a response or an exception for each.

    ``route`` applies to the commands without a key. A cluster's client routes XADD itself, and follows redirections.
    """
    with client.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command, **({} if command[0] == "XADD" else route))
        return list(pipeline.execute(raise_on_error=False))


def _run_checks_on_primary(client: Any, route: dict[str, Any]) -> list[Any]:
    """Return the responses to _CHECK_COMMANDS, or [] if the server is a replica."""
    replication, *checks = _run_pipeline(client, [("INFO", "replication"), *_CHECK_COMMANDS], **route)
    return [] if isinstance(replication, dict) and replication["role"] == "slave" else checks


def _merge_info(answers: Sequence[Any]) -> dict[str, Any]:
    """Return the INFO fields among the responses to _CHECK_COMMANDS, or {} if the server has refused them."""
    return _merge_answers(answers[: len(_INFO_COMMANDS)]) or {}


def _merge_answers(answers: Sequence[Any]) -> dict[str, Any] | None:
    """Merge the responses to several INFO or CONFIG GET commands. Returns None if the server has refused one."""
    if any(isinstance(answer, Exception) for answer in answers):
        return None
    return {name: value for answer in answers for name, value in answer.items()}
