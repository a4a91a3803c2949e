"""Inspects modules, and imports only those that the program has named in a ``lazy import``.

The module names come from database rows, and a row must not be able to trigger code execution.
"""

import re
import sys
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import accumulate
from pathlib import Path
from typing import Final

MAIN_MODULE_NAMES: Final = ("__main__", "__mp_main__")
"""The main script's module name in the original process and in ``multiprocessing`` children."""


def get_import_name(module: str) -> str:
    """Return the name under which another process imports ``module``. A main script without a file stays "__main__"."""
    if module not in MAIN_MODULE_NAMES:
        return module
    main = sys.modules.get(module)
    if spec := getattr(main, "__spec__", None):
        return str(spec.name)
    file = getattr(main, "__file__", None)
    return Path(file).stem if file and not file.startswith("<") else "__main__"


def is_loaded(module: str) -> bool:
    """Return whether ``module`` is loaded in this process, either by import or as the main script."""
    return module not in MAIN_MODULE_NAMES and (module in sys.modules or module == get_import_name("__main__"))


def import_if_declared(module: str) -> None:
    """Import ``module`` and its parent packages, as far as each is named in a ``lazy import``."""
    if module not in sys.modules:
        for name in accumulate(module.split("."), "{}.{}".format):
            if name in sys.lazy_modules:
                with suppress(ImportError):
                    import_module(name)


def find_module_path(module: str) -> Path | None:
    """Return the module's file or namespace package directory, or None if it is not found."""
    top, *parts = module.split(".")
    try:
        spec = None if top in MAIN_MODULE_NAMES else find_spec(top)  # a name with a dot would import the parent
        if spec is None:
            return None
        if not parts and spec.origin:
            return Path(spec.origin)
        places = [Path(root, *parts) for root in spec.submodule_search_locations or ()]
        paths = [path for each in places for path in (each / "__init__.py", each.with_suffix(".py"), each)]
        return next((path for path in paths if path.exists()), None)
    except ImportError, OSError, ValueError:
        return None


def find_loaded_names(path: Path) -> list[str]:
    """Return the importable names under which this process has loaded the file at ``path``."""
    real = path.resolve()
    files = {name: str(get_namespace(each).get("__file__")) for name, each in sys.modules.copy().items()}
    return [
        get_import_name(name)
        for name, file in files.items()
        if file.endswith(path.name) and Path(file).resolve() == real
    ]


def may_define(path: Path, name: str) -> bool:
    """Return whether the file at ``path`` may define ``name``.

    The text is searched for ``def name``, ``class name`` and ``name = f(...)``. The result is True for an unreadable or
    non-source file, and False for a directory.
    """
    if path.is_dir():
        return False
    pattern = rf"^[ \t]*(?:(?:async +def|def|class) +{re.escape(name)}\b|{re.escape(name)} *= *[\w.]+\()"
    try:
        return path.suffix != ".py" or bool(re.search(pattern, path.read_text("utf-8", "replace"), re.MULTILINE))
    except OSError:
        return True


def is_application_module(module: str, *known: str) -> bool:
    """Return whether a loaded module belongs to the application.

    Any module outside the standard library and site-packages counts. So does any module in the same top-level package
    as a module in ``known``.
    """
    top = module.partition(".")[0]
    if any(top == each.partition(".")[0] for each in known):
        return True
    file = get_namespace(sys.modules.get(module)).get("__file__")
    return top not in sys.stdlib_module_names and not re.search(r"\b(site|dist)-packages\b", str(file))


def get_namespace(owner: object) -> dict[str, object]:
    """Return the ``__dict__`` of a module or class. Unlike ``vars``, this does not load a lazy module."""
    try:
        return object.__getattribute__(owner, "__dict__")  # type: ignore[no-any-return]
    except AttributeError:
        return {}
