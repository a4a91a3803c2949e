"""Decodes the files that users write. They must be UTF-8, with or without a byte-order mark."""

import codecs
import sys
from pathlib import Path

from raftcoord.errors import ConfigError


def decode_text(raw: bytes, name: object, first_line: int = 1) -> str:
    """Decode ``raw``, which begins at ``first_line`` of the file ``name``, and drop any byte-order mark.

    Raises ConfigError with the line number if it is not UTF-8.
    """
    try:
        text = raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = first_line + error.object.count(b"\n", 0, error.start)
        raise ConfigError(f"{name}:{line}: not UTF-8; save the file as UTF-8 text") from None
    if "\0" in text:  # valid, but not text: other encodings put such bytes between their letters
        line = first_line + text.count("\n", 0, text.index("\0"))
        raise ConfigError(f"{name}:{line}: not UTF-8 text, because it has a zero byte; save the file as UTF-8 text")
    return text


def strip_credential(text: str) -> str:
    """Strip the byte-order mark and surrounding whitespace from a password, token or secret."""
    return text.strip().removeprefix("\ufeff").strip()


def normalize_lines(raw: bytes, name: object) -> str:
    """Decode a credentials file, removing the whitespace and empty lines that editors add."""
    return "".join(f"{line}\n" for line in map(strip_credential, decode_text(raw, name).splitlines()) if line)


def parse_secret(raw: bytes, name: object) -> bytes:
    """Return the secret in the file ``name``. Raises ConfigError if the file is not UTF-8."""
    decode_text(raw, name)
    # The text's strip() would also remove Unicode spaces, which the service's copy of the secret contains.
    return raw.strip().removeprefix(codecs.BOM_UTF8).strip()


def path_encoding_error(path: str | Path) -> ConfigError:
    """Return the error for a path that cannot be converted between the locale's encoding and UTF-8."""
    return ConfigError(
        f"the path {str(path)!a} cannot be used, because it or the locale ({sys.getfilesystemencoding()}) is not "
        "UTF-8. Use a path with only ASCII characters, or a UTF-8 path with PYTHONUTF8=1"
    )
