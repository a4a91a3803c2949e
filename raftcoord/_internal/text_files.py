"""Decodes hand-edited files. Windows editors add a byte-order mark, and some save UTF-16."""

from __future__ import annotations

import codecs
import sys
from pathlib import Path
from typing import Final

from raftcoord.errors import ConfigError

_UTF_16_BOMS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def decode_text(raw: bytes, name: object) -> str:
    """Decode the contents of the file ``name``, dropping any byte-order mark.

    Raises ConfigError with the line number if the contents are neither UTF-8 nor UTF-16.
    """
    try:
        return raw.decode("utf-16" if raw.startswith(_UTF_16_BOMS) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{name}:{line}: not UTF-8; save the file as UTF-8 text") from None


def strip_credential(text: str) -> str:
    """Strip the byte-order mark and surrounding whitespace from a password, token or secret."""
    return text.strip().removeprefix("\ufeff").strip()


def normalize_lines(raw: bytes, name: object) -> str:
    """Decode a credentials file, removing the whitespace and empty lines that editors add."""
    return "".join(f"{line}\n" for line in map(strip_credential, decode_text(raw, name).splitlines()) if line)


def parse_secret(raw: bytes) -> bytes:
    """Extract a secret from a file's contents, which may be text or random bytes. PowerShell writes text as UTF-16."""
    if raw.startswith(_UTF_16_BOMS) and (text := raw.decode("utf-16", "replace")).isascii():
        raw = text.encode()
    return raw.strip().removeprefix(codecs.BOM_UTF8).strip()


def path_encoding_error(path: str | Path) -> ConfigError:
    """Return the error for a path that cannot be converted between the locale's encoding and UTF-8."""
    return ConfigError(
        f"the path {str(path)!a} cannot be used, because it or the locale ({sys.getfilesystemencoding()}) is not "
        "UTF-8. Use a path with only ASCII characters, or a UTF-8 path with PYTHONUTF8=1"
    )
