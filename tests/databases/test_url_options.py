"""Each option of a database URL takes effect with every driver, or is named in a warning or an error."""

import datetime
import os
import shutil
import socket
import sqlite3
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftcoord import ConfigError
from raftcoord.admin.doctor import databases as doctor
from raftcoord.admin.doctor.findings import Severity
from raftcoord.databases import drivers, registry
from raftcoord.databases.protocols import ConnectionLost, SqlError, Statement
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import Branch
from tests.databases.connections import SERVERS, import_or_skip, nightly, the_only
from tests.databases.proxy import silent_server

MARIADB = ["pymysql", *nightly("MySQLdb", "mariadb")]
POSTGRESQL = ["psycopg", "pg8000", *nightly("psycopg2")]


@pytest.fixture
def kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make the module of the parameter the only installed driver. Returns its kind of database."""
    import_or_skip(request.param)
    return the_only(request.param, monkeypatch)


def is_pymysql(kind: str) -> bool:
    return registry.get_database(kind).drivers[0].name == "pymysql"


def query_row(url: str, sql: str = "SELECT 1") -> tuple[Any, ...]:
    with closing(drivers.connect(url)) as session:
        rows = session.execute(Statement(sql, reads=True)).rows
        return rows[0] if rows else ()


def issue(directory: Path, name: str, issuer: str) -> None:
    """Write NAME.pem and NAME.key. It is an authority if ``issuer`` is ``name``."""
    key = ec.generate_private_key(ec.SECP256R1())
    plain = serialization.NoEncryption()
    (directory / f"{name}.key").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, plain)
    )
    (directory / f"{name}.key").chmod(0o600)
    signer: Any = serialization.load_pem_private_key((directory / f"{issuer}.key").read_bytes(), None)
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    names = [x509.Name.from_rfc4514_string(f"CN={each}") for each in (issuer, name)]
    certificate = (
        x509.CertificateBuilder(*names, key.public_key(), x509.random_serial_number(), now - day, now + day)
        .add_extension(x509.BasicConstraints(name == issuer, None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .sign(signer, hashes.SHA256())
    )
    (directory / f"{name}.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))


@pytest.fixture(scope="module")
def files() -> Iterator[Path]:
    """Certificates in a directory that the servers' users can read. The servers have that of localhost."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        for each, issuer in (("ca", "ca"), ("other", "other"), ("localhost", "ca"), ("app", "ca")):
            issue(directory, each, issuer)
        yield directory


def with_tls(name: str, files: Path, settings: dict[str, str]) -> Iterator[DatabaseServer]:
    key = files / f"{name}.key"
    shutil.copy(files / "localhost.key", key)
    server = DatabaseServer(
        name, settings={setting: str(files / file) if "." in file else file for setting, file in settings.items()}
    )
    try:
        if server.recipe.user:
            shutil.chown(key, server.recipe.user)
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture(scope="module")
def tls_mariadb(mariadb: DatabaseServer, files: Path) -> Iterator[DatabaseServer]:
    yield from with_tls("mariadb", files, {"ssl-ca": "ca.pem", "ssl-cert": "localhost.pem", "ssl-key": "mariadb.key"})


@pytest.fixture(scope="module")
def tls_postgresql(postgresql: DatabaseServer, files: Path) -> Iterator[DatabaseServer]:
    if query_row(postgresql.url(), "SHOW ssl_library") == ("",):
        pytest.skip("NOT TESTED: TLS to PostgreSQL, because this server was built without it")
    settings = {"ssl_ca_file": "ca.pem", "ssl_cert_file": "localhost.pem", "ssl_key_file": "postgresql.key"}
    yield from with_tls("postgresql", files, {"ssl": "on", **settings})


