"""The tests of FastAPI use the shop of tests/integrations."""

from tests.integrations.conftest import astray, pytest_pyfunc_call, shop, the_shop

__all__ = ["astray", "pytest_pyfunc_call", "shop", "the_shop"]
