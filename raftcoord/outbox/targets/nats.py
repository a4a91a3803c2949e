"""The NATS JetStream adapter. The client fails over to the servers in the URL and those that NATS announces."""

import asyncio
import itertools
import json
import math
import ssl
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from raftcoord._internal.versions import require_minimum
from raftcoord.databases.error_descriptions import mark_quoted
from raftcoord.errors import ConfigError
from raftcoord.outbox.interface import NotDelivered, TargetBusy
from raftcoord.outbox.messages import OutboxMessage
from raftcoord.outbox.targets import common
from raftcoord.outbox.targets.urls import HOW_TO_ACCEPT_RISK, BrokerUrl

_KEY_FILES: Final = {"creds": "user_credentials", "nkey": "nkeys_seed"}
"""Maps URL options to the client's keyword arguments."""
_TLS_FILES: Final = ("cafile", "certfile", "keyfile")
_HEADER_BYTES: Final = len("NATS/1.0\r\nNats-Msg-Id: \r\nRaftcoord-Key: \r\n\r\n")
_NO_RESPONDERS: Final = "503"
_ANNOUNCED_SERVERS_MAX: Final = 16
"""Maximum number of announced servers to remember for the next client."""
_RECONNECT_POLL_S: Final = 0.05
_LIST_STREAMS: Final = "$JS.API.STREAM.LIST"
_LIST_TIMEOUT_S: Final = 2.0
_STORAGE_CHECK_INTERVAL_S: Final = 10.0
"""Seconds between checks of a stream's storage, which changes only if the stream is deleted and created again."""


class _Batch(NamedTuple):
    """Messages awaiting acknowledgement. ``ended`` is set when all have a result or the connection is lost."""

    subject: str
    length: int
    results: common.Results
    ended: asyncio.Event


