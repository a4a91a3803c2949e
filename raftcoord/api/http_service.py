"""HTTP calls to a service, with signed requests.

A call returns a JSON object that came with status 200, or raises ServiceFailed, which says what happened and what to
do. It ends by its deadline even if the service sends one byte at a time, and reads at most ANSWER_BYTES_MAX. It follows
no redirects and ignores proxy settings. If the service has closed an idle connection, the call is sent again
on a new one.

The signature is the HMAC-SHA256 of method, path, time and body. The secret comes from a file or the environment, so
that ``ps`` does not show it. No error or log message contains it.
"""

import contextlib
import hmac
import http.client
import json
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Collection, Mapping
from email.utils import mktime_tz, parsedate_tz
from pathlib import Path
from typing import Any, Final

from raftcoord._internal.files.text_files import parse_secret, strip_credential
from raftcoord._internal.logs.sanitize import sanitize
from raftcoord._internal.parsing.strict_json import read_float
from raftcoord._internal.parsing.urls import Url, lower_host, parse_host
from raftcoord._internal.releases import RELEASE
from raftcoord.config import Address
from raftcoord.core.participant import ParticipantFailed
from raftcoord.databases.error_descriptions import ErrorText, describe_error, quote_error
from raftcoord.errors import ConfigError
from raftcoord.rpc.sockets import DeadlineSocket, is_ready

TIME_HEADER: Final = "Raftcoord-Time"
"""The header that carries the Unix time in whole seconds."""
SIGNATURE_HEADER: Final = "Raftcoord-Signature"
"""The header that carries the hex signature."""
SECRET_ENV_VAR: Final = "RAFTCOORD_PARTICIPANT_SECRET"
_SECRET_LENGTH_MIN: Final = 16
_SECRET_ADVICE: Final = "generate one with `openssl rand -hex 32`, and configure the service with the same secret"

ANSWER_BYTES_MAX: Final = 8 << 20
"""Maximum response size (8 MiB), enough for a list of 200,000 prepared txids."""
CALL_S: Final = 10.0
"""The timeout of a call that has no deadline (s)."""

_IDLE_S_MAX: Final = 5.0
"""How long a connection may be idle and still be reused (s). A NAT forgets idle connections without closing them."""

_CONNECT_TIMEOUT_S: Final = 5.0
_QUOTE_LENGTH_MAX: Final = 200
_CLOSED_BY_SERVICE: Final = (
    http.client.RemoteDisconnected,
    BrokenPipeError,
    ConnectionResetError,
    ssl.SSLEOFError,
    ssl.SSLZeroReturnError,
)
"""The errors that show that the service has closed the connection."""
_ADVICE_BY_STATUS: Final = {
    301: "use the redirect's target URL instead",
    401: "configure raftcoord and the service with the same secret, and check that their clocks agree",
    403: "configure raftcoord and the service with the same secret",
    404: "correct the URL, or add this endpoint to the service",
    405: "the service must accept this method at this path",
    413: "configure the service to accept request bodies of 1 MiB",
    429: "exempt raftcoord's requests from the service's rate limit",
}
"""Advice for error messages, keyed by HTTP status."""
_DEFAULT_ADVICE: Final = "check the service's log; the service must return 200 for every valid request"
_WEBHOOK_ADVICE_BY_STATUS: Final = {
    **_ADVICE_BY_STATUS,
    **dict.fromkeys((401, 403), "check the secret, the --header options and the receiver's clock"),
    429: "raise the receiver's rate limit if messages wait too long",
}
_DEFAULT_WEBHOOK_ADVICE: Final = "see the receiver's log; any status from 200 to 299 accepts the message"
_HTML: Final = re.compile(rb"\s*<(!doctype html|html)", re.IGNORECASE)
_URL_FORMAT_HINT: Final = "expected http://HOST:PORT/PATH, such as http://127.0.0.1:8080/tcc"
_STATUS_ALIASES: Final = {302: 301, 303: 301, 307: 301, 308: 301}


