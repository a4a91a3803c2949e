"""The saga guide's remote steps work with an asynchronous client, and with Django's models after a lost connection."""

import json
import runpy
import subprocess
import sys
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest

from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId, VoteKind
from tests.databases.banks import new_database
from tests.support.pages import MANUAL
from tests.support.paths import ROOT, program_environment

DJANGO_PROGRAM = """
import sys, django, psycopg
from urllib.parse import urlsplit
from django.conf import settings
from raftcoord import TxId
from raftcoord.participants.steps import RemoteStep
from raftcoord.testing import FakeProvider

url = urlsplit(sys.argv[1])
place = dict(NAME=url.path[1:], USER=url.username, HOST=url.hostname, PORT=url.port)
settings.configure(DATABASES=dict(default=dict(ENGINE="django.db.backends.postgresql", **place)))
django.setup()
from django.db import models

class Customer(models.Model):
    card = models.TextField()
    class Meta:
        app_label = "shop"

provider = FakeProvider()

class Charge(RemoteStep):
    def do(self, txid, customer):
        django.db.close_old_connections()
        return provider.charge(Customer.objects.get(id=customer).card, 950, str(txid))

    def undo(self, txid, customer, result):
        django.db.close_old_connections()
        provider.refund(result or self.do(txid, customer), f"{txid}-refund")

step = Charge("charge", "sqlite:///charge.db")
with psycopg.connect(sys.argv[1], autocommit=True) as admin:
    admin.execute("CREATE TABLE shop_customer AS SELECT 1 AS id, 'visa' AS card")
    for _ in range(3):
        step.prepare(txid := TxId.new(), 1)
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        admin.execute(f"SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE {others}")
step.abort(txid)
print(len(provider.charges), len(provider.refunds))
"""


def test_client_inside_the_method_serves_every_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)  # it hides the failure of a shared client until there is load
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    requests = []
    statuses = {"visa": 200, "declined": 402, "lost": 504}

    class Provider(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append((self.path, body["reference"], body.get("authorization")))
            status = statuses[body.get("card", "visa")]
            self.wfile.write(b'HTTP/1.1 %d X\r\nContent-Length: 12\r\n\r\n{"id": "a1"}' % status)

    paid, declined, lost = (TxId.new() for _ in range(3))
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("PROVIDER_URL", f"http://127.0.0.1:{server.server_port}")
        names = runpy.run_path(str(ROOT / "docs" / "examples" / "remote_step.py"))
        with closing(names["Charge"]("charge", f"sqlite:///{tmp_path}/charge.db")) as step:
            assert step.prepare(paid, {"card": "visa", "cents": 950}).kind is VoteKind.YES
            step.commit(paid)
            assert step.prepare(declined, {"card": "declined", "cents": 950}).code == "card-declined"
            step.abort(declined)
            with pytest.raises(httpx.HTTPStatusError):
                step.prepare(lost, {"card": "lost", "cents": 950})
            step.abort(lost)
        server.shutdown()
    assert requests == [
        ("/authorizations", str(paid), None),
        ("/captures", str(paid), "a1"),
        ("/authorizations", str(declined), None),
        ("/authorizations", str(lost), None),
        ("/voids", str(lost), None),
    ]


@pytest.mark.slow("it starts Django")
def test_step_reads_models_after_the_server_has_closed_its_connection(
    postgresql: DatabaseServer, tmp_path: Path
) -> None:
    assert "`django.db.close_old_connections()`" in MANUAL
    command = [sys.executable, "-c", DJANGO_PROGRAM, postgresql.create_database(new_database())]
    assert subprocess.check_output(command, cwd=tmp_path, env=program_environment(), text=True) == "3 1\n"
