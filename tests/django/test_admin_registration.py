"""Django's admin imports raftcoord's admin module. That changes nothing unless the project registers the page."""

from typing import Any

from tests.support.new_process import NewProcess


def migrate(registers_page: bool) -> list[Any]:
    import django
    from django.conf import settings
    from django.contrib import admin
    from django.core.management import call_command
    from django.db.models import Model

    settings.configure(
        INSTALLED_APPS=[*(f"django.contrib.{each}" for each in ("admin", "auth", "contenttypes")), "raftcoord.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    )
    django.setup()
    from django.contrib.auth.models import Permission

    if registers_page:
        from raftcoord.django.admin import Job, JobAdmin

        admin.site.register(Job, JobAdmin)
    call_command("migrate", verbosity=0)
    models = [each.__name__ for each in Model.__subclasses__() if each.__module__.startswith("raftcoord")]
    return [models, len(admin.site._registry), Permission.objects.count()]


def test_only_a_registered_page_adds_a_model_and_permissions(in_new_process: NewProcess) -> None:
    assert in_new_process(migrate, True) == [["Job"], 3, 22]
    assert in_new_process(migrate, False) == [[], 2, 20]
