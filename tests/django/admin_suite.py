"""Tests of the admin's page for jobs. They run in the project of admin_site.py."""

import io
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.contrib.staticfiles.testing import StaticLiveServerTestCase
from django.core.management import call_command
from django.db import connections
from django.test import Client, override_settings

import raftcoord
from raftcoord.admin import job_changes, jobs
from raftcoord.config import make_config_without_nodes
from raftcoord.django import atomic, conf, testing, tx
from tests.support.browser import browser

PAGE = "/admin/raftcoord/job/"
outage: list[str] = []
done: list[str] = []


def call_provider(what: str) -> None:
    if outage:
        raise ConnectionError(outage[0])
    done.append(what)


@raftcoord.step
def charge(key: str, card: str) -> str:
    return "PRIVATE result"


@charge.undo
def refund(key: str, result: str) -> None:
    call_provider("refund")


@raftcoord.task
def confirm(key: str, address: str) -> None:
    call_provider("mail")


@atomic(key=lambda key, is_sold_out: key)
def buy(key: str, is_sold_out: bool) -> None:
    tx.step(charge, "PRIVATE card")
    tx.after_commit(confirm, "PRIVATE address")
    if is_sold_out:
        raise ValueError("sold out")


def work() -> list[str]:
    """Run the jobs that are due, and return all effects so far."""
    call_command("raftcoord_worker", once=True)
    return sorted(done)


def open_homes() -> Any:
    return jobs.open_homes(make_config_without_nodes([conf.load().resource("default")]))


def shift_due_times(ms: int) -> None:
    with open_homes() as homes:
        for page in homes.select(jobs.Selection()):
            page.jobs.update(page.jobs.table.where(id=page.ids), f"due_ms = due_ms + {ms}")


def place_orders(error: str = "503 Service Unavailable", prefix: str = "order") -> str:
    """Leave a mail and a refund in a long backoff, and a held refund. Return the id of the held one."""
    outage[:], done[:] = [error], []
    for number in (1, 2, 3):
        with suppress(ValueError):
            buy(f"{prefix}-{number}", number > 1)
    work()
    shift_due_times(600_000)
    with open_homes() as homes:
        held = homes.read_history(f"{prefix}-3", None)[0].jobs[0].id
        assert jobs.apply_change(homes.select(jobs.Selection([held])), job_changes.hold).count == 1
    outage.clear()
    return held


def log_in(name: str, *actions: str, **options: Any) -> Any:
    user = User.objects.create_user(name, password="secret", is_staff=True)
    user.user_permissions.set([Permission.objects.get(codename=f"{each}_raftcoord_job") for each in actions])
    visitor = Client(**options)
    visitor.force_login(user)
    return visitor


