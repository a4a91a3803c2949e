"""URLs of brokers: lists of hosts, secrets, and options without effect."""

from contextlib import closing

import pytest

from raftcoord.errors import ConfigError
from raftcoord.outbox.adapters import broker_for
from raftcoord.outbox.targets.urls import BrokerUrl, expand_target_url
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

HERE = f"127.0.0.1:{CLOSED_PORT}"


@pytest.mark.parametrize("secret", ["ab+c/d==", "${PLAIN}", "${ENCODED}"])
def test_base64_secret_in_option_is_kept(secret: str) -> None:
    variables = {"PLAIN": "ab+c/d==", "ENCODED": "ab%2Bc%2Fd==", "MORE": "a=x+y&b=2", "ODD": "1+ &#%@"}
    written = f"kafka://{HERE}?sasl.password={secret}&${{MORE}}&c=${{ODD}}"
    options = BrokerUrl(expand_target_url(written, variables), "Kafka").options
    assert options == {"sasl.password": "ab+c/d==", "a": "x y", "b": "2", "c": "1+ &#%@"}


def test_each_host_inherits_login_and_options() -> None:
    url = BrokerUrl("amqp://bob:a%2Fb@[::1]:1,localhost/a@b?name=x", "RabbitMQ", path_has_at=True)
    assert list(map(url.for_host, url.hosts)) == [
        f"amqp://bob:a%2Fb@{host}/a@b?name=x" for host in ("[::1]:1", "localhost")
    ]


@pytest.mark.parametrize(
    "rest", ["KEY:s3cret/x@HERE", "s3cret:1/x@HERE/0", "s3cret?x@HERE", "s3cret#x@HERE", "HERE,HERE00000"]
)
@pytest.mark.parametrize("path_has_at", [False, True])
def test_invalid_url_error_hides_secret(rest: str, path_has_at: bool) -> None:
    with pytest.raises(ConfigError, match="as %2F") as raised:
        BrokerUrl(f"nats://{rest.replace('HERE', HERE)}", "NATS", path_has_at=path_has_at)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("scheme", "query"),
    [
        ("nats", "stream=s3cret"),
        ("amqp", "routingkey=s3cret"),
        ("amqp", "heartbeat=5s"),
        ("amqp", "exchange=a&exchange=b"),
        ("redis", "password="),
        ("kafka", "enable.idempotence=false"),
        pytest.param("kafka", f"bootstrap.servers={HERE}", id="kafka-bootstrap.servers"),
        ("redis", "db=2"),
        ("kafka", "group.id=s3cret"),
    ],
)
def test_option_without_effect_is_logged(scheme: str, query: str, caplog: pytest.LogCaptureFixture) -> None:
    with closing(broker_for(f"{scheme}://{HERE}/1?{query}")):
        until(lambda: query.partition("=")[0] in caplog.text)
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize(
    ("query", "why"),
    [
        ("creds=FILE.missing", "cannot be read"),
        ("creds=FILE&nkey=FILE", "several logins"),
        ("keyfile=FILE", "add certfile"),
        ("cafile=FILE", "PEM files"),
    ],
)
def test_invalid_nats_files_are_refused(query: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        broker_for(f"nats://{HERE}?{query.replace('FILE', __file__)}")


def test_repeated_scheme_or_login_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigError, match="list of URLs"):
        BrokerUrl("nats://bob:s3cret@localhost,nats://bob:s3cret@localhost", "NATS", path_has_at=True)
    BrokerUrl(f"nats://bob:s3cret@{HERE},bob:s3cret@{HERE}", "NATS")
    assert "repeats its login" in caplog.text
    assert "s3cret" not in caplog.text


def test_non_string_kafka_setting_is_refused() -> None:
    with pytest.raises(ConfigError, match="cannot be used"):
        broker_for(f"kafka://{HERE}?delivery.report.only.error=true")


def test_old_nats_client_is_refused_only_with_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would send the password in plain text to a server that offers no TLS."""
    monkeypatch.setattr("nats.aio.client.__version__", "2.16.1")
    with pytest.raises(ConfigError, match=r"nats-py 2.16.1 is installed.* 'nats-py>=2.17'"):
        broker_for(f"tls://{HERE}")
    broker_for(f"nats://{HERE}").close()
    monkeypatch.setattr("nats.aio.client.__version__", "0.0.0")  # a frozen program has no metadata
    broker_for(f"tls://{HERE}").close()
