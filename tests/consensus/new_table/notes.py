"""A test-only table that keeps the latest text for each name."""

from typing import Any, ClassVar, NamedTuple, Self

from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    CommandKind,
    RowFormat,
    Table,
    TableContent,
    Tables,
    make_keyed_row_format,
    out_of_bounds_message,
)


class Note(NamedTuple):
    name: str
    text: str

    def bounds_error(self, horizon_ms_max: int) -> str:
        return "" if len(self.text) <= 100 else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, str(name), str(text)):
                return cls(name, text)
        return None


class Notes(Table):
    name = "notes"
    rows: ClassVar[RowFormat] = make_keyed_row_format(
        name,
        ("name",),
        key=lambda name: (name.encode(),),
        write=lambda note: ((note.name.encode(),), (note.text,)),
        read=lambda name, fields: Note(name.decode(), *fields),
        called=lambda name, *_: f"the note {name!r}",
        since=4,
    )

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.by_name: dict[str, Note] = {note.name: note for note in stored.rows}

    def _note(self, command: Note, term: int, index: int) -> ApplyResult:
        if self.by_name.get(command.name) == command:
            return UNCHANGED
        self.by_name[command.name] = self.pending.puts[command.name] = command
        return CHANGED

    commands: ClassVar[dict[int, CommandKind]] = {99: CommandKind(Note, _note)}