class NatsSubject(common.AsyncAdapter):
    """Publishes each message to a JetStream stream, with its id in ``Nats-Msg-Id`` for deduplication.

    The URL is nats://USER:PASSWORD@HOST:PORT[,HOST:PORT...]/SUBJECT, or tls://. SUBJECT defaults to the message's
    topic. The options ``creds``, ``nkey``, ``cafile``, ``certfile`` and ``keyfile`` name files. Raises ConfigError.
    """

    _broker = "NATS"

    def __init__(self, url: str) -> None:
        try:
            import nats
        except ImportError:
            raise common.missing_client_error(self._broker, "nats-py") from None
        self._nats: Any = nats
        parts = BrokerUrl(url, self._broker, path_has_at=True)
        parts.drop_unknown_options((*_KEY_FILES, *_TLS_FILES))
        self._subject = unquote(parts.path.strip("/"))
        if {"*", ">"} & set(self._subject.split(".")) or any(map(str.isspace, self._subject)):
            raise ConfigError(
                f"NATS cannot publish to the subject {self._subject!r}; a subject must not contain wildcards or spaces"
            )
        self._servers = [f"{parts.scheme}://{host}" for host in parts.hosts]
        self._announced: list[str] = []
        self._credentials = _credentials(parts)
        version = self._nats.aio.client.__version__
        if (parts.scheme == "tls" or "tls" in self._credentials) and version != "0.0.0":  # 0.0.0: it has no metadata
            require_minimum("nats-py", version)
        self._client: Any = None
        self._inbox = ""
        """The prefix of the subjects for acknowledgements; "" until the client has subscribed to them."""
        self._batches: dict[int, _Batch] = {}
        self._numbers = itertools.count()
        self._check_durability = parts.check_durability
        self._next_storage_checks: dict[str, float] = {}
        """The loop's time at which each subject's stream must be checked again."""
        super().__init__()

    async def _connect(self) -> Any:
        async with self._connecting:
            while self._inbox and not self._client.is_closed:
                if self._client.is_connected:
                    return self._client
                await asyncio.sleep(_RECONNECT_POLL_S)  # the client is trying its other servers
            self._disconnect()
            return await self._new_client()

    async def _new_client(self) -> Any:
        client = self._client = self._nats.NATS()
        connect_errors: list[Exception] = []

        async def on_error(error: Exception) -> None:
            if client is self._client:
                self._last_error = common.format_error(error)
                if not self._inbox:
                    connect_errors.append(error)
                    self._last_error = _format_connect_errors(connect_errors)

        async def on_disconnect() -> None:
            if client is self._client:
                if client.last_error is not None:
                    await on_error(client.last_error)
                self._on_connection_lost()

        try:
            await client.connect(
                [*self._servers, *self._announced],
                name="raftcoord",
                dont_randomize=True,
                max_reconnect_attempts=1,  # per server; then the relay reports the error and retries with a new client
                reconnect_time_wait=0.1,
                connect_timeout=common.CONNECT_TIMEOUT_S,
                ping_interval=common.HEARTBEAT_S,
                max_outstanding_pings=2,
                error_cb=on_error,
                disconnected_cb=on_disconnect,
                **self._credentials,
            )
        except self._nats.errors.NoServersError:
            why = self._last_error
            raise mark_quoted(NotDelivered(f"there is no connection to NATS: {why}"), why) from None
        # The client's publish_async never completes a message that the stream refuses.
        inbox = client.new_inbox()
        await client.subscribe(f"{inbox}.*", cb=self._on_response)
        if client is not self._client:  # another batch has timed out
            self._close_in_background(client.close())
            raise NotDelivered("there is no connection to NATS: no server responded in time")
        self._inbox = inbox
        self._next_storage_checks.clear()
        return client

    async def _check(self, topic: str) -> None:
        await self._check_storage(await self._connect(), self._subject or topic)

    async def _check_storage(self, client: Any, subject: str) -> None:
        """Raise TargetBusy if the stream of ``subject`` keeps its messages only in memory, or cannot be checked."""
        now = asyncio.get_running_loop().time()
        if not self._check_durability or now < self._next_storage_checks.get(subject, -math.inf):
            return
        for stream in await self._list_streams(client, subject):
            if stream["config"]["storage"] == "memory":
                raise TargetBusy(
                    f"NATS can lose acknowledged messages (the stream {stream['config']['name']!r} has storage: "
                    "memory). Deleting a stream deletes its messages, so first let its consumers finish. Then create "
                    f"it again with storage: file. On a laptop, {HOW_TO_ACCEPT_RISK} to accept the risk"
                )
            self._next_storage_checks[subject] = now + _STORAGE_CHECK_INTERVAL_S

    async def _list_streams(self, client: Any, subject: str) -> list[Any]:
        """Return the streams that store ``subject``. Raises TargetBusy if NATS does not list them."""
        request = json.dumps({"subject": subject}).encode()
        try:
            response = await client.request(_LIST_STREAMS, request, timeout=_LIST_TIMEOUT_S)
        except self._nats.errors.TimeoutError:
            if client is self._client:
                self._disconnect()  # the server may be cut off, while another one works
            why = f"{_LIST_STREAMS} got no response. If JetStream is running, let the relay's user publish to it"
        except self._nats.errors.NoRespondersError:
            why = "JetStream is not enabled for the relay's user, or has not started"
        else:
            content = json.loads(response.data)
            if "error" not in content:
                return content.get("streams") or []
            why = content["error"].get("description", "JetStream has returned an error")
        raise TargetBusy(
            f"the relay cannot check that NATS stores {subject!r} in files: {why}. To send without the check, "
            f"{HOW_TO_ACCEPT_RISK}"
        )

    async def _publish(self, messages: Sequence[OutboxMessage], results: common.Results) -> None:
        client, number, self._last_error = await self._connect(), next(self._numbers), ""
        batch = _Batch(self._subject or messages[0].topic, len(messages), results, asyncio.Event())
        self._batches[number] = batch
        try:
            await self._check_storage(client, batch.subject)
            for position, message in enumerate(messages):
                if batch.ended.is_set() or not client.is_connected:  # the client would keep it for a later connection
                    return
                body, key = message.body.encode(), quote(message.key)
                # The client counts only the body. The server also counts the headers, and closes the connection.
                if (size := len(body) + _HEADER_BYTES + len(message.id) + len(key)) > client.max_payload:
                    results[position] = NotDelivered(
                        f"the message has {size} bytes with its headers, but NATS accepts at most "
                        f"{client.max_payload}; increase max_payload on the servers"
                    )
                    continue
                headers = {"Nats-Msg-Id": message.id, "Raftcoord-Key": key}
                await client.publish(batch.subject, body, f"{self._inbox}.{number}-{position}", headers)
            if len(results) < batch.length:
                await batch.ended.wait()
        finally:
            del self._batches[number]

    async def _on_response(self, response: Any) -> None:
        number, position = map(int, response.subject.rpartition(".")[2].split("-"))
        if (batch := self._batches.get(number)) is not None:
            batch.results.setdefault(position, _parse_ack(response, batch.subject))
            if len(batch.results) == batch.length:
                batch.ended.set()

    def _on_connection_lost(self) -> None:
        announced = [*(each.geturl() for each in self._client.discovered_servers), *self._announced]
        self._announced = list(dict.fromkeys(announced))[:_ANNOUNCED_SERVERS_MAX]
        for batch in self._batches.values():
            batch.ended.set()

    def _disconnect(self) -> None:
        if self._client is not None:
            self._on_connection_lost()
            self._close_in_background(self._client.close())
            self._client, self._inbox = None, ""
            self._servers.append(self._servers.pop(0))  # a partitioned server still accepts clients