def sign(secret: bytes, method: str, path: str, time_s: int, body: bytes) -> str:
    """Return the signature of a request. ``path`` is exactly as sent, starting with '/'."""
    return hmac.digest(secret, f"{method}\n{path}\n{time_s}\n".encode() + body, "sha256").hex()


def read_secret(file: Path | None) -> bytes:
    """Return the signing secret from ``file``.

    If ``file`` is None, RAFTCOORD_PARTICIPANT_SECRET is used, and b"" is returned if that is unset. Raises ConfigError
    if the file is unreadable or not UTF-8, or the secret is too short.
    """
    if file is None:
        secret, where = strip_credential(os.environ.get(SECRET_ENV_VAR, "")).encode(), SECRET_ENV_VAR
    else:
        try:
            secret, where = parse_secret(file.read_bytes(), file), str(file)
        except OSError as error:
            raise ConfigError(f"the secret in {file} cannot be read ({error.strerror}): {_SECRET_ADVICE}") from None
        except ConfigError as error:
            raise ConfigError(f"{error}. If the secret consists of random bytes, {_SECRET_ADVICE}") from None
    if len(secret) < _SECRET_LENGTH_MIN and (secret or file is not None):
        raise ConfigError(
            f"the secret in {where} has {len(secret)} characters, but at least {_SECRET_LENGTH_MIN} are needed: "
            f"{_SECRET_ADVICE}"
        )
    return secret


class ServiceFailed(ParticipantFailed):
    """The service gave no valid response. It may or may not have carried out the request."""

    was_sent = True
    """False if the service could not be reached, so that it did not get the request."""
    quoted = ""
    """The part of the message that quotes the service's response, which can repeat the request's values."""
    status: int | None = None
    """The HTTP status if the request failed because of it, such as 401."""
    body = b""
    """The body of the response with that status."""
    retry_after_s = 0.0
    """The delay that the service requested in Retry-After (s)."""


class ServiceLate(ServiceFailed):
    """The service did not respond in time. It may still be working on the request."""


class ResponseTooLarge(ServiceFailed):
    """The service's response, or the result in its vote, exceeds a limit."""


class NotConnected(ServiceFailed):
    """A call needs a new connection, which its caller has not allowed."""


