"""Finds the credentials on this machine that have expired or expire within 30 days."""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftcoord.errors import ConfigError
from raftcoord.tls import issued
from raftcoord.tls.keyring import (
    CREDENTIALS_ENV_VAR,
    Keyring,
    expiry_text,
    is_renewal_due,
    renewal_advice,
)
from raftcoord.tls.listing import certificate_files, owner_of
from raftcoord.tls.session import is_expiry_error


class ExpiryWarning(NamedTuple):
    """A warning about an expiring credential. ``who`` is a principal, or "authority"."""

    who: str
    what: str
    fix: str


def find_expiry_warnings(directory: Path | None) -> list[ExpiryWarning]:
    """Return warnings for expired or expiring credentials in ``directory`` and RAFTCOORD_CREDENTIALS.

    Their authority is checked too. Revoked and unreadable credentials are skipped.
    """
    if directory is None:
        return []
    paths = [Path(named)] if (named := os.environ.get(CREDENTIALS_ENV_VAR)) else []
    found: dict[str, ExpiryWarning] = {}
    with suppress(OSError, ConfigError):
        paths += certificate_files(directory)
        for token in issued.read_unrevoked_tokens(directory):
            if is_renewal_due(token.expires_s):
                who = str(token.principal)
                fix = f"run `raftcoord certs issue --token {who}` in the directory of the authority"
                found[token.id] = ExpiryWarning(who, f"the token of {who} {expiry_text(token.expires_s)}", fix)
    for path in paths:
        if each := _get_expiry_warning(path):
            found.setdefault(each.who, each)
    return list(found.values())


def _get_expiry_warning(path: Path) -> ExpiryWarning | None:
    try:
        keyring = Keyring(path, warns=False)
    except ConfigError as error:
        who = owner_of(path)
        if not is_expiry_error(error) or _is_revoked(path.parent, who):
            return None
        return ExpiryWarning(
            who, f"the certificate of {who} has expired", f"{renewal_advice(path)}; if it is unused, delete {path}"
        )
    held = keyring.held
    if warning := held.authority_warning:  # a renewal would not help
        return ExpiryWarning("authority", *warning)
    if held.is_renewal_due:
        who = str(held.principal)
        return ExpiryWarning(who, f"the certificate of {who} {expiry_text(held.expires_s)}", keyring.renewal_advice)
    return None


def _is_revoked(directory: Path, who: str) -> bool:
    """Return whether the newest certificate issued to the principal ``who`` is revoked.

    It is looked up in the ``issued`` list, because ``ssl`` cannot read an expired certificate's serial number.
    """
    with suppress(ConfigError):
        newest = {str(each.principal): each for each in issued.read(directory, issued.ISSUED)}
        return newest.get(who) in issued.read(directory, issued.REVOKED)
    return False
