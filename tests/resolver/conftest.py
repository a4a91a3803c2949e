"""The tests of the resolver use the node and the banks of tests/databases."""

from __future__ import annotations

from tests.databases.conftest import bank, client, config, driver, my, other, pg, pytest_pyfunc_call

__all__ = ["bank", "client", "config", "driver", "my", "other", "pg", "pytest_pyfunc_call"]