class Service:
    """A thread-safe HTTP client for the service at ``url``. Each thread has its own connection.

    Requests are signed unless ``secret`` is empty. With ``has_query``, the URL may have a query string, and only
    ``post`` can be used. Raises ConfigError for an invalid URL. ``make_trusted_service`` also checks that the
    connection is safe.
    """

    def __init__(self, url: str, secret: bytes, *, has_query: bool = False) -> None:
        self.url = url if "?" in url else url.rstrip("/")
        self.is_signed = bool(secret)
        self._secret = secret
        self.address, self.is_tls, self._path = _parse_url(self.url, has_query)
        read = Url.parse(self.url)
        self.origin = f"{read.scheme.lower()}://{read.host_list}"
        """The URL without its path, which can be a secret: some webhooks have a token there."""
        self._context = ssl.create_default_context() if self.is_tls else None
        self.trouble = ""
        """Why the last call got no response, or ""."""
        self._local = threading.local()
        self._connections: set[_ServiceConnection] = set()
        self._keeps_connections = True
        self._closed = False

    def post(
        self, body: bytes, headers: Mapping[str, str], timeout_s: float = CALL_S, hidden: Collection[str] = ()
    ) -> None:
        """POST ``body`` to the service's URL, without appending a path.

        Raises ServiceFailed unless the status is 2xx. The error message can quote the response, and error pages often
        repeat the request's path or a header. The secrets in ``hidden`` are therefore masked in the message.
        """
        what, path = f"POST to {self.origin}", self._path or "/"
        status, response_headers, answer = self._call(what, "POST", path, body, headers, timeout_s)
        if not 200 <= status < 300:
            advice = _WEBHOOK_ADVICE_BY_STATUS.get(_STATUS_ALIASES.get(status, status), _DEFAULT_WEBHOOK_ADVICE)
            raise _status_error(what, status, response_headers, b"" if _HTML.match(answer) else answer, advice, hidden)

    def request_json(
        self,
        method: str,
        verb: str,
        question: Mapping[str, Any] | None = None,
        timeout_s: float = CALL_S,
        headers: Mapping[str, str] | None = None,
        reconnect: bool = True,
    ) -> dict[str, Any]:
        """Send a request to ``url``/``verb``, and return the JSON object in the response. Raises ServiceFailed.

        Without ``reconnect``, NotConnected is raised instead of opening a connection, unless the service closes every
        connection after one response.
        """
        what = f"{method} {self.url}/{verb}"
        body = b"" if question is None else json.dumps(question, allow_nan=False).encode()
        headers = {"Accept": "application/json", **(headers or {})}
        if question is not None:
            headers["Content-Type"] = "application/json"
        if question and "txid" in question:
            txid = question["txid"]
            # With one key for all verbs, a service that caches responses by key would repeat its vote.
            headers["Idempotency-Key"] = txid if verb == "prepare" else f"{txid}-{verb}"
        path = f"{self._path}/{verb}"
        status, response_headers, answer = self._call(what, method, path, body, headers, timeout_s, reconnect)
        if status != 200:
            raise _status_error(
                what,
                status,
                response_headers,
                answer,
                _ADVICE_BY_STATUS.get(_STATUS_ALIASES.get(status, status), _DEFAULT_ADVICE),
            )
        return _parse_json_object(what, answer)

    def _call(
        self,
        what: str,
        method: str,
        path: str,
        body: bytes,
        headers: Mapping[str, str],
        timeout_s: float,
        reconnect: bool = True,
    ) -> tuple[int, http.client.HTTPMessage, bytes]:
        """Send a request, signed if there is a secret, and return the response's status, headers and body.

        Raises ServiceFailed if there is no response.
        """
        headers = {"User-Agent": f"raftcoord/{RELEASE}", **headers}
        if self._secret:
            now_s = int(time.time())
            headers |= {TIME_HEADER: str(now_s), SIGNATURE_HEADER: sign(self._secret, method, path, now_s, body)}
        self._local.has_sent = False
        try:
            answer = self._exchange(method, path, body, headers, time.monotonic() + timeout_s, reconnect)
        except (OSError, http.client.HTTPException) as error:
            failure = _convert_error(error, what, timeout_s)
        else:
            self.trouble = ""
            return answer
        failure.was_sent = self._local.has_sent
        self.trouble = quote_error(failure)
        raise failure

    def close(self) -> None:
        """Shut down all connections, so that calls in progress and later calls fail."""
        self._closed = True
        for connection in tuple(self._connections):
            connection.shut_down()

    def _exchange(
        self, method: str, path: str, body: bytes, headers: Mapping[str, str], until: float, reconnect: bool
    ) -> tuple[int, http.client.HTTPMessage, bytes]:
        """Send the request on this thread's connection, reconnecting if it was idle or the service has closed it."""
        connection: _ServiceConnection | None = getattr(self._local, "connection", None)
        if connection is not None and not connection.is_reusable():
            self._discard_connection(connection)
        elif connection is not None:
            try:
                return self._send(connection, method, path, body, headers, until)
            except _CLOSED_BY_SERVICE:
                if self._closed:  # closed by our own ``close``, not by the service
                    raise
        if not reconnect and self._keeps_connections:
            error = NotConnected(f"there is no open connection to {self.origin}")
            error.was_sent = self._local.has_sent
            raise error
        connection = self._local.connection = _ServiceConnection(self.address, self._context, until)
        self._connections.add(connection)
        if self._closed:  # ``close`` may have run before this connection was in the set
            connection.shut_down()
        response = self._send(connection, method, path, body, headers, until)
        self._keeps_connections = self._local.connection is not None
        return response

    def _send(
        self,
        connection: _ServiceConnection,
        method: str,
        path: str,
        body: bytes,
        headers: Mapping[str, str],
        until: float,
    ) -> tuple[int, http.client.HTTPMessage, bytes]:
        keep, self._local.has_sent = False, True
        try:
            status, response_headers, answer, keep = connection.exchange(method, path, body, headers, until)
            return status, response_headers, answer
        finally:
            if not keep:
                self._discard_connection(connection)

    def _discard_connection(self, connection: _ServiceConnection) -> None:
        self._local.connection = None
        self._connections.discard(connection)
        connection.close()


