"""Implements ``job_context``, which passes request state such as the tenant to undos and tasks."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.concurrency.user_code import call_blocking, check_signature, is_own_function
from raftcoord.errors import LocalProtocolError
from raftcoord.steps.functions import orm_sessions, values
lazy from raftcoord.databases.database import Database

_SYNC_ONLY_ADVICE: Final = "pass plain functions to job_context"
CHANGED_PATH_MESSAGE: Final = (
    "the step or task was refused, because its connection's search_path was changed, and a worker would run the job in "
    "another schema. Restore the path in the worker with raftcoord.job_context. If it is always the same, set it when "
    "you connect instead, with options=-csearch_path=NAME. Nothing was called or scheduled"
)


class _ContextHook(NamedTuple):
    save: Callable[[], Any]
    restore: Callable[[Any], AbstractContextManager[Any]]
    is_required: bool


HOOKS: Final[dict[str, _ContextHook]] = {}


def job_context[T](
    name: str,
    save: Callable[[], T | None],
    restore: Callable[[T], AbstractContextManager[Any]],
    *,
    required: bool = True,
) -> None:
    """Store a value with each step and task, and restore it whenever an undo, lookup or task runs.

        raftcoord.job_context("tenant", lambda: connection.schema_name, schema_context)

    Call it at import time, in the application and in its workers.

    Args:
        name: Identifies the value in stored jobs. A second call with the same name replaces the hook.
        save: Returns the current value, which must be storable. With None, the job runs without ``restore``.
        restore: Returns a context manager that activates the value.
        required: Whether jobs need the value to run correctly, as they need a tenant. A worker that lacks the hook then
            reports the job instead of running it. Pass False for preferences such as a language.
    """
    if not isinstance(name, str) or not name:
        raise LocalProtocolError(f"the name of a job context must be a non-empty str, got {name!r:.60}")
    check_signature(save, [])
    check_signature(restore, ["value"])
    HOOKS[name] = _ContextHook(save, restore, required)


def get_changed_path_query(database: Database) -> str:
    """Return ``StepSql.changed_path``, or "" if a required hook may choose the schema. raftcoord's own hooks do not."""
    has_own_hooks_only = all(is_own_function(hook.restore) for hook in HOOKS.values() if hook.is_required)
    return database.statements.steps.changed_path if has_own_hooks_only else ""


def serialize_current() -> str | None:
    """Serialize the current context values. Return None if there are none."""
    found = [
        (name, hook.is_required, call_blocking(hook.save, advice=_SYNC_ONLY_ADVICE)) for name, hook in HOOKS.items()
    ]
    present = [each for each in found if each[2] is not None]
    return values.dump(present, "the job context", limits.STEP_VALUE_BYTES_MAX) if present else None


def required_values(stored: str | None) -> dict[str, Any]:
    """Return the required values in a serialized context, keyed by name."""
    return {name: value for name, is_required, value in values.load(stored) if is_required} if stored else {}


def call_job(stored: str | None, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call an undo, lookup or task in its serialized context, and roll back the sessions that it leaves open."""
    with orm_sessions.roll_back_after_job() as call, activate(stored):
        return call(function, *arguments, **keywords)


@contextmanager
def activate(stored: str | None) -> Iterator[None]:
    """Activate a serialized context. Raises LocalProtocolError if a required hook is missing."""
    failure: BaseException | None = None
    with ExitStack() as stack:
        for name, is_required, value in values.load(stored, is_for_job=True) if stored else ():
            if name in HOOKS:
                stack.enter_context(call_blocking(HOOKS[name].restore, value, advice=_SYNC_ONLY_ADVICE))
            elif is_required:
                raise LocalProtocolError(
                    f"the job needs the context {name!r}, which is not registered in this worker; import the module "
                    "that calls job_context()"
                )
        try:
            yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:  # a hook has suppressed it, and the job must not count as done
        raise failure
