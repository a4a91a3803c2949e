"""A line that an operator adds to ``revoked`` takes effect in upper and lower case."""

from pathlib import Path

from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from tests.support.new_process import NewProcess


def load_revoked_certificate(is_lower_case: bool) -> str:
    path = Authority.init(Path("certs"), "demo").issue(Principal.parse("client:shop"))
    line = Path("certs/issued").read_text().strip()
    Path("certs/revoked").write_text(line.lower() if is_lower_case else line)
    return str(Keyring(path).held.principal)


def test_lower_case_serial_number_revokes(in_new_process: NewProcess) -> None:
    assert in_new_process(load_revoked_certificate, True) == "raises ConfigError"
    assert in_new_process(load_revoked_certificate, False) == "raises ConfigError"
