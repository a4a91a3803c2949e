"""Certificates and tokens as editors save them and as people paste them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from raftcoord.errors import ConfigError
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal

Save = Callable[[str], bytes]
ACCEPTED: dict[str, Save] = {
    "spaces at the ends of lines": lambda text: text.replace("\n", " \t\n").encode(),
    "Windows": lambda text: text.replace("\n", " \r\n").encode("utf-8-sig"),
    "empty lines around": lambda text: f"\n{text}\n\n".encode(),
    "no last newline": lambda text: text.rstrip().encode(),
}
TOKENS_ONLY: dict[str, Save] = {
    "indented": lambda text: "".join(f"  {line}" for line in text.splitlines(keepends=True)).encode(),
}
CERTIFICATE, TOKEN = Principal.parse("client:a"), Principal.parse("client:b")


def issue_and_resave(directory: Path, save: Save) -> tuple[Path, Path]:
    """Issue a certificate and a token, and save every file of the authority again."""
    authority = Authority.init(directory, "demo")
    paths = authority.issue(CERTIFICATE), authority.issue_token(TOKEN)
    authority.issue(Principal.parse("client:gone"))
    authority.revoke(Principal.parse("client:gone"))
    for path in directory.iterdir():
        path.write_bytes(save(path.read_text()))
    return paths


@pytest.mark.parametrize("form", ACCEPTED)
def test_credentials_tolerate_editor_reformatting(form: str, tmp_path: Path) -> None:
    certificate, token = issue_and_resave(tmp_path / "certs", ACCEPTED[form])
    assert Keyring(certificate).held.principal == CERTIFICATE
    assert Keyring(token).held.token == token.read_text(encoding="utf-8-sig").split()[0]


@pytest.mark.parametrize("form", TOKENS_ONLY)
def test_unreadable_key_error_explains_formatting(form: str, tmp_path: Path) -> None:
    certificate, token = issue_and_resave(tmp_path / "certs", TOKENS_ONLY[form])
    assert Keyring(token).held.principal == TOKEN
    with pytest.raises(ConfigError, match="save it as UTF-8, without indentation"):
        Keyring(certificate)


@pytest.mark.parametrize("form", ACCEPTED | TOKENS_ONLY)
def test_rotation_updates_reformatted_files(form: str, tmp_path: Path) -> None:
    paths = issue_and_resave(tmp_path / "certs", (ACCEPTED | TOKENS_ONLY)[form])
    trusted = []
    for _ in range(3):
        Authority.load(tmp_path / "certs", "demo").rotate()
        trusted.append([path.read_text().count("BEGIN CERTIFICATE") for path in paths])
    assert trusted == [[3, 2], [3, 2], [2, 1]]
    assert Keyring(paths[0]).held.authorities == Keyring(paths[1]).held.authorities


def test_credentials_in_utf_16_are_refused(tmp_path: Path) -> None:
    for path in issue_and_resave(tmp_path / "certs", lambda text: text.encode("utf-16")):
        with pytest.raises(ConfigError, match=f"{path.name}:1: not UTF-8; save the file as UTF-8"):
            Keyring(path)


def test_rotation_continues_after_file_is_saved_as_utf_8(tmp_path: Path) -> None:
    certificate, token = issue_and_resave(tmp_path / "certs", str.encode)
    text = token.read_text()
    token.write_text(text, encoding="utf-16")
    with pytest.raises(ConfigError, match=f"{token.name}:1: not UTF-8"):
        Authority.load(tmp_path / "certs", "demo").rotate()
    token.write_text(text, encoding="utf-8")
    assert Authority.load(tmp_path / "certs", "demo").rotate().number == 1
    assert [path.read_text().count("BEGIN CERTIFICATE") for path in (certificate, token)] == [3, 2]
