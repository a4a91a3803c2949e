"""Pays one cent per key until stdin has input. Each request is first added to rent.jsonl."""

import itertools
import json
import select
import sys
from pathlib import Path

import raftcoord

PAYLOADS = {"alice": {"account": 1, "cents": -1}, "bob": {"account": 1, "cents": 1}}


def add_request(directory: Path, key: str) -> None:
    with (directory / "rent.jsonl").open("a") as file:
        file.write(json.dumps({"key": key, "branches": PAYLOADS}) + "\n")


def main() -> None:
    created_ms = int(Path("rent.time").read_text())
    with raftcoord.Client.from_env() as client:
        for number in itertools.count():
            key = f"rent {created_ms} {number}"
            add_request(Path(), key)
            assert client.submit(PAYLOADS, key=key, created_ms=created_ms, timeout=30, wait="completed")
            if select.select([sys.stdin], [], [], 0.3)[0]:
                return


if __name__ == "__main__":
    main()
