"""A directory of backups: names new ones, deletes expired ones, and finds the newest.

Backups of one cluster id are ordered by their log index, because a recent backup of a stale node has fewer decisions
than an earlier one of the leader. A recovery advances the index. If the indexes are equal, a backup of a damaged ledger
counts as the older one.
"""

import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftcoord.admin.backup.archive import Manifest, peek_manifest, read_warning
from raftcoord.errors import ConfigError, CorruptionError, StorageError

_NAME: Final = re.compile(r"ledger-\d{8}T\d{6}Z")
_DAY_MS: Final = 86_400_000


def format_name(at_ms: int) -> str:
    """Return the file name for a backup that is made at this Unix time."""
    return time.strftime("ledger-%Y%m%dT%H%M%SZ", time.gmtime(at_ms // 1000))


def delete_expired(directory: Path, made: Manifest, keep_days: int) -> Iterator[Path]:
    """Delete and yield the backups that the new backup ``made`` supersedes, if they are older than ``keep_days``.

    Only intact backups of the same cluster id are deleted, and only if ``format_name`` has named them.
    """
    for path, old in _read_manifests(directory).items():
        if (
            old is not None
            and _NAME.fullmatch(path.name)
            and old.cluster == made.cluster
            and old.index <= made.index
            and old.made_at_ms < made.made_at_ms - keep_days * _DAY_MS
            and peek_manifest(path, is_thorough=True)
        ):
            try:
                path.unlink(missing_ok=True)
            except OSError as error:
                raise StorageError(
                    f"the new backup is complete, but {path} cannot be deleted: {error.strerror}. Check its permissions"
                ) from None
            yield path


def find_newest(directory: Path) -> Path:
    """Return the newest backup in ``directory``. Raises RaftcoordError if there is none, or the choice is unclear."""
    manifests = _read_manifests(directory)
    readable = [
        (each.index, not read_warning(path), each.made_at_ms, path, each.cluster)
        for path, each in manifests.items()
        if each
    ]
    newest = {cluster: (path, at_ms) for *_, at_ms, path, cluster in sorted(readable)}
    if not newest:
        raise ConfigError(f"{directory} has no backup that this user can read; specify a file of `raftcoord backup`")
    if len(newest) > 1:
        listed = "; ".join(f"{path} (cluster id {cluster})" for cluster, (path, _) in newest.items())
        raise ConfigError(
            f"{directory} has backups of several clusters, so nothing was changed. Specify one file. The newest of "
            f"each cluster are: {listed}"
        )
    ((found, at_ms),) = newest.values()
    for path, each in manifests.items():
        name = path.name if _NAME.fullmatch(path.name) else format_name(int(path.stat().st_mtime * 1000))
        if each is None and path.name.startswith("ledger") and name > format_name(at_ms):
            raise CorruptionError(
                f"the newest backup {path} cannot be read, so nothing was changed. `raftcoord restore --check {path}` "
                f"shows why. If you have no other copy of it, specify the earlier backup {found}"
            )
    return found


def _read_manifests(directory: Path) -> dict[Path, Manifest | None]:
    try:
        return {path: peek_manifest(path) for path in sorted(directory.iterdir()) if path.is_file()}
    except OSError as error:
        raise StorageError(f"{directory} cannot be listed: {error.strerror}. Check its permissions") from None
