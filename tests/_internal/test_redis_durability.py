"""The advice for a lossy Redis server depends on where its latest writes are."""

import pytest

from raftcoord._internal.redis_durability import describe_redis_risk

DURABLE = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "maxmemory-policy": "volatile-lru",
}
INFO = {"run_id": "new", "aof_base_size": 88}
NO_FILE = DURABLE | {"appendonly": "no"}


def test_durable_server_has_no_risk() -> None:
    assert describe_redis_risk("Redis", INFO, DURABLE) == ""


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("appendonly", "no"),
        ("appendfsync", "everysec"),
        ("no-appendfsync-on-rewrite", "yes"),
        ("maxmemory-policy", "allkeys-lru"),
    ],
)
def test_risk_names_setting_and_both_remedies(name: str, value: str) -> None:
    risk = describe_redis_risk("Redis", INFO, DURABLE | {name: value})
    assert f"({name} is {value})" in risk
    assert f"`CONFIG SET {name} " in risk
    assert "check_durability=False" in risk


def test_unreadable_settings_are_a_risk() -> None:
    assert "refuses CONFIG GET" in describe_redis_risk("Redis", INFO, None)


def test_unfinished_first_file_is_a_risk() -> None:
    assert "first append-only file" in describe_redis_risk("Redis", {"aof_rewrite_in_progress": 1}, DURABLE)


def test_new_process_asks_for_append_only_file_before_it_advises_config_set() -> None:
    risk = describe_redis_risk("Redis", INFO, NO_FILE)
    assert risk.index("appendonlydir") < risk.index("empties the server") < risk.index("`CONFIG SET")


def test_restarted_server_is_not_advised_to_overwrite_its_file() -> None:
    risk = describe_redis_risk("Redis", INFO, NO_FILE, durable_run_id="old")
    assert "restart Redis with appendonly yes" in risk
    assert "`CONFIG SET" not in risk


def test_live_change_is_not_advised_to_load_its_outdated_file() -> None:
    risk = describe_redis_risk("Redis", INFO, NO_FILE, durable_run_id="new")
    assert "`CONFIG SET appendonly yes`" in risk
    assert "restart Redis" not in risk


def test_advice_for_redis_6_names_its_file_and_one_setting_per_command() -> None:
    risk = describe_redis_risk("Redis", INFO | {"redis_version": "6.2.7"}, NO_FILE | {"appendfsync": "no"})
    assert "`appendonly.aof`" in risk
    assert "`CONFIG SET appendonly yes`. Run `CONFIG SET appendfsync always`" in risk