@pytest.mark.parametrize("kind", MARIADB, indirect=True)
class TestMariaDb:
    def test_server_without_tls_is_refused(self, kind: str, mariadb: DatabaseServer, files: Path) -> None:
        """The server counts each login of the unknown user."""
        count_logins = partial(query_row, mariadb.url(), "SHOW GLOBAL STATUS LIKE 'Access_denied_errors'")
        before = count_logins()
        for options in ("ssl=true", "ssl-mode=REQUIRED", "ssl_verify_cert=True", f"ssl_ca={files}/ca.pem"):
            with pytest.raises((ConnectionLost, ConfigError), match=r"TLS|SSL"):
                query_row(f"{mariadb.url().replace('root@', 'unknown:secret@')}?{options}")
        assert count_logins() == before
        assert query_row(f"{mariadb.url()}?ssl_mode=preferred") == (1,)

    def test_ca_and_hostname_are_verified(self, kind: str, tls_mariadb: DatabaseServer, files: Path) -> None:
        by_number = tls_mariadb.url()
        by_name = by_number.replace("127.0.0.1", "localhost")
        cipher, ca = "SHOW SESSION STATUS LIKE 'Ssl_cipher'", f"ssl_ca={files}/ca.pem"
        if is_pymysql(kind):  # the C library takes localhost for its Unix socket
            assert query_row(f"{by_name}?{ca}&ssl_verify_identity=true", cipher)[1]
            assert query_row(f"{by_number}?{ca}", cipher)[1]
        assert not query_row(f"{by_number}?ssl_disabled=true", cipher)[1]
        for options in (f"ssl_ca={files}/other.pem", f"{ca}&ssl_verify_identity=1", "ssl_mode=VERIFY_CA"):
            with pytest.raises(ConnectionLost, match=r"TLS|SSL"):
                query_row(f"{by_number}?{options}")

    def test_tls_without_verification_needs_driver_that_enforces_it(
        self, kind: str, tls_mariadb: DatabaseServer, files: Path
    ) -> None:
        url = f"{tls_mariadb.url()}?ssl_ca={files}/other.pem&ssl_verify_cert=false"
        if is_pymysql(kind):
            assert query_row(url, "SHOW SESSION STATUS LIKE 'Ssl_cipher'")[1]
        else:
            with pytest.raises(ConfigError, match="pip install PyMySQL"):
                query_row(url)

    def test_client_certificate_is_sent(self, kind: str, tls_mariadb: DatabaseServer, files: Path) -> None:
        query_row(tls_mariadb.url(), "CREATE USER IF NOT EXISTS app@'127.0.0.1' REQUIRE X509")
        # The C library verifies the host name, but uses its Unix socket for "localhost". %4C stays an uppercase L.
        url = tls_mariadb.url().replace("root@127.0.0.1", "app@%4COCALHOST") + f"?ssl_ca={files}/ca.pem"
        with pytest.raises(ConnectionLost, match="Access denied"):
            query_row(url)
        assert query_row(f"{url}&ssl_cert={files}/app.pem&ssl_key={files}/app.key") == (1,)

    def test_init_command_cannot_enable_dirty_reads(self, kind: str, mariadb: DatabaseServer) -> None:
        url = f"{mariadb.url()}?charset=utf8mb4&init_command=SET+@n=7,tx_isolation='READ-UNCOMMITTED'"
        assert query_row(url.replace("@n", "%40n"), "SELECT @n, @@tx_isolation") == (7, "REPEATABLE-READ")

    @pytest.mark.nightly
    def test_read_timeout_applies_to_statements(self, kind: str, mariadb: DatabaseServer) -> None:
        with pytest.raises(ConnectionLost):
            query_row(f"{mariadb.url()}?read_timeout=1", "SELECT SLEEP(4)")


@pytest.mark.parametrize("kind", POSTGRESQL, indirect=True)
class TestPostgreSql:
    def test_server_without_tls_is_refused(self, kind: str, postgresql: DatabaseServer) -> None:
        with pytest.raises(ConnectionLost, match="SSL"):
            query_row(f"{postgresql.url()}?sslmode=require")

    def test_certificates_are_verified_and_sent(self, kind: str, tls_postgresql: DatabaseServer, files: Path) -> None:
        url, ca = tls_postgresql.url(), f"sslrootcert={files}/ca.pem"
        shown = "SELECT ssl, client_dn FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
        assert query_row(f"{url.replace('127.0.0.1', 'localhost')}?sslmode=verify-full&{ca}", shown) == (True, None)
        own = f"sslcert={files}/app.pem&sslkey={files}/app.key"
        assert query_row(f"{url}?sslmode=verify-ca&{ca}&{own}", shown) == (True, "/CN=app")
        assert query_row(f"{url}?sslmode=disable", shown) == (False, None)
        for options in (f"sslmode=verify-full&{ca}", f"sslmode=require&sslrootcert={files}/other.pem"):
            with pytest.raises(ConnectionLost, match="certificate"):
                query_row(f"{url}?{options}")

    def test_session_settings_in_url_reach_server(self, kind: str, postgresql: DatabaseServer) -> None:
        place = f"host={postgresql.directory}&port={postgresql.port}&user=postgres"
        url = f"postgresql:///postgres?{place}&application_name=a+b%26c&options=-c%20work_mem%3D7MB"
        sql = "SELECT current_setting('application_name'), current_setting('work_mem'), inet_server_port()"
        assert query_row(url, sql) == ("a+b&c", "7MB", None)

    def test_keepalive_options_replace_defaults(self, kind: str, postgresql: DatabaseServer) -> None:
        with (
            closing(drivers.connect(f"{postgresql.url()}?keepalives_idle=77&tcp_user_timeout=0")) as session,
            socket.socket(fileno=os.dup(session.fileno())) as twin,
        ):
            assert twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 77
            assert twin.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 0


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [*MARIADB, *POSTGRESQL], indirect=True)
def test_connect_timeout_replaces_default(kind: str) -> None:
    with silent_server() as port:
        started = time.monotonic()
        with pytest.raises(ConnectionLost):
            query_row(f"{kind}://app@127.0.0.1:{port}/shop?connect_timeout=6")
        assert time.monotonic() - started > 5.5


