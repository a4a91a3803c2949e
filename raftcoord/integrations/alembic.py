"""Prevents Alembic's autogenerate from dropping raftcoord's tables, which are not in your models.

Alembic 1.18 and later load this module as a plugin if raftcoord is installed in the same environment. With an earlier
release, or with ``autogenerate_plugins`` that omit ``alembic.autogenerate.*``, use ``include_name``.
"""

from __future__ import annotations  # or reading a signature would import an optional package

# `import alembic` loads this module, so importing Alembic at the top level would be circular.
import logging
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Final

lazy from alembic.autogenerate.api import AutogenContext
lazy from alembic.operations.ops import UpgradeOps
lazy from alembic.runtime.plugins import Plugin
lazy from alembic.util import PriorityDispatchResult

__all__ = ["include_name"]

_PLUGIN_NAME: Final = "alembic.autogenerate.raftcoord"
"""The entry point's name. By default, Alembic uses only the plugins that match ``alembic.autogenerate.*``."""

_TABLES: Final = frozenset(
    {
        "raftcoord_branches",
        "raftcoord_marks",
        "raftcoord_open",
        "raftcoord_participants",
        "raftcoord_prepared",
        "raftcoord_touched",
        "rc_attempts",
        "rc_claims",
        "rc_fences",
        "rc_inbox",
        "rc_keys",
        "rc_outbox",
        "rc_outbox_errors",
        "rc_outbox_keys",
        "rc_steps",
        "rc_tasks",
    }
)
"""Whole names, because a prefix or a schema could also match the application's tables."""

_log: Final = logging.getLogger(_PLUGIN_NAME)  # Alembic's stock configuration prints only its own INFO records


def include_name(name: str | None, type_: str, parent_names: Mapping[str, str | None]) -> bool:
    """Return False for raftcoord's tables, and True for every other name.

    Pass it to Alembic's ``context.configure``, or to Flask-Migrate's ``Migrate``, as ``include_name``. If you have your
    own filter, call this function from it.

    Args:
        name: The name of an object in the database.
        type_: The kind of the object, such as "table" or "column".
        parent_names: The names of the schema and the table that contain the object.
    """
    return not (type_ == "table" and _is_own_table(name, parent_names.get("schema_name")))


def _is_own_table(name: str | None, schema: str | None) -> bool:
    return name in _TABLES or (schema, name) == ("raftcoord", "marks")


def _keep_own_tables(context: AutogenContext, upgrade: UpgradeOps) -> PriorityDispatchResult:
    """Remove the operations that drop raftcoord's tables and their indexes, before Alembic derives the downgrade."""
    from alembic.operations.ops import DropTableOp, ModifyTableOps
    from alembic.util import PriorityDispatchResult

    assert context.dialect is not None
    default_schema = context.dialect.default_schema_name
    kept = {
        (each.schema, each.table_name)
        for each in upgrade.ops
        if isinstance(each, DropTableOp) and _is_own_table(each.table_name, each.schema or default_schema)
    }
    upgrade.ops[:] = [
        each
        for each in upgrade.ops
        if not (isinstance(each, DropTableOp | ModifyTableOps) and (each.schema, each.table_name) in kept)
    ]
    if kept:  # Alembic has already logged them as removed
        _log.info("Keeping raftcoord's tables and their indexes: %s", ", ".join(sorted(name for _, name in kept)))
    return PriorityDispatchResult.CONTINUE


class _PluginModule(ModuleType):
    """The entry point. Alembic expects a module, but 1.18 iterates over it, and cannot be imported if that fails."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Plugin) -> None:
        from alembic.util import DispatchPriority

        plugin.add_autogenerate_comparator(
            _keep_own_tables, "autogenerate", "raftcoord", priority=DispatchPriority.LAST
        )


_plugin: Final = _PluginModule(_PLUGIN_NAME)
