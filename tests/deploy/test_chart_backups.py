"""The chart's jobs move a real node's backup to the store and back."""

import json
import runpy
import shutil
import socket
import ssl
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord.admin.backup import archive, series
from raftcoord.config import Config
from raftcoord.processes.ports import find_free_ports
from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal
from tests.deploy.files import CHART, unpack_previous_chart
from tests.deploy.sandbox import PATH
from tests.support.until import until
from tests.tls.cert_manager import new_issuer, pem

pytestmark = pytest.mark.cluster


def write_secret(directory: Path, authority: Authority) -> None:
    blocks = authority.issue(Principal.parse("node:backups")).read_text().split("-----BEGIN ")[1:]
    directory.mkdir()
    for name, block in zip(("tls.key", "tls.crt", "ca.crt"), blocks, strict=True):
        (directory / name).write_text(f"-----BEGIN {block}")


@pytest.fixture
def chart(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The chart of this release, unless a test's parameter is "previous"."""
    return unpack_previous_chart(tmp_path) if getattr(request, "param", "") == "previous" else CHART


@pytest.fixture
def script(chart: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A copy of the script whose store is running, with its files and log in ``tmp_path``."""
    authority = Authority.init(tmp_path / "authority", "shop")
    for name in ("previous", "certs"):
        write_secret(tmp_path / name, authority)
    (tmp_path / "backups").mkdir()
    text = (chart / "files" / "backups.py").read_text().replace("7701", str(find_free_ports(1)[0]))
    text = text.replace("/var/lib/raftcoord-backups", f"{tmp_path}/backups")
    path, log = tmp_path / "backups.py", tmp_path / "log"
    path.write_text(text.replace("/etc/raftcoord/backups", f"{tmp_path}/certs"))
    for name, value in {"LISTEN": "127.0.0.1", "STORE": "127.0.0.1", "KEEP_DAYS": "2", "PATH": PATH}.items():
        monkeypatch.setenv(name, value)
    with log.open("w") as out, subprocess.Popen([sys.executable, path, "serve"], stdout=out, stderr=out) as store:
        try:
            until(lambda: "listening" in log.read_text())
            yield path
        finally:
            store.kill()


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize("chart", ["this", "previous"], indirect=True)
def test_store_keeps_only_complete_backups(
    script: Path, config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = runpy.run_path(str(script))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(SystemExit, match="has no backup"):
        job["restore"](["--check"])
    monkeypatch.setenv("RAFTCOORD_CONFIG", str(tmp_path / "missing.yaml"))
    assert job["back_up"]() == 1
    assert "missing.yaml" in (tmp_path / "log").read_text()

    monkeypatch.setenv("RAFTCOORD_CONFIG", str(config.path))
    assert job["back_up"]() == 0
    copied = subprocess.check_output([sys.executable, script, "newest"])
    with pytest.raises(SystemExit, match="incomplete"), job["request"]("PUT", copied[:-30]):
        pass
    assert [each.read_bytes() for each in (tmp_path / "backups").iterdir()] == [copied]
    assert job["restore"](["--check"]) == 0


def write_backup(path: Path, day: int, size: int = 1) -> Path:
    """Write a backup that was made on ``day`` of 1970, and whose ledger is invalid."""
    manifest = archive.Manifest(archive.FORMAT, "shop", "a", "n1", (day - 1) * 86_400_000, day, 1, size, 0)
    with zipfile.ZipFile(path := path / series.format_name(manifest.made_at_ms), "w") as file:
        file.writestr(archive._MANIFEST_FILE, json.dumps(manifest._asdict()))
        file.writestr("padding", bytes(size))
    return path


def test_store_deletes_expired_backups(script: Path, tmp_path: Path) -> None:
    job = runpy.run_path(str(script))
    for day in (1, 3, 4):
        with write_backup(tmp_path, day).open("rb") as file, job["request"]("PUT", file):
            pass
    assert sorted(each.name[13:15] for each in tmp_path.glob("backups/ledger-*")) == ["03", "04"]


def test_failed_upload_reports_the_reason(script: Path, tmp_path: Path) -> None:
    (tmp_path / "backups").rmdir()
    with (
        pytest.raises(SystemExit, match="No such file"),
        runpy.run_path(str(script))["request"]("PUT", bytes(16 << 20)),
    ):
        pass


def test_restore_names_a_damaged_backup(script: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    damaged = write_backup(tmp_path / "backups", 1)
    assert runpy.run_path(str(script))["restore"](["--check"])
    assert damaged.name in capfd.readouterr().err


def test_interrupted_download_is_not_called_damaged(
    script: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored, copy = write_backup(tmp_path / "backups", 1, size=32 << 20), shutil.copyfileobj

    def interrupt(source: Any, target: Any) -> None:
        stored.write_bytes(b"")  # the store closes the connection early
        copy(source, target)

    monkeypatch.setattr(shutil, "copyfileobj", interrupt)
    with pytest.raises(SystemExit, match="interrupted"):
        runpy.run_path(str(script))["restore"](["--check"])


def test_store_accepts_a_renewal_by_an_intermediate(script: Path, tmp_path: Path) -> None:
    issuer, job = new_issuer("CN=intermediate", new_issuer()), runpy.run_path(str(script))
    for name, content in (issuer.secret("node:backups") | {"ca.crt": pem(issuer.chain[0])}).items():
        (tmp_path / "certs" / name).write_bytes(content)
    job["secure"](socket.create_connection(("127.0.0.1", job["PORT"])), is_server=False).close()
    with job["request"]("POST", b"renewed"):
        assert "renewed" in (tmp_path / "log").read_text()


def test_store_refuses_other_certificates(script: Path, tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(tmp_path / "previous" / "ca.crt")
    context.load_cert_chain(tmp_path / "previous" / "tls.crt", tmp_path / "previous" / "tls.key")
    with context.wrap_socket(socket.create_connection(("127.0.0.1", runpy.run_path(str(script))["PORT"]))):
        until(lambda: "another certificate" in (tmp_path / "log").read_text())
