"""The application, with every kind of connection in one process.

    python -m tests.judges.networks.silence.application DIRECTORY URLS_AS_JSON

It connects when it reads the first line from stdin. Each line names a row of the table and an order to place there.
"""

import json
import logging
import sys
import time
from itertools import chain
from pathlib import Path

from tests.judges.networks.silence.kinds import Kind, background, list_rows

ATTEMPTS = 200


def place(row: Kind, name: str) -> None:
    for _ in range(ATTEMPTS):
        try:
            row.order(name)
        except Exception as error:
            row.note("failed", f"{name} at {time.strftime('%X')}: {error!r}")
            time.sleep(1)
        else:
            row.note("answered", name)
            return


def main(directory: Path, urls: dict[str, str]) -> None:
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    rows = {row.name: row for row in list_rows(urls, directory)}
    for row in rows.values():
        row.define()
    first = input()
    for row in rows.values():
        row.serve()
    for row_name, name in map(str.split, chain([first], sys.stdin)):
        background(place, rows[row_name], name)


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]))
