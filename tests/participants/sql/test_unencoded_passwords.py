"""Messages omit the parts of an unencoded password that are mistaken for a host or an option."""

import socket

import pytest

from raftcoord._internal.parsing.urls import Url
from raftcoord.databases.drivers import Connector
from raftcoord.errors import ConfigError, StorageError
from raftcoord.outbox.targets.urls import BrokerUrl
from tests.participants.redis.support import Scripted


@pytest.mark.parametrize("scheme", ["postgresql", "mariadb"])
@pytest.mark.parametrize("start", ["P@x", "P@x/y"])
def test_unknown_option_omits_password(scheme: str, start: str, caplog: pytest.LogCaptureFixture) -> None:
    Connector(f"{scheme}://app:{start}?Canary=1@db/shop")
    with pytest.raises(ConfigError, match="affects security") as raised:
        Connector(f"{scheme}://app:{start}?CanaryPass=1@db/shop")
    assert "Canary" not in caplog.text + str(raised.value)


def test_valid_url_still_names_unknown_option(caplog: pytest.LogCaptureFixture) -> None:
    Connector("postgresql://app:flavour@db/shop?flavour=1&application_name=worker@host")
    assert "the option flavour " in caplog.text


def test_mistaken_host_before_path_and_query_is_masked() -> None:
    assert Url.parse("postgresql://app:P@Canary/x?y=1@db/shop").scrub("host canary") == "host ***"


def test_broker_warning_omits_password(caplog: pytest.LogCaptureFixture) -> None:
    BrokerUrl("amqp://app:P@x?Canary=1@mq/shop", "RabbitMQ").drop_unknown_options(())
    assert "the option *** " in caplog.text


@pytest.mark.parametrize("password", ["P@x?Canary=1", "P@Canary#1", "P@Canary?x"])
def test_redis_error_omits_password(password: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_lookup(*arguments: object, **options: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail_lookup)
    with pytest.raises((ConfigError, StorageError)) as raised:
        Scripted("stock", f"redis://app:{password}@db/0")
    assert "canary" not in str(raised.value).lower()
