"""A Python prompt that accepts ``await`` and prints raftcoord errors as one line instead of a traceback.

Ctrl-C interrupts the running statement, and Ctrl-D exits.
"""

import ast
import asyncio
import code
import inspect
import sys
from types import CodeType, FunctionType
from typing import Any, Final

from raftcoord.errors import RaftcoordError

_STARTUP_STATEMENTS: Final = ("import asyncio, raftcoord", "from raftcoord import *")
"""Statements to execute before the first prompt."""


def run_repl(names: dict[str, Any]) -> None:
    """Run statements from the terminal or a pipe until EOF, with ``names`` as predefined variables."""
    if sys.stdin.isatty():
        _enable_completion(names)
    with asyncio.Runner() as runner:
        prompt = _AsyncConsole(names, runner)
        for line in _STARTUP_STATEMENTS:
            prompt.push(line)
        try:
            prompt.interact(banner="", exitmsg="")
        finally:
            if "arc" in names:
                runner.run(names["arc"].close())


def _enable_completion(names: dict[str, Any]) -> None:
    try:
        import readline
        import rlcompleter
    except ImportError:  # Python was built without readline
        return
    readline.set_completer(rlcompleter.Completer(names).complete)
    editline = "libedit" in (readline.__doc__ or "")  # on macOS
    readline.parse_and_bind("bind ^I rl_complete" if editline else "tab: complete")


class _AsyncConsole(code.InteractiveConsole):
    def __init__(self, names: dict[str, Any], runner: asyncio.Runner) -> None:
        super().__init__(names)
        self.compile.compiler.flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        self._names = names
        self._runner = runner

    def runcode(self, code: CodeType) -> None:
        """Run a compiled statement, awaiting it if necessary, and print any error other than SystemExit."""
        try:
            made = FunctionType(code, self._names)()
            if inspect.iscoroutine(made):
                self._runner.run(made)
        except SystemExit:
            raise
        except RaftcoordError as error:
            self.write(f"{type(error).__name__}: {error}\n")
        except KeyboardInterrupt:
            self.write("interrupted\n")
        except BaseException:
            self.showtraceback()
