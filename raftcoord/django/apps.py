"""Connects the app to ``migrate``, to the system checks, and to the first request."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from django.apps import AppConfig
from django.core import checks as django_checks
from django.core.management import CommandError
from django.core.signals import request_started
from django.db import connections
from django.db.models.signals import post_migrate

from raftcoord.django import checks, conf, runtime
from raftcoord.errors import RaftcoordError
from raftcoord.steps import setup
from raftcoord.steps.home import Home


class RaftcoordConfig(AppConfig):  # type: ignore[misc]
    name = "raftcoord.django"
    label = "raftcoord"
    verbose_name = "raftcoord"

    def ready(self) -> None:
        self.real_names = {alias: entry["NAME"] for alias, entry in connections.settings.items()}
        """The names of the databases before a test run replaces them."""
        django_checks.register(checks.check_settings, "raftcoord")
        django_checks.register(checks.check_servers, django_checks.Tags.database)
        django_checks.register(checks.check_pending_jobs, django_checks.Tags.database)
        django_checks.register(checks.check_deployment, "raftcoord", deploy=True)
        post_migrate.connect(create_tables, sender=self)
        request_started.connect(runtime.start_worker_soon)


def create_tables(using: str, **_: Any) -> None:
    """Create or migrate the tables in the database that was migrated.

    It is not a migration: the tables depend on the settings, and routers would skip it for other databases.
    """
    options = conf.load()
    if using not in options.resources or conf.is_in_memory(using):
        return
    try:
        resource = options.resource(using)
        setup.create_missing_marks([resource])
        if using == options.home:
            with closing(Home([resource])) as home:
                home.open()
    except RaftcoordError as error:
        raise CommandError(str(error)) from None
