"""A line that an operator adds to ``revoked`` takes effect in either case."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal

if TYPE_CHECKING:
    from tests.releases.pairs import Pair


def load_revoked_certificate(is_lower_case: bool) -> str:
    path = Authority.init(Path("certs"), "demo").issue(Principal.parse("client:shop"))
    line = Path("certs/issued").read_text().strip()
    Path("certs/revoked").write_text(line.lower() if is_lower_case else line)
    return str(Keyring(path).held.principal)


def test_lower_case_serial_number_revokes(pair: Pair) -> None:
    pair.changed(load_revoked_certificate, True, before="client:shop", now="raises ConfigError")
    pair.same(load_revoked_certificate, False, result="raises ConfigError")