class Page(testing.TransactionTestCase):
    def test_retry_needs_post_token_and_permission(self) -> None:
        place_orders()
        staff, viewer, form = log_in("staff"), log_in("viewer", "view"), {"name": "confirm"}
        operator = log_in("operator", "retry", enforce_csrf_checks=True)
        visitors = Client(), staff, viewer, operator
        assert [each.get(PAGE, form).status_code for each in visitors] == [302, 403, 200, 200]
        assert [each.post(PAGE, form).status_code for each in visitors] == [302, 403, 403, 403]
        assert [PAGE.encode() in each.get("/admin/").content for each in visitors] == [False, False, True, True]
        self.assertNotContains(viewer.get(PAGE), "Retry")
        assert (work(), LogEntry.objects.count()) == ([], 0)

    def test_only_the_public_schema_has_the_page(self) -> None:
        place_orders()
        operator, form = log_in("operator", "retry"), {"name": "confirm"}
        with mock.patch.object(connections["default"], "schema_name", "north", create=True):  # as django-tenants does
            answers = operator.get(PAGE), operator.get(PAGE, {"key": "order-1"}), operator.post(PAGE, form)
            assert [each.status_code for each in answers] == [403, 403, 403]
            self.assertNotContains(operator.get("/admin/"), PAGE)
            with override_settings(PUBLIC_SCHEMA_NAME="north"):
                self.assertContains(operator.get(PAGE), "confirm")
        assert work() == []

    def test_retry_is_logged_and_leaves_held_refund(self) -> None:
        held, operator = place_orders(), log_in("ada", "retry")
        for form in ({"id": held}, {"name": "charge", "kind": "task"}):
            self.assertContains(operator.post(PAGE, form, follow=True), "No job was retried")
        assert work() == []
        with self.assertLogs("raftcoord.django", "INFO") as logs:
            operator.post(PAGE, {"name": "charge", "kind": "step"})
        assert logs.records[0].getMessage() == "ada retried 1 job in the admin: undo of charge"
        entry = LogEntry.objects.get()
        assert (entry.user.username, entry.object_repr) == ("ada", "Retry: undo of charge")
        assert work() == ["refund"]
        self.assertContains(operator.get(PAGE), held)
        self.assertContains(operator.get("/admin/"), entry.object_repr)

    def test_keys_and_errors_are_text_without_private_values(self) -> None:
        place_orders("<i>503 from https://pay.example/?token=PRIVATE", "<i>'&")
        viewer = log_in("viewer", "view")
        for query in ({}, {"name": "charge"}, {"key": "<i>'&-1"}, {"key": "<i>'&-2"}):
            text = viewer.get(PAGE, query).content.decode()
            assert [each in text for each in ("&lt;i&gt;503", "<i>", "PRIVATE")] == [True, False, False]

    def test_invalid_input_changes_nothing(self) -> None:
        place_orders()
        operator = log_in("operator", "retry")
        assert operator.post(PAGE).status_code == 400
        for text in ("it's", "a\0", "%s\\", "é" * 999):
            for name in ("key", "name"):
                assert operator.get(PAGE, {name: text}).status_code == 200
            for name in ("id", "name"):
                assert operator.post(PAGE, {name: text}, follow=True).status_code == 200
        assert (work(), LogEntry.objects.count()) == ([], 0)

    def test_task_is_listed_once_it_is_overdue(self) -> None:
        viewer = log_in("viewer", "view")
        buy("order-1", False)
        self.assertContains(viewer.get(PAGE), "No job is")
        shift_due_times(-3_600_000)
        self.assertContains(viewer.get(PAGE), "Check that a worker is running")

    def test_error_is_not_shown_as_an_empty_list(self) -> None:
        viewer = log_in("viewer", "view")
        with override_settings(RAFTCOORD={"HOME": "missing"}):
            response = viewer.get(PAGE)
        self.assertContains(response, "missing", status_code=503)
        self.assertNotContains(response, "No job is", status_code=503)

    def test_commands_work_and_keep_granted_permissions(self) -> None:
        viewer = log_in("viewer", "view")
        for command in ("makemigrations raftcoord admin --check", "migrate", "remove_stale_contenttypes --no-input"):
            call_command(*command.split(), stdout=io.StringIO())
        call_command("dumpdata", stdout=io.StringIO())
        assert [viewer.get(each).status_code for each in (PAGE, "/admin/raftcoord/")] == [200, 200]


class InBrowser(testing.TransactionTestCase, StaticLiveServerTestCase):
    host = "127.0.0.1"

    def test_staff_finds_and_retries_jobs(self) -> None:
        def click(selector: str, expected: str) -> None:
            page.value(f"window.isOld = true; document.querySelector({selector!r}).click()")
            page.until("!window.isOld && document.readyState === 'complete'")
            assert expected in page.value("document.body.innerText")

        place_orders()
        log_in("ada", "retry")
        with browser() as page:
            page.open(f"{self.live_server_url}/admin/", 1100, 620)
            page.value("id_username.value = 'ada'; id_password.value = 'secret'")
            click("[type=submit]", "Jobs")
            click(".model-job a", "undo of charge")
            page.value("document.querySelector('#toggle-nav-sidebar').click()")
            Path("jobs.png").write_bytes(page.picture())
            assert page.value("document.querySelectorAll('button[name=id]').length") == 2
            click("button[value=confirm]", "Retrying 1 job")
            assert work() == ["mail"]
            page.value("document.querySelector('[name=key]').value = 'order-2'")
            click("[value='Show history']", "ValueError")
            Path("history.png").write_bytes(page.picture())
            click("button[name=id]", "Retrying 1 job")
            assert (work(), LogEntry.objects.count(), page.errors) == (["mail", "refund"], 2, [])
