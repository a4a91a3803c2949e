"""The certificates, tokens and revocations that each commit has issued stay valid."""

from pathlib import Path

import pytest

from raftcoord import Client, ConfigError, State, TxId, Unavailable
from raftcoord.config import Config
from tests.stored_data.recordings import list_cases, running_node, unpack
from tests.support.configs import write_config
from tests.support.shell import Shell
from tests.support.until import until


def check_accepted(config: Config, credentials: Path, timeout: float = 60) -> None:
    with Client.from_config(config, credentials=credentials) as client:
        assert client.status(TxId.new(), timeout=timeout).state is State.UNDECIDED


def check_refused(config: Config, credentials: Path, reason: str) -> None:
    """A client repeats a refused connection until its timeout, which may also end before the node's first response."""

    def read_error() -> str:
        with pytest.raises((ConfigError, Unavailable)) as raised:
            check_accepted(config, credentials, timeout=0.3)
        return str(raised.value)

    until(lambda: reason in read_error(), f"{credentials} is refused")


@pytest.mark.cluster
@pytest.mark.parametrize("commit", list_cases("tls"))
def test_credentials_connect_unless_they_are_revoked(commit: str, tmp_path: Path) -> None:
    unpack("work", commit, tmp_path)
    path = write_config(tmp_path / "tls", http=False).path
    path.write_text(f"{path.read_text()}tls: certs\n")
    config = Config.load(path)
    certs = path.with_name("certs")
    # Away from the list of revocations, only the node can refuse the certificate.
    leaked = (certs / "client.leaked.pem").rename(tmp_path / "client.leaked.pem")
    with running_node(config):
        check_accepted(config, certs / "client.shop.pem")
        check_accepted(config, certs / "client.mail.token")
        check_refused(config, leaked, "revoked")
        check_refused(config, certs / "client.lost.token", "does not accept this token")

        for command in ("certs issue client:new", "certs revoke client:shop"):
            ended = Shell(config).run(*command.split())
            assert ended.code == 0, ended
        check_accepted(config, certs / "client.new.pem")
        check_refused(config, certs / "client.shop.pem", "revoked")
        check_refused(config, leaked, "revoked")
