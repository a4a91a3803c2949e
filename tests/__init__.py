"""The tests of raftcoord. tests/README.md describes their layout."""

import sys
from importlib.util import find_spec

# pytest imports this file before conftest.py, whose imports would fail with a traceback. Helper programs import it too,
# sometimes in an environment without the test packages.
if "pytest" in sys.modules and not all(map(find_spec, ("xdist", "hypothesis", "msgpack", "pysyncobj"))):
    sys.exit("the tests need more packages. Run scripts/test, which installs them")
