"""Files and values as people type, save and paste them."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord import Config, ConfigError
from raftcoord._internal.text_files import decode_text, strip_credential
from raftcoord.config import Address
from raftcoord.participants.serve import accounts_of
from raftcoord.rpc.http_service import read_secret
from raftcoord_cli.main import main

CLUSTER = """cluster: shop
data_dir: data
allow_remote: {allow_remote}
retention_hours: {retention_hours}
nodes:
  - {{name: n1, peer: "127.0.0.1:7401", client: "127.0.0.1:7501"}}
"""
PAY = '{"branches": {"bank-a": 1}}'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_config_accepts_utf_8_and_utf_16(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(CLUSTER.format(allow_remote="FALSE", retention_hours=24), encoding=encoding)
    assert Config.load(file).cluster == "shop"


def test_invalid_encoding_error_has_line_number() -> None:
    with pytest.raises(ConfigError, match=r"^orders:2: not UTF-8"):
        decode_text("a\nMüller".encode("latin-1"), "orders")


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        (CLUSTER.format(allow_remote="true", retention_hours='"24"'), "remove the quotes"),
        (CLUSTER.format(allow_remote='"true"', retention_hours="24"), "remove the quotes"),
        (CLUSTER.format(allow_remote="true", retention_hours=24).replace("data_dir: ", "data_dir:\u00a0"), "U\\+00A0"),
    ],
)
def test_yaml_error_names_invisible_character(text: str, fix: str) -> None:
    with pytest.raises(ConfigError, match=fix):
        Config.parse(text)


def test_secret_is_stripped_of_bom_and_whitespace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = "0123456789abcdef"
    assert strip_credential(f"\ufeff {secret}\r\n") == secret
    file = tmp_path / "secret"
    file.write_text(f"{secret} \n", encoding="utf-8-sig")
    assert read_secret(file) == secret.encode()
    monkeypatch.setenv("RAFTCOORD_PARTICIPANT_SECRET", f"{secret} ")
    assert read_secret(None) == secret.encode()


def test_several_accounts_in_one_option_are_refused() -> None:
    assert accounts_of(["alice=5", "bob=6"]) == {"alice": 5, "bob": 6}
    with pytest.raises(ConfigError, match="repeat the option for each account"):
        accounts_of(["alice=5,bob=6"])


@pytest.mark.parametrize("host", ["127.0.0.1x", "10.0.0.256", "10.0.0"])
def test_mistyped_ip_address_is_not_host_name(host: str) -> None:
    with pytest.raises(ConfigError, match="is not an address"):
        Address.parse(f"{host}:7401")
    assert Address.parse("10.0.0.1.example.org:7401").host == "10.0.0.1.example.org"


@pytest.mark.parametrize(
    ("written", "many", "expected"),
    [
        (PAY[:-2] + ",}}", False, "remove the comma after"),
        (f"{PAY}\n{PAY}", False, "add --many"),
        (f"[{PAY}, {PAY}]", False, "add --many"),
        (f"[{PAY},\n{PAY}]", True, "pay.json:1: found a list"),
        (f"{PAY}\n{PAY.replace('1', 'NaN')}", True, "pay.json:2: NaN"),
        (f'{PAY}\n{{"branches": {{"a": 1, "a": 2}}}}', True, "pay.json:2: the key 'a' is given twice"),
        (f"{PAY}\n{PAY}\n{PAY.replace('1', chr(34) + 'Müller' + chr(34))}", True, "pay.json:3: not UTF-8"),
    ],
)
def test_invalid_transaction_error_shows_location(tmp_path: Path, written: str, many: bool, expected: str) -> None:
    (tmp_path / "cluster.yaml").write_text(CLUSTER.format(allow_remote="false", retention_hours=24))
    (tmp_path / "pay.json").write_text(written, encoding="latin-1")
    options = ["-c", str(tmp_path / "cluster.yaml"), *["--many"] * many]
    result = CliRunner().invoke(main, ["submit", str(tmp_path / "pay.json"), *options])
    assert result.exit_code == 2
    assert expected in result.output


def test_secret_may_be_utf_16_or_random_bytes(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("0123456789abcdef\r\n", encoding="utf-16")
    assert read_secret(file) == b"0123456789abcdef"
    file.write_bytes(random := b"\xff\xfe" + bytes(range(100, 130)))
    assert read_secret(file) == random
