"""Coroutine tests run as they do in tests/node."""

from tests.node.conftest import pytest_pyfunc_call

__all__ = ["pytest_pyfunc_call"]
