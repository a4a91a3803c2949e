"""Files and directories that only their owner can use (modes 0600 and 0700).

Read access is enough to do harm. A program that can read a file can lock it: a lock on node.db-shm stops a node, and
one on a pid file stops ``raftcoord up``.

Files are created with these modes, so nobody else can open them in between. Wider permissions of existing files are
removed, or refused with the command that removes them. Directories that may belong to others, such as a data_dir of
``/tmp``, stay unchanged.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftcoord._internal import portable
from raftcoord.errors import ConfigError

UMASK: Final = 0o077
"""The umask of every raftcoord process, so that files created by libraries are private too."""

_NON_OWNER_BITS: Final = 0o077


def make_directory(directory: Path) -> None:
    """Create ``directory`` (0700) and any missing parents. An existing directory is unchanged. Raises OSError."""
    missing = [each for each in (directory, *directory.parents) if not each.exists()]
    directory.parent.mkdir(parents=True, exist_ok=True)
    directory.mkdir(mode=0o700, exist_ok=True)
    for each in missing:
        sync_parent_directory(each)


def make_file(path: Path) -> None:
    """Create the empty file ``path`` (0600) if it is missing. Raises OSError."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_EXCL, 0o600))
    except FileExistsError:
        if not path.exists():  # a link whose target does not exist yet
            os.close(os.open(path, os.O_RDONLY | os.O_CREAT, 0o600))


def replace_file(path: Path, text: str, mode: int = 0o600) -> None:
    """Replace the contents of ``path`` with ``text``, atomically and durably. Raises OSError.

    The file keeps its owner if root replaces it, so that a service can still read it.
    """
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        if portable.IS_UNIX and os.geteuid() == 0:
            with suppress(FileNotFoundError, PermissionError):
                before = path.stat()
                os.fchown(descriptor, before.st_uid, before.st_gid)
        file.write(text)
        file.flush()
        portable.sync_file(descriptor)
    temporary.replace(path)
    sync_parent_directory(path)


def remove_file(path: Path) -> None:
    """Durably delete ``path`` if it exists. Raises OSError."""
    with suppress(FileNotFoundError):
        path.unlink()
        sync_parent_directory(path)


def sync_parent_directory(path: Path) -> None:
    """Sync the parent directory after ``path`` was created, renamed or deleted. Raises OSError."""
    try:
        descriptor = os.open(path.parent, os.O_RDONLY)
    except PermissionError:  # Windows, or a directory that this user can write but not read
        return
    try:
        portable.sync_file(descriptor)
    finally:
        os.close(descriptor)


def get_insecure_mode(path: Path) -> str:
    """Return the mode of ``path``, such as "0755", if other users have any access to it; else "". Raises OSError."""
    mode = stat.S_IMODE(path.stat().st_mode)
    return f"{mode:04o}" if mode & _NON_OWNER_BITS else ""


def get_insecure_secret_mode(path: Path) -> str:
    """Return the mode of the secret file ``path`` if other users can access it, otherwise "".

    Containers often provide secrets as group-readable files owned by root. These are accepted unless this process runs
    as root. Kubernetes volumes may always be group-readable, because ``fsGroup`` enforces that. On Windows, the result
    is always "".
    """
    status = path.stat()
    if not portable.IS_UNIX:  # the mode does not show who has access
        return ""
    is_provided_by_root = (status.st_uid == 0 and os.getuid() != 0) or _is_in_kubernetes_volume(path)
    mode = stat.S_IMODE(status.st_mode)
    return f"{mode:04o}" if mode & (_NON_OWNER_BITS & ~stat.S_IRGRP if is_provided_by_root else _NON_OWNER_BITS) else ""


def _is_in_kubernetes_volume(path: Path) -> bool:
    """Return whether the kubelet wrote ``path``. It links each file to a directory such as ``..2026_01_31_12_00``."""
    return any(part.startswith("..") for part in path.resolve().parts)


def secret_mode_advice(path: Path) -> str:
    """Return instructions for making the secret file ``path`` private."""
    if _is_in_kubernetes_volume(path):
        return "set `defaultMode: 0440` in its volume, and `fsGroup` in the pod's securityContext"
    return chmod_command(path)


def check_access(directory: Path) -> None:
    """Raise ConfigError if ``directory`` exists and this user cannot use it."""
    try:
        if not directory.exists() or os.access(directory, os.R_OK | os.W_OK | os.X_OK):
            return
        uid = directory.stat().st_uid
    except OSError:  # no access to a parent directory
        raise ConfigError(
            f"{directory} cannot be accessed by this user: use the account that started its nodes"
        ) from None
    raise ConfigError(f"{directory} belongs to another user: use the account that started its nodes (user id {uid})")


def restrict_to_owner(path: Path) -> bool:
    """Remove group and world permissions from ``path``, and return whether it had any.

    Raises ConfigError if this user may not do that, and OSError if the disk fails.
    """
    try:
        mode = get_insecure_mode(path)
        if not mode:
            return False
        path.chmod(stat.S_IMODE(path.stat().st_mode) & ~_NON_OWNER_BITS)
        refused = f"it stays {mode}" if get_insecure_mode(path) else ""
    except FileNotFoundError:  # SQLite has just removed it
        return False
    except PermissionError as error:
        refused = str(error.strerror)
    if refused:
        raise ConfigError(
            f"other users have access to {path}: they could read it, or lock it and block the program that uses it. "
            f"The permissions cannot be changed: {refused}. Run `{chmod_command(path)}` as its owner, or move it to a "
            "file system with permissions"
        )
    return True


def restrict_directory(directory: Path) -> list[Path]:
    """Apply ``restrict_to_owner`` to a raftcoord directory and its files, and return the paths that were changed."""
    return [path for path in (directory, *iter_regular_files(directory)) if restrict_to_owner(path)]


def iter_regular_files(directory: Path) -> Iterator[Path]:
    """Yield the regular files in ``directory`` in sorted order.

    Symbolic links are skipped, because their targets may belong to another user.
    """
    with os.scandir(directory) as entries:
        found = sorted(entry.name for entry in entries if entry.is_file(follow_symlinks=False))
    yield from (directory / name for name in found)


def chmod_command(path: Path) -> str:
    """Return the shell command that makes ``path`` private to its owner."""
    return f"chmod go-rwx {path}"
