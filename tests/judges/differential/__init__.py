"""Promise 7: each program gives the same observations with and without raftcoord."""

import pytest

pytest.register_assert_rewrite(*(f"{__name__}.{each}_programs" for each in ("mariadb", "postgresql", "sqlite")))
