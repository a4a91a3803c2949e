"""Warnings that would otherwise repeat on every request."""

import logging
from functools import lru_cache


@lru_cache(maxsize=2048)
def warn_once(log: logging.Logger, message: str) -> None:
    """Log a warning unless this process has already logged the same message."""
    log.warning("%s", message)
