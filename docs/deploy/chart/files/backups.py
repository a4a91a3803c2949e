"""Moves backups between a node's volume and the backup volume. No pod mounts both, because their zones may differ.

    serve            runs the store, the only pod with the backup volume
    newest           in the store's pod, writes the newest backup to stdout
    backup           next to a node, makes a backup and sends it to the store
    restore OPTIONS  on a node's volume, restores the store's newest backup

The store and the jobs share one certificate, and accept no other.
"""

import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPResponse, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import BinaryIO
from urllib.parse import quote

from raftcoord.admin.backup import archive, series
from raftcoord.admin.backup.scratch import scratch_directory
from raftcoord.errors import CorruptionError, RaftcoordError
from raftcoord.storage.schema import sync_file

BACKUPS = Path("/var/lib/raftcoord-backups")
CERTS = Path("/etc/raftcoord/backups")
PORT = 7701
CONNECT_TIMEOUT_S = 10
TRANSFER_TIMEOUT_S = 600


def secure(plain: socket.socket, *, is_server: bool) -> ssl.SSLSocket:
    """Start TLS. The files are read for each connection, so a renewal also shuts out the previous certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as for the nodes, ca.crt may lack the root
    context.load_verify_locations(CERTS / "ca.crt")
    context.load_cert_chain(CERTS / "tls.crt", CERTS / "tls.key")
    first, footer, _ = (CERTS / "tls.crt").read_text().partition("-----END CERTIFICATE-----")
    plain.settimeout(CONNECT_TIMEOUT_S)
    link = context.wrap_socket(plain, server_side=is_server)
    if link.getpeercert(binary_form=True) != ssl.PEM_cert_to_DER_cert(first + footer):
        link.close()
        raise ConnectionError("the peer has another certificate. After a renewal, try again in two minutes")
    link.settimeout(TRANSFER_TIMEOUT_S)
    return link


def log(text: str) -> None:
    print(time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), text.strip(), flush=True)


class Store(BaseHTTPRequestHandler):
    """GET returns the newest backup, PUT stores a backup, and POST logs a job's output."""

    error_message_format = "%(explain)s"

    def setup(self) -> None:
        self.request = secure(self.request, is_server=True)
        super().setup()

    def handle(self) -> None:
        with self.request:
            super().handle()

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass

    def read_body(self) -> Iterator[bytes]:
        left = int(self.headers["Content-Length"])
        while chunk := self.rfile.read(min(left, 1 << 20)):
            left -= len(chunk)
            yield chunk

    @contextmanager
    def reporting_errors(self, body: Iterable[bytes] = ()) -> Iterator[None]:
        try:
            yield
        except (RaftcoordError, OSError) as error:
            log(f"failed: {error}")
            for _ in body:  # the job reads the response only after it has sent everything
                pass
            self.send_error(HTTPStatus.INTERNAL_SERVER_ERROR, explain=str(error))

    def send_ok(self) -> None:
        self.send_response(HTTPStatus.OK)
        self.end_headers()

    def do_GET(self) -> None:
        with self.reporting_errors(), series.find_newest(BACKUPS).open("rb") as file:
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Length", str(os.fstat(file.fileno()).st_size))
            self.send_header("Content-Location", quote(Path(file.name).name))
            self.end_headers()
            shutil.copyfileobj(file, self.wfile)
            log(f"sent {file.name}")

    def do_PUT(self) -> None:
        body = self.read_body()
        with self.reporting_errors(body), scratch_directory(BACKUPS, ".upload-") as place:
            upload = place / "backup"
            upload.touch(0o600)
            with upload.open("wb") as file:
                file.writelines(body)
            if not (made := archive.peek_manifest(upload, is_thorough=True)):
                raise CorruptionError("the uploaded backup is incomplete, so it was not stored. Run the job again")
            sync_file(upload)
            target = upload.rename(BACKUPS / series.format_name(made.made_at_ms))
            sync_file(BACKUPS)
            log(f"stored {target.name}")
            for each in series.delete_expired(BACKUPS, made, int(os.environ["KEEP_DAYS"])):
                log(f"deleted {each.name}")
            self.send_ok()

    def do_POST(self) -> None:
        log(self.rfile.read(int(self.headers["Content-Length"])).decode(errors="replace"))
        self.send_ok()


def serve() -> None:
    host = os.environ["LISTEN"]

    class Server(ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        allow_reuse_address = daemon_threads = True

    with Server((host, PORT), Store) as server:
        log(f"listening on port {PORT}")
        server.serve_forever()


def connect() -> ssl.SSLSocket:
    """Connect to the store. It may be starting, or waiting for a renewed certificate."""
    end = time.monotonic() + 60
    while True:
        try:
            return secure(socket.create_connection((os.environ["STORE"], PORT), CONNECT_TIMEOUT_S), is_server=False)
        except OSError as error:
            if time.monotonic() > end:
                sys.exit(f"cannot connect to deploy/{os.environ['STORE']}: {error}. Check its pod")
        time.sleep(2)


@contextmanager
def request(method: str, body: BinaryIO | bytes = b"") -> Iterator[HTTPResponse]:
    size = len(body) if isinstance(body, bytes) else os.fstat(body.fileno()).st_size
    with closing(HTTPSConnection(os.environ["STORE"], PORT)) as connection:
        connection.sock = connect()
        connection.request(method, "/", body, {"Content-Length": str(size)})
        with connection.getresponse() as response:
            if response.status != HTTPStatus.OK:
                sys.exit(f"deploy/{os.environ['STORE']}: {response.read().decode()}")
            yield response


def back_up() -> int:
    with scratch_directory(Path(tempfile.gettempdir()), "backup-") as place:
        command = ["raftcoord", "backup", str(place / "ledger")]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
        output = f"failed with status {done.returncode}: {done.stdout}" if done.returncode else done.stdout
        log(output)
        with request("POST", output.encode()):  # this pod's log is deleted when the job ends
            if done.returncode:
                return 1
        with (place / "ledger").open("rb") as file, request("PUT", file):
            return 0


def restore(options: list[str]) -> int:
    with tempfile.TemporaryDirectory() as place:
        with request("GET") as response, Path(place, response.headers["Content-Location"]).open("wb") as file:
            shutil.copyfileobj(response, file)
            if response.length:
                sys.exit("the download of the backup was interrupted, and nothing was changed. Run the restore again")
        return subprocess.call(["raftcoord", "restore", file.name, *options])  # it verifies the checksums


def main() -> None:
    match sys.argv[1:]:
        case ["serve"]:
            serve()
        case ["newest"]:
            with series.find_newest(BACKUPS).open("rb") as file:
                shutil.copyfileobj(file, sys.stdout.buffer)
        case ["backup"]:
            sys.exit(back_up())
        case ["restore", *options]:
            sys.exit(restore(options))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main()
    except RaftcoordError as error:
        sys.exit(str(error))
