"""The canonical form of an HTTP request's query and body. Equal requests have equal forms, however they were encoded.

    JSON            ignores spaces, escapes, the order of names, and the spelling of numbers, which are compared exactly
    query, forms    ignore escapes, the multipart boundary, and the order of different names
    files           are compared by name and content
    anything else   is compared byte for byte, and so is a body that is malformed or too large to parse

The values of a repeated name keep their order. Hashes of these forms are stored, so the forms must not change.
"""

import io
import json
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from email.message import Message
from email.parser import HeaderParser
from hashlib import sha256
from operator import itemgetter
from typing import IO, Final, NamedTuple
from urllib.parse import unquote_to_bytes

MULTIPART: Final = "multipart/form-data"
URLENCODED: Final = "application/x-www-form-urlencoded"
FORM_CONTENT_TYPES: Final = (MULTIPART, URLENCODED)

_PARSED_BYTES_MAX: Final = 1 << 26
_FIELDS_MAX: Final = 10_000
_BODY_HEADERS: Final = ("content-disposition", "content-encoding", "content-range")


class Upload(NamedTuple):
    """A file uploaded with a form.

    ``file`` must be seekable. Its read position is restored after it is hashed.
    """

    filename: str
    file: IO[bytes]


def hash_query(query: bytes) -> str:
    return hash_form(_parse_urlencoded(query))


def hash_form(fields: Iterable[tuple[str, str | Upload | None]], ignored: Collection[str] = ()) -> str:
    """Hash a form that the framework has parsed, skipping ``ignored`` fields such as a CSRF token."""
    found = [
        (name, [value.filename, file_digest(value.file).hex()] if isinstance(value, Upload) else value)
        for name, value in fields
        if name not in ignored
    ]
    return _hash("form", sorted(found, key=itemgetter(0)))


def hash_body(headers: Mapping[str, str], body: bytes | IO[bytes], ignored: Collection[str] = ()) -> str:
    """Hash a body of any content type. For a form, the result equals that of ``hash_form``.

    ``headers`` must be case-insensitive. If ``body`` is a file, it must be seekable, and its position is preserved.
    """
    file = io.BytesIO(body) if isinstance(body, bytes) else body
    position, size = file.tell(), file.seek(0, io.SEEK_END)
    header = Message()
    header["content-type"] = headers.get("content-type") or "application/json"
    kind, charset = header.get_content_type(), header.get_content_charset("utf-8")
    described = [headers.get(name) for name in _BODY_HEADERS]
    is_json = kind.endswith(("/json", "+json"))
    try:
        if not size and not any(described):
            return hash_form(())
        if (is_json or kind in FORM_CONTENT_TYPES) and size <= _PARSED_BYTES_MAX and not any(described):
            file.seek(0)
            with suppress(ValueError, LookupError, ArithmeticError, RecursionError):
                data = file.read()
                if kind == MULTIPART:
                    return hash_form(_parse_multipart(data, header.get_boundary("")), ignored)
                if is_json or data.lstrip().startswith((b"{", b"[")):  # `curl -d` labels JSON as a form
                    return _hash(kind, _canonical_json(data.decode(charset)))
                if charset == "utf-8" and data.count(b"&") < _FIELDS_MAX:
                    return hash_form(_parse_urlencoded(data), ignored)
        return _hash("bytes", kind, charset, described, file_digest(file).hex())
    finally:
        file.seek(position)


def _canonical_json(text: str) -> object:
    """Parse JSON into a canonical form. Objects and numbers are tagged, so that different values cannot collide."""
    return json.loads(
        text,
        object_pairs_hook=lambda pairs: {"object": sorted(pairs, key=itemgetter(0))},
        parse_int=_canonical_number,
        parse_float=_canonical_number,
    )


def _canonical_number(text: str) -> object:
    sign, digits, exponent = Decimal(text).as_tuple()  # Decimal.normalize would round to 28 digits
    significant = "".join(map(str, digits)).rstrip("0")
    return {"number": [sign, significant, int(exponent) + len(digits) - len(significant) if significant else 0]}


def _parse_urlencoded(data: bytes) -> list[tuple[str, str | None]]:
    parts = [each.partition(b"=") for each in data.replace(b"+", b" ").split(b"&") if each]
    return [
        (_decode(unquote_to_bytes(name)), _decode(unquote_to_bytes(value)) if equals else None)
        for name, equals, value in parts
    ]


def _parse_multipart(data: bytes, boundary: str) -> list[tuple[str, str | Upload]]:
    """Parse a multipart body. Raises ValueError for anything that a framework might interpret differently."""
    before, *parts, after = (b"\r\n" + data).split(b"\r\n--" + boundary.encode(), _FIELDS_MAX)
    if not boundary or before.strip() or after.strip() != b"--":
        raise ValueError("incomplete multipart body")
    fields: list[tuple[str, str | Upload]] = []
    for part in parts:
        head, content = part.split(b"\r\n\r\n", 1)
        headers = HeaderParser().parsestr(head.decode().lstrip())
        name, filename = headers.get_param("name", header="content-disposition"), headers.get_filename()
        if not isinstance(name, str) or headers.get("content-transfer-encoding", "binary") not in ("binary", "8bit"):
            raise ValueError("unusual multipart field")
        fields.append((name, Upload(filename, io.BytesIO(content)) if filename else _decode(content)))
    return fields


def _decode(data: bytes) -> str:
    return data.decode(errors="surrogateescape")  # different invalid bytes stay different


def _hash(*parts: object) -> str:
    return sha256(json.dumps(parts).encode()).hexdigest()


def file_digest(file: IO[bytes]) -> bytes:
    """Return the hash of a seekable file, and restore its position."""
    position, digest = file.tell(), sha256()
    file.seek(0)
    while chunk := file.read(1 << 16):
        digest.update(chunk)
    file.seek(position)
    return digest.digest()
