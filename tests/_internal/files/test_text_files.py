"""Files and values as people type, save and paste them."""

import codecs
import io
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord import Config, ConfigError
from raftcoord._internal.files.text_files import decode_text, parse_secret, strip_credential
from raftcoord.api.http_service import read_secret
from raftcoord.config import Address
from raftcoord.participants.serve import accounts_of
from raftcoord.tools.drills import drill
from raftcoord.tools.drills.rig import orders
from raftcoord_cli.main import main
from raftcoord_cli.terminal.transaction_files import TransactionReader

CLUSTER = """cluster: shop
data_dir: data
allow_remote: {allow_remote}
retention_hours: {retention_hours}
nodes:
  - {{name: n1, peer: "127.0.0.1:7401", client: "127.0.0.1:7501"}}
"""
PAY = '{"branches": {"bank-a": 1}}'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_config_accepts_utf_8_with_or_without_bom(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(CLUSTER.format(allow_remote="FALSE", retention_hours=24), encoding=encoding)
    assert Config.load(file).cluster == "shop"


@pytest.mark.parametrize("load", [Config.load, drill.load, orders.load, read_secret])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-32", "cp1252"])
def test_file_in_other_encoding_is_refused(tmp_path: Path, load: Callable[[Path], object], encoding: str) -> None:
    file = tmp_path / "saved"
    file.write_text("# written by Müller\n", encoding=encoding)
    with pytest.raises(ConfigError, match="saved:1: not UTF-8; save the file as UTF-8"):
        load(file)


@pytest.mark.parametrize("bom", [b"", codecs.BOM_UTF8])
def test_invalid_encoding_error_has_line_number(bom: bytes) -> None:
    with pytest.raises(ConfigError, match=r"^orders:2: not UTF-8"):
        decode_text(bom + "a\nÜbel".encode("latin-1"), "orders")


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


@pytest.mark.parametrize("options", [[], ["--many"]])
@pytest.mark.parametrize("is_stdin", [False, True])
def test_transaction_in_utf_16_is_refused(tmp_path: Path, options: list[str], is_stdin: bool) -> None:
    config, file = tmp_path / "cluster.yaml", tmp_path / "pay.json"
    config.write_text(CLUSTER.format(allow_remote="false", retention_hours=24))
    file.write_text(PAY, encoding="utf-16")
    arguments = ["submit", "-" if is_stdin else str(file), "-c", str(config), *options]
    result = CliRunner().invoke(main, arguments, input=file.read_bytes())
    assert result.exit_code == 2
    assert f"{'standard input' if is_stdin else file}:1: not UTF-8; save the file as UTF-8" in result.output


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_transaction_lines_end_at_any_newline_but_not_in_strings(newline: str, encoding: str) -> None:
    text = newline.join([PAY, "", '{"branches": {"bank-a": "Müller\u2028"}}'])
    reader = TransactionReader(io.BytesIO(text.encode(encoding)), None)
    reader.validate()
    assert [(line.number, line.work["bank-a"]) for line in reader.parse_lines()] == [(1, 1), (3, "Müller\u2028")]


@pytest.mark.parametrize(
    "raw",
    [
        pytest.param("0123456789abcdef\r\n".encode("utf-16"), id="UTF-16"),
        pytest.param(codecs.BOM_UTF16_BE + "0123456789abcdef".encode("utf-16-be"), id="big-endian UTF-16"),
        pytest.param(bytes(range(112, 144)), id="random bytes"),
    ],
)
def test_secret_that_is_not_utf_8_is_refused(tmp_path: Path, raw: bytes) -> None:
    file = tmp_path / "secret"
    file.write_bytes(raw)
    with pytest.raises(ConfigError, match=r"secret:1: not UTF-8; save the file as UTF-8.*openssl rand -hex 32"):
        read_secret(file)


@pytest.mark.parametrize("secret", ["\u00a0Müller's long secret\u2028", "\x1cfirst line\r\n\r\n second line\x01"])
@pytest.mark.parametrize("before", ["", "\ufeff", "\n\ufeff "])
def test_secret_file_loses_only_bom_and_ascii_whitespace(tmp_path: Path, before: str, secret: str) -> None:
    """The service has its own copy of the secret, so any other change would invalidate the signatures."""
    file = tmp_path / "secret"
    file.write_bytes(f"{before}{secret}\r\n".encode())
    assert read_secret(file) == secret.encode()


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_wide_text_without_a_byte_order_mark_is_refused(encoding: str) -> None:
    with pytest.raises(ConfigError, match=r"secret:1: not UTF-8 text.*save the file as UTF-8"):
        parse_secret("0123456789abcdef\r\n".encode(encoding), "secret")