@pytest.mark.parametrize("kind", [*MARIADB, *POSTGRESQL, "sqlite3"], indirect=True)
def test_unknown_option_is_fatal_only_if_security_related(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "a.db").touch()
    url = request.getfixturevalue(kind).url() if kind in SERVERS else f"sqlite:///{tmp_path}/a.db"
    for _ in range(2):
        assert query_row(f"{url}?pool_size=s3cret&charset=latin1") == (1,)
    assert [record.getMessage().split()[2] for record in caplog.records] == ["pool_size", "charset"]
    assert "s3cret" not in caplog.text
    for name in ("useSSL", "slmode", "tls_version", "auth_plugin", "key", "passwd"):
        with pytest.raises(ConfigError, match=f"option {name} .* affects security") as raised:
            query_row(f"{url}?{name}=s3cret")
        assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("ssl_verify_cert=maybe", "ssl_verify_cert .* one of true"),
        ("ssl_ca=/no/such.pem", "ssl_ca .* /no/such.pem"),
        ("ssl_ca=", "ssl_ca .* a path"),
        (f"ssl_ca={__file__}", "certificate authority"),
        ("ssl_disabled=1&ssl_verify_identity=1", "ssl_disabled and ssl_verify_identity .* contradict"),
        ("ssl_key=a.key", "ssl_key .* needs ssl_cert"),
        ("ssl=true&ssl=false", "ssl twice"),
        ("ssl", "NAME=VALUE"),
        ("connect_timeout=0.5", "connect_timeout .* whole number"),
    ],
    ids=lambda text: text[:8],
)
def test_invalid_option_value_is_reported(mariadb: DatabaseServer, options: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        query_row(f"{mariadb.url()}?{options}")


def test_sqlite_options_are_not_part_of_file_name(tmp_path: Path) -> None:
    url = ResourceConfig(Branch("audit"), "sqlite:///a%3Fb=1.db?timeout=0.25&mode=rwc", directory=tmp_path).url()
    assert query_row(url, "PRAGMA busy_timeout") == (250,)
    assert [each.name for each in tmp_path.iterdir()] == ["a?b=1.db"]
    with pytest.raises(SqlError, match="readonly"):
        query_row(url.replace("rwc", "ro"), "CREATE TABLE t (n)")


def test_legacy_file_name_with_options_still_opens(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "a.db?timeout=9")) as old:
        old.execute("PRAGMA user_version = 4")
    relative = ResourceConfig(Branch("audit"), "sqlite:///a.db?timeout=9", directory=tmp_path).url()
    for url in (relative, f"sqlite:///{tmp_path}/a.db?timeout=9"):
        assert query_row(url, "PRAGMA user_version") == (4,)


def test_doctor_reports_unknown_option(tmp_path: Path) -> None:
    (tmp_path / "a.db").touch()
    for name, severity in (("colour", Severity.WARNING), ("cipher", Severity.ERROR)):
        rows = doctor.check_database(
            ResourceConfig(Branch("audit"), f"sqlite:///{tmp_path}/a.db?{name}=1"), lambda: 0
        ).rows
        assert [row.verdict for row in rows if f"option {name}" in row.what] == [severity]