def make_trusted_service(url: str, secret: bytes, *, allow_remote: bool = False, has_query: bool = False) -> Service:
    """Return a client for ``url``, after checking that the connection is safe.

    A service on another machine needs a secret and TLS; otherwise ConfigError is raised. ``allow_remote``, from
    cluster.yaml, waives the TLS requirement.
    """
    service = Service(url, secret, has_query=has_query)
    if not service.address.loopback:
        if not secret:
            raise ConfigError(
                f"{service.origin} is on another machine, and there is no secret to sign requests with: generate one "
                f"with `openssl rand -hex 32`, configure it in the service, and pass it to "
                f"raftcoord in {SECRET_ENV_VAR} or "
                "with --secret-file"
            )
        if not service.is_tls and not allow_remote:
            raise ConfigError(
                f"{service.origin} is on another machine and has no TLS, so it could be impersonated: use https, or "
                "set allow_remote: true in cluster.yaml if you trust the network. If the command connects with "
                "RAFTCOORD_URL, pass that file with -c"
            )
    return service


class _ServiceConnection:
    def __init__(self, address: Address, context: ssl.SSLContext | None, until: float) -> None:
        timeout_s = min(_CONNECT_TIMEOUT_S, max(until - time.monotonic(), 0.001))
        self._connection = (
            http.client.HTTPConnection(address.host, address.port, timeout=timeout_s)
            if context is None
            else http.client.HTTPSConnection(address.host, address.port, timeout=timeout_s, context=context)
        )
        self._connection.connect()
        self._socket = DeadlineSocket(self._connection.sock, until)
        self._connection.sock = self._socket
        self._used_at = time.monotonic()

    def exchange(
        self, method: str, path: str, body: bytes, headers: Mapping[str, str], until: float
    ) -> tuple[int, http.client.HTTPMessage, bytes, bool]:
        """Send a request. Returns the status, headers and body, and whether the connection can be used again."""
        self._socket.until = until
        self._connection.request(method, path, body or None, dict(headers))
        response = self._connection.getresponse()
        answer = response.read(ANSWER_BYTES_MAX + 1)
        self._used_at = time.monotonic()
        return response.status, response.headers, answer, response.isclosed() and not response.will_close

    def is_reusable(self) -> bool:
        """Return whether the connection was used recently, and has received no EOF or data since.

        The next request would mistake such input for its response.
        """
        return time.monotonic() - self._used_at < _IDLE_S_MAX and not is_ready(self._socket.connected, 0)

    def shut_down(self) -> None:
        """Shut down the socket, which interrupts a call in progress. Can be called from another thread."""
        with contextlib.suppress(OSError):
            self._socket.connected.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._connection.close()


def _parse_url(url: str, has_query: bool) -> tuple[Address, bool, str]:
    """Return the address, whether it uses TLS, and the path with the query."""
    # There may be a password before an '@', and a webhook may have a token in its path or query.
    shown_url = "the URL" if "@" in url else f"the URL {sanitize(url, _QUOTE_LENGTH_MAX)}"
    wrong = f"{'the webhook URL' if has_query else shown_url} is invalid: {_URL_FORMAT_HINT}"
    try:
        read = Url.parse(url)
        host, port = parse_host(read.host_list)
    except ValueError:
        raise ConfigError(wrong) from None
    scheme = read.scheme.lower()
    if (
        scheme not in ("http", "https")
        or not host
        or port == 0
        or not url.isascii()
        or not url.isprintable()
        or " " in url
    ):
        raise ConfigError(wrong)
    if read.user is not None and has_query:
        raise ConfigError("a user name in the URL is not supported; remove it, and use --header 'Authorization: ...'")
    if read.user is not None or read.fragment or (read.query and not has_query):
        raise ConfigError(f"the URL must not contain a user name, '?' or '#'; {_URL_FORMAT_HINT}")
    path = f"{read.path or '/'}?{read.query}" if read.query else read.path
    return Address(lower_host(host), port or {"http": 80, "https": 443}[scheme]), scheme == "https", path


