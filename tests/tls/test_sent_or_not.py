"""What a client reports about a request that the node may have received, if the connection is lost."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Any

import pytest

from raftcoord.limits import ConnectionBounds
from raftcoord.rpc import codes, frames
from raftcoord.rpc.blocking import SharedConnection
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.tls_socket import TlsSocket
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.session import TlsSession
from tests.tls.world import Keys

_FRAME_BYTES_MAX = 4 << 20


def reads_one_request(listening: socket.socket, node: Keyring, read: list[frames.Message]) -> None:
    """A node that ends after it has received one request, while another one is being sent."""
    conn, _ = listening.accept()
    session, reader = node.accept(), frames.FrameReader(_FRAME_BYTES_MAX, 100)
    with conn:
        while not read:
            reader.feed(session.receive(conn.recv(4096)))
            if session.has_pending_output:
                conn.sendall(session.take_output())
            if (message := reader.next()) is not None:
                read.append(message)


@contextmanager
def dialed(
    keys: Keys, read: list[frames.Message], kind: type[socket.socket] = socket.socket
) -> Iterator[SharedConnection]:
    """Connect to the node with small socket buffers."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        node = threading.Thread(target=reads_one_request, args=(listening, Keyring(keys.of("node:n1")), read))
        node.start()
        sock = kind()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        sock.connect(listening.getsockname())
        secured = TlsSocket(sock, Keyring(keys.of("client:a")).dial("n1"), monotonic() + 10)
        yield SharedConnection(secured, ConnectionBounds(), max_frame_bytes=_FRAME_BYTES_MAX, label="t")
        node.join(10)
    assert read[0][2] == "submit"


def test_received_request_is_never_reported_as_not_sent(keys: Keys) -> None:
    """It is written together with a long one, of which the kernel has accepted only a part."""
    with dialed(keys, []) as conn:
        first = conn.queue_request("submit", ["pay"])
        conn.queue_request("submit", [b"x" * (1 << 20)])
        reply = conn.wait(first, monotonic() + 10)
    assert type(reply) is RpcError
    assert reply.code == codes.CONNECTION_LOST


class Interrupted(socket.socket):
    """Ctrl-C arrives when the kernel has just accepted the data."""

    def send(self, data: Any, flags: int = 0) -> int:
        super().send(data, flags)
        raise KeyboardInterrupt


def test_other_thread_request_counts_as_sent_after_ctrl_c(keys: Keys) -> None:
    with dialed(keys, [], Interrupted) as conn:
        of_another_thread = conn.queue_request("submit", ["pay"])
        with pytest.raises(KeyboardInterrupt):
            conn.wait(conn.queue_request("status", []), monotonic() + 10)
        reply = conn.wait(of_another_thread, monotonic() + 10)
    assert type(reply) is RpcError
    assert reply.code == codes.CONNECTION_LOST


class InterruptedLock:
    """Ctrl-C arrives when the lock has just been released for the first time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_first = True

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()
        is_first, self._is_first = self._is_first, False
        if is_first:
            raise KeyboardInterrupt


def test_complete_request_counts_as_sent_after_ctrl_c(keys: Keys) -> None:
    """The bytes were sent, but the call that sent them did not return."""
    with dialed(keys, []) as conn:
        conn._sock._lock = InterruptedLock()  # type: ignore[union-attr,assignment]
        of_another_thread = conn.queue_request("submit", ["pay"])
        with pytest.raises(KeyboardInterrupt):
            conn.wait(conn.queue_request("status", []), monotonic() + 10)
        reply = conn.wait(of_another_thread, monotonic() + 10)
    assert type(reply) is RpcError
    assert reply.code == codes.CONNECTION_LOST


def test_unsent_request_can_fail_over(keys: Keys) -> None:
    read: list[frames.Message] = []
    with dialed(keys, read) as conn:
        conn.wait(conn.queue_request("submit", ["pay"]), monotonic() + 10)
        later = conn.queue_request("submit", ["again"])
        reply = conn.wait(later, monotonic() + 10)
    assert type(reply) is RpcError
    assert reply.code == codes.UNAVAILABLE


class OneRecord(socket.socket):
    """The kernel returns one record at a time."""

    def recv(self, size: int, flags: int = 0) -> bytes:
        header = super().recv(5, socket.MSG_PEEK)
        return super().recv(5 + int.from_bytes(header[3:5], "big"), flags)


class InterruptedSession:
    """Ctrl-C arrives when the first text has just been taken out of its record."""

    def __init__(self, session: TlsSession) -> None:
        self._session = session
        self._is_first = True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._session, name)

    def receive(self, data: bytes) -> bytes:
        text = self._session.receive(data)
        if self._is_first:
            self._is_first = False
            raise KeyboardInterrupt
        return text


def test_partial_response_is_discarded_after_ctrl_c(keys: Keys) -> None:
    """An attacker can choose the rest of the text. Here it looks like the outcome for which another thread waits."""
    packer = frames.get_packer()
    forged = frames.encode((frames.RESPONSE, 2, None, "forged"), packer, _FRAME_BYTES_MAX)
    answer = frames.encode((frames.RESPONSE, 1, None, b"p" * 100 + forged), packer, _FRAME_BYTES_MAX)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        sock = OneRecord()
        sock.connect(listening.getsockname())
        there, _ = listening.accept()
        node = Keyring(keys.of("node:n1")).accept()

        def answers() -> None:
            while not node.is_open:
                node.receive(there.recv(4096))
                there.sendall(node.take_output())
            there.sendall(node.encrypt(answer[: -len(forged)]) + node.encrypt(forged))

        answering = threading.Thread(target=answers)
        answering.start()
        secured = TlsSocket(sock, Keyring(keys.of("client:a")).dial("n1"), monotonic() + 10)
        answering.join()
        secured._session = InterruptedSession(secured._session)  # type: ignore[assignment]
        conn = SharedConnection(secured, ConnectionBounds(), max_frame_bytes=_FRAME_BYTES_MAX, label="t")
        mine, of_another_thread = conn.queue_request("status", []), conn.queue_request("status", [])
        with pytest.raises(KeyboardInterrupt):
            conn.wait(mine, monotonic() + 10)
        reply = conn.wait(of_another_thread, monotonic() + 10)
        there.close()
    assert type(reply) is RpcError
    assert reply.code == codes.CONNECTION_LOST
