"""Decides whether a Redis server can lose acknowledged writes. The participant and the relay share this check."""

from collections.abc import Mapping
from typing import Any, Final

_DURABLE_SETTINGS: Final = {"appendonly": "yes", "appendfsync": "always", "no-appendfsync-on-rewrite": "no"}
_SAFE_POLICIES: Final = ("noeviction", "volatile-")  # our keys never expire

SETTING_NAMES: Final = (*_DURABLE_SETTINGS, "maxmemory-policy")
"""The arguments for CONFIG GET."""


def describe_redis_risk(
    name: str,
    info: Mapping[str, Any],
    settings: Mapping[str, str] | None,
    *,
    durable_run_id: str = "",
    how_to_accept: str = "pass check_durability=False",
) -> str:
    """Return why the server can lose acknowledged writes, with the remedy, or "" if it cannot.

    Args:
        name: The message's subject, such as "Redis at HOST:PORT".
        info: The result of INFO.
        settings: The result of CONFIG GET for ``SETTING_NAMES``, or None if the server refused the command.
        durable_run_id: The ``run_id`` in INFO when this function last returned "" for this address. It shows whether
            the append-only file or the server's memory has the latest writes.
        how_to_accept: How the caller's user accepts the risk.
    """
    accept = f"On a laptop, or if your provider keeps writes in its own storage, {how_to_accept} to accept the risk"
    if settings is None:
        return f"{name} refuses CONFIG GET, so its durability cannot be checked; allow the command. {accept}"
    wrong = {setting: value for setting, value in _DURABLE_SETTINGS.items() if settings.get(setting) != value}
    if not settings.get("maxmemory-policy", "").startswith(_SAFE_POLICIES):
        wrong["maxmemory-policy"] = "noeviction"
    if wrong:
        current = ", ".join(f"{setting} is {settings.get(setting)}" for setting in wrong)
        steps = _list_steps(wrong, info, durable_run_id)
        return ". ".join([f"{name} can lose acknowledged writes ({current})", *steps, accept])
    # After `CONFIG SET appendonly yes`, no write is durable until the first rewrite has succeeded.
    is_rewriting = info.get("aof_rewrite_in_progress") or info.get("aof_rewrite_scheduled")
    if not info.get("aof_base_size") and (is_rewriting or info.get("aof_last_bgrewrite_status") == "err"):
        return f"{name} has not finished writing its first append-only file. If this lasts, read the server's log"
    return ""


def _list_steps(wrong: Mapping[str, str], info: Mapping[str, Any], durable_run_id: str) -> list[str]:
    """Return the steps that correct the settings without losing data.

    Both ways to switch the append-only file on can destroy data. CONFIG SET overwrites the file from memory, and a
    restart discards the data in memory and loads the file. Each warning precedes its command, because logs and
    status reports shorten long messages.
    """
    steps = []
    changes = [f"{setting} {value}" for setting, value in wrong.items()]
    if str(info.get("redis_version")).startswith(("5.", "6.")):  # only a relay accepts these versions
        file, arguments = "appendonly.aof", changes
    else:
        file, arguments = "appendonlydir", [" ".join(changes)]
    if "appendonly" in wrong and info.get("run_id") == durable_run_id:
        steps.append("Do not restart it yet: its append-only file lacks the latest writes")
    elif "appendonly" in wrong:
        steps.append(
            f"If `{file}` exists in its data directory, CONFIG SET can overwrite the only copy of its latest "
            "writes: run `SAVE`, copy the data directory, and restart Redis with appendonly yes"
        )
        if durable_run_id:  # it has been restarted without its settings, or another server has its address
            return [*steps, 'Otherwise, follow "Change a server that has data" in the manual']
        steps.append("Otherwise, do not restart it yet: a restart with appendonly yes empties the server")
    if "maxmemory-policy" in wrong:
        steps.append("Without eviction, a full server refuses writes, so first move any cache or raise maxmemory")
    steps.extend(f"Run `CONFIG SET {each}`" for each in arguments)
    if "appendonly" in wrong:
        steps.append(
            "Wait until `INFO` shows aof_rewrite_scheduled:0, aof_rewrite_in_progress:0 and "
            "aof_last_bgrewrite_status:ok"
        )
    steps.append(
        "Then run `CONFIG REWRITE`, and change the start command if it has these options or no configuration file"
    )
    return steps
