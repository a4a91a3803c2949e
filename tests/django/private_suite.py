"""The private and undocumented names that raftcoord needs from the frameworks. It runs like suite.py."""

import re
from pathlib import Path
from typing import Any

import ninja
import ninja.decorators
import pytest
from django.apps import apps
from django.core import checks
from django.core.handlers.base import BaseHandler
from django.db import connections, transaction
from django.db.backends import utils as backend_utils
from django.db.backends.sqlite3.base import SQLiteCursorWrapper
from django.http import HttpRequest
from django.test import RequestFactory, utils
from django.utils import timezone
from ninja.operation import Operation
from rest_framework import viewsets
from rest_framework.request import Request

from raftcoord._internal import versions
from raftcoord.django import atomic, private
from raftcoord.errors import ConfigError


def required_attributes() -> dict[str, tuple[Any, str]]:
    """Return unmodified framework objects and the attributes that each must have, keyed by description."""
    request = RequestFactory().post("/", {"a": "1"})
    _ = request.body, request.FILES
    operation = Operation("/", ["POST"], lambda request: None)
    return {
        "Django's Atomic": (transaction.atomic(), "_from_testcase"),
        "Django's connection": (
            connections.create_connection("default"),
            "_commit _rollback _savepoint _savepoint_commit _savepoint_rollback "
            "atomic_blocks autocommit close commit connection create_cursor ensure_connection execute_wrappers "
            "get_autocommit get_connection_params in_atomic_block needs_rollback on_commit rollback rollback_exc "
            "run_and_clear_commit_hooks run_on_commit savepoint savepoint_commit savepoint_ids savepoint_rollback "
            "set_autocommit set_rollback settings_dict validate_no_broken_transaction wrap_database_errors",
        ),
        "django.db.backends.utils": (backend_utils, "debug_transaction"),
        "django.db.transaction": (transaction, "mark_for_rollback_on_error"),
        "Django's SQLiteCursorWrapper": (SQLiteCursorWrapper, "convert_query"),
        "Django's exempt view": (transaction.non_atomic_requests(lambda: None), "_non_atomic_requests"),
        "Django's BaseHandler": (
            BaseHandler,
            "_template_response_middleware load_middleware make_view_atomic resolve_request",
        ),
        "Django's HttpRequest": (request, "_body _files _read_started _stream"),
        "django.test.utils": (utils, "_TestState"),
        "Django's _TestState": (getattr(utils, "_TestState", None), "saved_data"),
        "django.utils.timezone": (timezone, "_active"),
        "REST framework's Request": (Request(request), "_files _full_data _request _stream parser_context"),
        "REST framework's view": (viewsets.ViewSet.as_view({"post": "create"}), "actions cls initkwargs"),
        "django-ninja's Operation": (operation, "_result_to_response _run_checks api auth_callbacks view_func"),
        "django-ninja's signature": (getattr(operation, "signature", None), "response_arg"),
        "django-ninja's NinjaAPI": (ninja.NinjaAPI, "create_temporal_response"),
        "django-ninja's handler": (ninja.decorators.decorate_view()(lambda: None), "_ninja_contribute_to_operation"),
        "ninja.decorators": (ninja.decorators, "_apply_decorators"),
    }


def private_names_in(path: Path) -> set[str]:
    return set(re.findall(r'(?:(?<!self)\.|"|import )(_(?!internal)[A-Za-z]\w*)', path.read_text()))


def test_required_framework_attributes_exist() -> None:
    missing = [
        f"{what} has no attribute {name}"
        for what, (owner, names) in required_attributes().items()
        for name in names.split()
        if name not in dir(owner)
    ]
    assert not missing, "\n".join(missing)


def test_private_names_are_listed_and_used_in_one_file() -> None:
    listed = {name for _, names in required_attributes().values() for name in names.split() if name.startswith("_")}
    home = Path(private.__file__)
    assert private_names_in(home) == listed
    listed -= {"_request", "_savepoint"}  # raftcoord's Transaction and Block have attributes with these names
    others = {path.name: private_names_in(path) & listed for path in home.parent.rglob("*.py") if path != home}
    assert {name for name, used in others.items() if used} == set(), others


def test_check_warns_about_untested_version(monkeypatch: Any) -> None:
    monkeypatch.setattr(versions, "TESTED", {"Django": ("1.0", "2.0")})
    (found,) = checks.run_checks(tags=["raftcoord"])
    assert (found.id, found.level, "Django>=1.0,<2.0" in found.msg) == ("raftcoord.W006", checks.WARNING, True)


def test_app_does_not_start_without_name_of_request(monkeypatch: Any) -> None:
    monkeypatch.setattr(HttpRequest, "body", b"")
    with pytest.raises(ConfigError, match=r"WSGIRequest\._body"):
        apps.get_app_config("raftcoord").ready()


def test_test_run_is_not_mistaken_for_production(monkeypatch: Any) -> None:
    with monkeypatch.context() as patch:
        patch.delattr(utils, "_TestState")
        with pytest.raises(ConfigError, match="_TestState"):
            private.has_test_environment()


def test_decorator_refuses_ninja_without_name(monkeypatch: Any) -> None:
    private._check_ninja.cache_clear()
    monkeypatch.delattr(Operation, "_result_to_response")
    with pytest.raises(ConfigError, match="_result_to_response"):
        atomic(lambda request: None)


def test_decorator_refuses_rest_framework_without_name(monkeypatch: Any) -> None:
    private._check_rest_framework.cache_clear()
    monkeypatch.setattr(Request, "__init__", lambda self, request, **_: setattr(self, "_request", request))
    with pytest.raises(ConfigError, match="djangorestframework"):
        atomic(lambda request: None)


def test_app_does_not_start_without_exit_hook_of_threads(monkeypatch: Any) -> None:
    monkeypatch.delattr("threading._register_atexit")
    with pytest.raises(ConfigError, match="_register_atexit"):
        apps.get_app_config("raftcoord").ready()


def test_decorator_refuses_ninja_without_its_list_of_authentications(monkeypatch: Any) -> None:
    private._check_ninja.cache_clear()
    monkeypatch.setattr(Operation, "__init__", lambda *_: None)
    with pytest.raises(ConfigError, match="auth_callbacks"):
        atomic(lambda request: None)


def test_test_run_is_detected_if_its_state_is_renamed(monkeypatch: Any) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(utils, "_TestState", state := type("State", (), {}))
        assert not private.has_test_environment()
        state.renamed = object()
        assert private.has_test_environment()
