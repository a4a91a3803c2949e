"""``manage.py flush``, which also deletes keys and tasks, because they refer to the deleted rows."""

from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import find_commands, load_command_class

from raftcoord.django.apps import IS_FLUSHING


def _load_overridden_command() -> Any:
    """Return the ``flush`` command class that raftcoord's command overrides.

    That may be another app's command, whose safeguards for the production database must keep working.
    """
    installed = list(apps.get_app_configs())
    later = installed[installed.index(apps.get_app_config("raftcoord")) + 1 :]
    owners = (app.name for app in later if "flush" in find_commands(str(Path(app.path, "management"))))
    return type(load_command_class(next(owners, "django.core"), "flush"))


class Command(_load_overridden_command()):  # type: ignore[misc]
    def handle(self, *arguments: Any, **options: Any) -> Any:
        token = IS_FLUSHING.set(True)
        try:
            return super().handle(*arguments, **options)
        finally:
            IS_FLUSHING.reset(token)
