"""Parses the example bank's opening balances."""

import re
from collections.abc import Iterable
from typing import Final

from raftcoord.errors import ConfigError

_AMOUNT_PATTERN: Final = re.compile(r"-?[0-9]{1,19}", re.ASCII)
_SEVERAL_ACCOUNTS_PATTERN: Final = re.compile(r"=\s*-?[0-9]+\s*[,; ]")


def accounts_of(options: Iterable[str]) -> dict[str, int]:
    """Parse ``--open KEY=AMOUNT`` options into accounts. Raises ConfigError if an option is invalid."""
    accounts: dict[str, int] = {}
    for text in options:
        key, amount = _parse_account(text)
        if key in accounts:
            raise ConfigError(f"--open {text}: the account {key!r} is given twice; remove one")
        accounts[key] = amount
    return accounts


def _parse_account(text: str) -> tuple[str, int]:
    if _SEVERAL_ACCOUNTS_PATTERN.search(text):
        raise ConfigError(
            f"--open {text}: only one account is allowed per option; repeat the option for each account, such as "
            "--open alice=5 --open bob=6"
        )
    key, equals, amount = text.rpartition("=")
    if not key or not equals or _AMOUNT_PATTERN.fullmatch(amount) is None:
        raise ConfigError(
            f"--open {text}: expected KEY=AMOUNT with an integer amount (cents), such as --open alice=10000"
        )
    return key, int(amount)
