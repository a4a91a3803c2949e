"""Support for gevent, which runs all threads as greenlets of one real thread.

Python records the running event loop, its task and its hooks for asynchronous generators per real thread. So while one
greenlet runs a loop, all others appear to be inside it. Django refuses their queries, they cannot run a second loop or
its tasks, and the end of one loop closes the generators of another.
"""

import asyncio
import functools
import sys
import weakref
from typing import Any

type _Running = tuple[asyncio.AbstractEventLoop, asyncio.Task[Any] | None, tuple[Any, Any]]


def current() -> Any:
    """Return the calling greenlet if gevent has replaced threads, and otherwise None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["greenlet"].getcurrent() if monkey and monkey.is_module_patched("threading") else None


def isolate_event_loops() -> None:
    """Under gevent, make a running loop visible only in its own greenlet. Call it before starting a loop."""
    if current() is not None:
        _trace_switches(sys.modules["gevent"].get_hub())


@functools.cache
def _trace_switches(hub: Any) -> None:
    """Install a greenlet tracer that saves and restores the running loop's state when the hub switches greenlets.

    Wrapping ``select`` is not enough: a loop also yields when it logs, takes a lock or starts a thread.
    """
    waiting: weakref.WeakKeyDictionary[Any, _Running] = weakref.WeakKeyDictionary()
    greenlet = sys.modules["greenlet"]
    earlier = greenlet.gettrace()

    def on_switch(event: str, greenlets: tuple[Any, Any]) -> None:
        origin, target = greenlets
        if target is hub:  # other switches, such as SQLAlchemy's, stay inside the loop
            if (loop := asyncio._get_running_loop()) is not None:
                task = asyncio.current_task(loop)
                waiting[origin] = loop, task, sys.get_asyncgen_hooks()
                sys.set_asyncgen_hooks(None, None)
                if task is not None:
                    asyncio._leave_task(loop, task)
                asyncio._set_running_loop(None)
        elif target in waiting:
            loop, task, hooks = waiting.pop(target)
            sys.set_asyncgen_hooks(*hooks)
            asyncio._set_running_loop(loop)
            if task is not None:
                asyncio._enter_task(loop, task)
        if earlier is not None:
            earlier(event, greenlets)

    greenlet.settrace(on_switch)
