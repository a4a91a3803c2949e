"""Installs signal handlers, and restores the earlier ones."""

import signal
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack


def handle(numbers: Iterable[int], handler: Callable[..., object] | signal.Handlers | None) -> ExitStack:
    """Pass the signals to ``handler`` until the result is closed. Outside the main thread, do nothing.

    With None, only restore the current handlers at the end. An event loop resets its signals to Python's defaults.
    """
    with ExitStack() as restore:
        if threading.current_thread() is threading.main_thread():
            for number in numbers:
                earlier = signal.getsignal(number)
                if earlier is not None:  # Python cannot restore the handler of a server that embeds it
                    restore.callback(signal.signal, number, earlier)
                    if handler is not None:
                        signal.signal(number, handler)
        return restore.pop_all()


def stop_signals() -> list[int]:
    """Return the signals that ask a process to end. Windows has no SIGHUP."""
    return [getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)]


def unless_ignored(*numbers: int) -> list[int]:
    """Return the signals that this process does not ignore. For example, ``nohup`` makes it ignore SIGHUP."""
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