def _convert_error(error: Exception, what: str, timeout_s: float) -> ServiceFailed:
    if isinstance(error, TimeoutError):
        return ServiceLate(f"{what} timed out after {timeout_s:.3g} s; check why the service is slow")
    if isinstance(error, ssl.SSLCertVerificationError):
        return ServiceFailed(f"{what} failed: {error.verify_message}; renew the service's certificate")
    reason = error.strerror if isinstance(error, OSError) else None
    why = reason or ErrorText(sanitize(repr(error), _QUOTE_LENGTH_MAX), describe_error(error))
    failure = ServiceFailed(f"{what} failed ({why}): start the service, or correct its URL")
    failure.quoted = "" if reason else why
    return failure


def _status_error(
    what: str, status: int, headers: http.client.HTTPMessage, answer: bytes, advice: str, hidden: Collection[str] = ()
) -> ServiceFailed:
    """Return a ServiceFailed for an unexpected HTTP ``status``, with ``advice`` appended.

    The message quotes the Location header or else the response body, with the secrets in ``hidden`` masked.
    """
    target = headers.get("Location")
    quoted = f"to {target}" if target else answer.decode("utf-8", "replace")
    for secret in sorted(hidden, key=len, reverse=True):
        quoted = re.sub("".join(map(_build_escape_pattern, secret)), "***", quoted)
    quoted = sanitize(quoted[:_QUOTE_LENGTH_MAX].strip(), _QUOTE_LENGTH_MAX)
    reason = http.client.responses.get(status, "")
    response = " ".join(filter(None, (str(status), reason, f"({quoted})" if quoted else "")))
    error = ServiceFailed(f"{what} returned {response}: {advice}")
    error.quoted = f"({quoted})" if quoted else ""
    error.status = status
    error.body = answer
    error.retry_after_s = _parse_retry_after_s(headers)
    return error


def _build_escape_pattern(character: str) -> str:
    """Return a regex for ``character``: literal, JSON-escaped, or percent-encoded one or more times."""
    if character.isalnum():
        return character
    return rf"(?:%(?:25)*(?i:{ord(character):02x})|\\?{re.escape(character)})"


def _parse_retry_after_s(headers: http.client.HTTPMessage) -> float:
    """Return Retry-After in seconds, or 0. A date is taken relative to the response's Date header, if any."""
    value = str(headers.get("Retry-After", "")).strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", value):
        return float(value)
    try:
        then, now = parsedate_tz(value), parsedate_tz(str(headers.get("Date", "")))
        return max(0.0, mktime_tz(then) - (mktime_tz(now) if now else time.time())) if then else 0.0
    except ValueError, OverflowError:
        return 0.0


def _parse_json_object(what: str, answer: bytes) -> dict[str, Any]:
    if len(answer) > ANSWER_BYTES_MAX:
        raise ResponseTooLarge(
            f"{what} returned more than {ANSWER_BYTES_MAX >> 20} MiB; the response must contain only the JSON object"
        )
    try:
        made = json.loads(answer, parse_float=read_float)
    except ValueError, RecursionError:
        made = None
    if not isinstance(made, dict):
        quoted = sanitize(answer[:_QUOTE_LENGTH_MAX].decode("utf-8", "replace"), _QUOTE_LENGTH_MAX)
        error = ServiceFailed(
            f"{what} returned {quoted!r}, which is not a JSON object: check which program listens at that address"
        )
        error.quoted = repr(quoted)
        raise error
    return made