def _format_connect_errors(connect_errors: Sequence[Exception]) -> str:
    """Format all distinct errors, because one server may refuse the login while the next is down."""
    causes = "; ".join(dict.fromkeys(map(common.format_error, connect_errors)))
    # The client writes PING before it reads the response to its login, so a reset can replace the refusal.
    if any(isinstance(error, ConnectionResetError | BrokenPipeError) for error in connect_errors):
        return f"{causes}. NATS can reset the connection when authorization fails, so check the login"
    return causes


def _parse_ack(response: Any, subject: str) -> NotDelivered | None:
    """Return None if ``response`` is a stream's acknowledgement, and otherwise the delivery error."""
    if response.headers and response.headers.get("Status") == _NO_RESPONDERS:
        return NotDelivered(
            f"no JetStream stream stores the subject {subject!r}: add one, or wait until it has a leader"
        )
    try:
        content = json.loads(response.data)
    except ValueError:
        content = None
    match content:
        case {"error": {"description": why}} | {"error": why}:
            return mark_quoted(NotDelivered(f"NATS did not accept the message: {why}"), str(why))
        case {"stream": _, "seq": 0}:  # NATS 2.10 reports the retry of a refused or pending message as a duplicate
            return NotDelivered(
                "NATS has recorded the message's id, but has not stored the message. Delivery resumes after the "
                "stream's duplicate window, which is two minutes by default"
            )
        case {"stream": _, "seq": _}:
            return None
    return NotDelivered(f"a subscriber of {subject!r} responded instead of a JetStream stream: use another subject")


def _credentials(url: BrokerUrl) -> dict[str, Any]:
    """Return the login and TLS keyword arguments for the NATS client's ``connect``. Raises ConfigError."""
    for option, path in url.options.items():
        try:
            Path(path).open("rb").close()
        except OSError as error:
            raise ConfigError(
                f"the file in the option {option} for NATS cannot be read ({error.strerror}): correct its path"
            ) from None
    found: dict[str, Any] = {name: url.options[option] for option, name in _KEY_FILES.items() if option in url.options}
    if len(found) + bool(url.login) > 1:
        raise ConfigError("the NATS URL has several logins; use only one of USER:PASSWORD@, creds and nkey")
    if found and find_spec("nkeys") is None:
        raise ConfigError("the options creds and nkey for NATS need another package: pip install 'nats-py[nkeys]'")
    if url.login:
        name, colon, password = url.login.partition(":")
        found = {"user": unquote(name), "password": unquote(password)} if colon else {"token": unquote(name)}
    if url.options.keys() & _TLS_FILES:
        found["tls"] = _tls_context(url.options)
    return found


def _tls_context(files: Mapping[str, str]) -> ssl.SSLContext:
    if "keyfile" in files and "certfile" not in files:
        raise ConfigError("the NATS URL has a keyfile without a certificate: add certfile=PATH")
    try:
        context = ssl.create_default_context(cafile=files.get("cafile"))
        if "certfile" in files:
            context.load_cert_chain(files["certfile"], files.get("keyfile"), password="")  # no prompt
    except OSError as error:
        raise ConfigError(
            f"the TLS files for NATS cannot be used ({error}); they must be unencrypted PEM files"
        ) from None
    return context
