"""One file of the journal: batches of bytes, each on disk before the next one is written.

    segment   sectors of SECTOR bytes: content, then a byte that is never 0 (the marker). Unwritten sectors are zeros
    batch     starts at a sector: HEAD, a checksum of that, the body, and zeros up to the end of its last sector
    HEAD      length of the body, number of the batch, checksum of the previous batch, checksum of the body

A disk writes a sector completely or not at all (see https://sqlite.org/psow.html). So there are two kinds of incomplete
batches:

    torn      a sector lacks its marker, so it was never written. The power failed during the write, and the batch was
              not acknowledged
    damaged   all sectors were written, but their content has changed; or a later batch exists, which is written only
              after this one is on disk

The marker is needed because the content of a written sector may be zeros. Every checksum starts with the identity of
the segment, so a batch from another segment, another node or an earlier journal is not accepted.

This module does no I/O.
"""

import struct
from typing import Final, NamedTuple
from zlib import crc32

SECTOR: Final = 512
_SECTOR_PAYLOAD_BYTES: Final = SECTOR - 1
_MARKER: Final = b"\x01"
_HEAD: Final = struct.Struct(">IQII")
_HEAD_WITH_CRC: Final = struct.Struct(">IQIII")


class BrokenJournal(ValueError):
    """The journal is corrupt. ``file`` names the affected segment, or is a pattern for all segments."""

    def __init__(self, what: str, file: str = "journal-*") -> None:
        super().__init__(what)
        self.file = file


class BatchLink(NamedTuple):
    """Identifies a journal batch by its ``number``, counted from 1 across all segments, and its checksum."""

    number: int
    crc: int


NO_BATCH: Final = BatchLink(0, 0)
"""The predecessor of the first batch of a journal."""


class SegmentContent(NamedTuple):
    """A decoded segment. ``last`` identifies its last batch, and ``end`` is the byte offset after that batch."""

    bodies: list[bytes]
    last: BatchLink
    end: int


class _BatchHeader(NamedTuple):
    length: int
    number: int
    before: int
    crc: int


class Segment(NamedTuple):
    """Identifies a segment by its ``number`` (from 1) and the identity of the node that owns it."""

    number: int
    owner: bytes

    @property
    def _crc_seed(self) -> int:
        return crc32(self.owner + self.number.to_bytes(8, "big"))

    def encode_batch(self, before: BatchLink, body: bytes) -> tuple[bytes, BatchLink]:
        """Encode the batch that follows ``before``, and return its bytes and its link."""
        seed = self._crc_seed
        link = BatchLink(before.number + 1, crc32(body, seed))
        head = _HEAD.pack(len(body), link.number, before.crc, link.crc)
        content = head + crc32(head, seed).to_bytes(4, "big") + body
        if len(content) <= _SECTOR_PAYLOAD_BYTES:
            return content.ljust(_SECTOR_PAYLOAD_BYTES, b"\0") + _MARKER, link
        parts = [content[at : at + _SECTOR_PAYLOAD_BYTES] for at in range(0, len(content), _SECTOR_PAYLOAD_BYTES)]
        parts[-1] = parts[-1].ljust(_SECTOR_PAYLOAD_BYTES, b"\0")
        return _MARKER.join(parts) + _MARKER, link

    def read(self, raw: bytes, before: BatchLink | None) -> SegmentContent:
        """Decode a segment. Raises BrokenJournal if it is damaged.

        ``before`` is the last batch of the previous segment, or None if it is unknown. A torn batch at the end is
        ignored.
        """
        bodies: list[bytes] = []
        last, at = before, 0
        while (head := self._read_header(raw, at)) is not None:
            if last is not None and (head.number, head.before) != (last.number + 1, last.crc):
                raise BrokenJournal(f"batch {head.number} is where batch {last.number + 1} belongs")
            sectors = _count_sectors(head.length)
            body = self._read_body(raw[at : at + sectors * SECTOR], head)
            if body is None:
                break
            bodies.append(body)
            last, at = BatchLink(head.number, head.crc), at + sectors * SECTOR
        self._check_tail(raw, at)
        return SegmentContent(bodies, last or NO_BATCH, at)

    def _read_body(self, written: bytes, head: _BatchHeader) -> bytes | None:
        """Return the body of a batch, or None if it is torn or cut off. Raises BrokenJournal if it is damaged."""
        if len(written) < _count_sectors(head.length) * SECTOR:
            return None
        parts = [written[at : at + _SECTOR_PAYLOAD_BYTES] for at in range(0, len(written), SECTOR)]
        body = b"".join(parts)[_HEAD_WITH_CRC.size : _HEAD_WITH_CRC.size + head.length]
        if len(body) == head.length and crc32(body, self._crc_seed) == head.crc:
            return body
        if written[_SECTOR_PAYLOAD_BYTES::SECTOR] == _MARKER * _count_sectors(head.length):
            raise BrokenJournal(f"batch {head.number} has a wrong checksum")
        return None

    def _read_header(self, raw: bytes, at: int) -> _BatchHeader | None:
        """Return the header of the batch at byte ``at``, or None if no valid header starts there."""
        if len(raw) < at + SECTOR:
            return None
        *head, seal = _HEAD_WITH_CRC.unpack_from(raw, at)
        return _BatchHeader(*head) if crc32(raw[at : at + _HEAD.size], self._crc_seed) == seal else None

    def _check_tail(self, raw: bytes, end: int) -> None:
        """Raise BrokenJournal unless the data after ``end`` is unwritten or a single torn batch.

        The first sector of a torn batch must be valid or entirely unwritten.
        """
        if raw[end + _SECTOR_PAYLOAD_BYTES : end + SECTOR] == _MARKER and self._read_header(raw, end) is None:
            raise BrokenJournal(f"no batch begins at byte {end}, where one was written")
        markers = raw[end + _SECTOR_PAYLOAD_BYTES :: SECTOR]
        at = markers.find(_MARKER, 1)
        while at > 0:
            if self._read_header(raw, end + at * SECTOR) is not None:
                raise BrokenJournal(f"the batch at byte {end} is missing, and a later one exists")
            at = markers.find(_MARKER, at + 1)


def batch_offsets(raw: bytes) -> list[int]:
    """Return the byte offset of each batch, without validation. Tests use this to damage a batch."""
    starts, at = list[int](), 0
    while at + SECTOR <= len(raw) and raw[at + _SECTOR_PAYLOAD_BYTES : at + SECTOR] == _MARKER:
        starts.append(at)
        at += _count_sectors(_HEAD.unpack_from(raw, at)[0]) * SECTOR
    return starts


def _count_sectors(length: int) -> int:
    """Return how many sectors a body of ``length`` bytes takes."""
    return -(-(_HEAD_WITH_CRC.size + length) // _SECTOR_PAYLOAD_BYTES)
