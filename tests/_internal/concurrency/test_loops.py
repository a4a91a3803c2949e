"""Processes use uvloop if it is installed, and asyncio otherwise."""

import asyncio
import sys

import pytest

from raftcoord._internal.concurrency import loops


async def module_of_loop() -> str:
    return type(asyncio.get_running_loop()).__module__


def test_uvloop_is_used_if_installed() -> None:
    pytest.importorskip("uvloop")
    assert loops.run(module_of_loop()) == "uvloop"


def test_asyncio_is_used_without_uvloop(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)
    assert loops.run(module_of_loop()).startswith("asyncio.")
    assert capfd.readouterr() == ("", "")
