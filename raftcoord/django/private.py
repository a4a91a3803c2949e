"""Every use of a private name of Django, Django REST framework and django-ninja.

Any release of these packages may change such a name. The checks at the end of this file refuse such a release before
any transaction. They include the undocumented attributes without an underscore that the other modules use.
"""

import functools
import io
import sys
from collections.abc import Callable
from importlib.util import find_spec
from typing import IO, Any

from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.core.handlers.wsgi import WSGIRequest
from django.db import transaction
from django.db.backends import utils as backend_utils
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.dummy.base import DatabaseWrapper
from django.http import HttpRequest
from django.utils import timezone

from raftcoord._internal.versions import require_names

# -- Django -----------------------------------------------------------------------------------------------------------


def is_from_testcase(block: Any) -> bool:
    """Return whether a TestCase has opened this Atomic."""
    return bool(block._from_testcase)


def statement_method(public: str) -> str:
    """Return the name of the connection's method that sends the statement for the method ``public``."""
    return {
        "commit": "_commit",
        "rollback": "_rollback",
        "savepoint": "_savepoint",
        "savepoint_commit": "_savepoint_commit",
        "savepoint_rollback": "_savepoint_rollback",
    }[public]


def has_test_environment() -> bool:
    """Return whether ``setup_test_environment`` is in effect."""
    utils = sys.modules.get("django.test.utils")
    state = getattr(utils, "_TestState", None)
    if state is None and hasattr(utils, "setup_test_environment"):  # otherwise it is not fully imported
        require_names("Django", utils, "_TestState")
    return any(not name.startswith("__") for name in dir(state))  # the class is empty outside of tests


def activated_time_zone() -> Any:
    """Return the time zone set by ``timezone.activate``, or None.

    ``get_current_timezone`` is avoided because it fails with TIME_ZONE = None.
    """
    return getattr(timezone._active, "value", None)


def non_atomic_aliases(view: Any) -> set[str]:
    """Return the aliases for which ``view`` is exempt from ATOMIC_REQUESTS."""
    return set(getattr(view, "_non_atomic_requests", ()))


def set_non_atomic_aliases(view: Any, aliases: set[str]) -> None:
    view._non_atomic_requests = aliases


def wrap_inside_request_transactions(wrap: Callable[[Any], Any]) -> None:
    """Patch Django to apply ``wrap`` to each view, before it adds the transactions of ATOMIC_REQUESTS."""
    original = BaseHandler.make_view_atomic

    @functools.wraps(original)
    def make_view_atomic(handler: Any, view: Any) -> Any:
        return original(handler, wrap(view))

    BaseHandler.make_view_atomic = make_view_atomic


def intercept_template_hooks(wrap: Callable[[Any], Any], before_view: Callable[[Any, list[Any]], None]) -> None:
    """Patch Django to apply ``wrap`` to each middleware's ``process_template_response`` hook.

    Only the hooks of request handlers created after this call are wrapped. ``before_view(request, hooks)`` is called
    for each request. ``hooks`` lists the handler's hooks in the order in which Django calls them.
    """
    load, resolve = BaseHandler.load_middleware, BaseHandler.resolve_request

    @functools.wraps(load)
    def load_middleware(handler: Any, *args: Any, **kwargs: Any) -> None:
        load(handler, *args, **kwargs)
        handler._template_response_middleware = list(map(wrap, handler._template_response_middleware))

    @functools.wraps(resolve)
    def resolve_request(handler: Any, request: Any) -> Any:
        before_view(request, handler._template_response_middleware or [])
        return resolve(handler, request)

    BaseHandler.load_middleware, BaseHandler.resolve_request = load_middleware, resolve_request


def add_response_hook(hook: Callable[[Any, Any], None]) -> None:
    """Patch Django's BaseHandler to call ``hook(request, response)`` with every final response."""
    get, get_async = BaseHandler.get_response, BaseHandler.get_response_async

    @functools.wraps(get)
    def get_response(handler: Any, request: Any) -> Any:
        hook(request, response := get(handler, request))
        return response

    @functools.wraps(get_async)
    async def get_response_async(handler: Any, request: Any) -> Any:
        hook(request, response := await get_async(handler, request))
        return response

    BaseHandler.get_response, BaseHandler.get_response_async = get_response, get_response_async


def is_unread(request: Any) -> bool:
    """Return whether nothing has read from the stream of an HttpRequest."""
    return not getattr(request, "_read_started", True)


def has_cached_body(request: Any) -> bool:
    """Return whether ``request.body`` is in memory."""
    return hasattr(request, "_body")


def set_stream(request: Any, stream: IO[bytes]) -> None:
    """Make an HttpRequest read its body from ``stream``."""
    request._stream = stream


def mark_unread(request: Any) -> None:
    request._read_started = False


def parsed_files(request: Any) -> Any:
    """Return the uploads if they are already parsed. Unlike ``request.FILES``, this never consumes the body."""
    return getattr(request, "_files", None)


# -- Django REST framework --------------------------------------------------------------------------------------------


def unwrap_request(request: Any) -> Any:
    """Return the HttpRequest inside REST framework's Request. Any other object is returned unchanged."""
    return getattr(request, "_request", request)


def parsed_data(request: Any) -> Any:
    """Return ``request.data`` without triggering the parser.

    The result is REST framework's ``Empty`` if the body is not parsed yet, and None for a plain HttpRequest.
    """
    return vars(request).get("_full_data")


def rewind_drf_stream(request: Any) -> None:
    """Rewind the copy of the body that REST framework's Request may have."""
    if isinstance(stream := vars(request).get("_stream"), io.BytesIO):
        stream.seek(0)


# -- django-ninja -----------------------------------------------------------------------------------------------------


def result_to_response(operation: Any, request: Any, result: Any, response: Any) -> Any:
    """Serialise a handler's result into ``response``."""
    return operation._result_to_response(request, result, response)


def run_checks(operation: Any, request: Any) -> Any:
    """Run django-ninja's authentication and throttling, and return an error response or None.

    For an asynchronous handler, the result must be awaited.
    """
    return operation._run_checks(request)


def decorate_operation(view: Any, decorator: Callable[[Any], Any]) -> None:
    """If ``view`` becomes a handler, apply ``decorator`` to the ``run`` method of its Operation."""

    def contribute(operation: Any) -> None:
        from ninja.decorators import _apply_decorators

        _apply_decorators((decorator,), operation)  # it is applied again to the copy of each mounted router

    view._ninja_contribute_to_operation = [contribute, *getattr(view, "_ninja_contribute_to_operation", ())]


# -- checks -----------------------------------------------------------------------------------------------------------


def check_django() -> None:
    """Raise ConfigError if Django lacks a name. This check needs no settings, so it runs on import."""
    require_names("Django", BaseDatabaseWrapper, "_commit _rollback _savepoint _savepoint_commit _savepoint_rollback")
    require_names(
        "Django",
        DatabaseWrapper({}),
        "atomic_blocks autocommit close commit connection create_cursor ensure_connection execute_wrappers "
        "get_autocommit get_connection_params in_atomic_block needs_rollback on_commit rollback rollback_exc "
        "run_and_clear_commit_hooks run_on_commit savepoint savepoint_commit savepoint_ids savepoint_rollback "
        "set_autocommit set_rollback settings_dict validate_no_broken_transaction wrap_database_errors",
    )
    require_names("Django", transaction.Atomic(None, savepoint=True, durable=False), "_from_testcase")
    require_names("Django", transaction.non_atomic_requests(lambda: None), "_non_atomic_requests")
    require_names("Django", transaction, "mark_for_rollback_on_error")
    require_names("Django", backend_utils, "debug_transaction")
    require_names(
        "Django", BaseHandler, "_template_response_middleware make_view_atomic resolve_request get_response_async"
    )
    require_names("Django", timezone, "_active")


def check_requests() -> None:
    """Raise ConfigError if Django's requests lack a name. The settings must be configured."""
    request = WSGIRequest({"REQUEST_METHOD": "GET", "wsgi.input": io.BytesIO()})
    _ = request.body, request.FILES
    require_names("Django", request, "_body _files _read_started _stream")


def check_view_libraries() -> None:
    """Raise ConfigError if REST framework or django-ninja is imported and lacks a name."""
    if "rest_framework.request" in sys.modules and settings.configured:
        _check_rest_framework()
    if "ninja.operation" in sys.modules:
        _check_ninja()


@functools.cache
def _check_rest_framework() -> None:
    from rest_framework.request import Request

    request = Request(HttpRequest(), negotiator=object())  # the default negotiator can import the project's views
    require_names("djangorestframework", request, "_files _full_data _request _stream")


@functools.cache
def _check_ninja() -> None:
    if find_spec("ninja.decorators"):  # a project can use an older release for its other views
        from ninja import decorators, operation

        probe = operation.Operation("/", ["GET"], lambda request: None)
        require_names("django-ninja", probe, "_result_to_response _run_checks auth_callbacks")
        require_names("django-ninja", decorators, "_apply_decorators")
        require_names("django-ninja", decorators.decorate_view()(lambda: None), "_ninja_contribute_to_operation")


check_django()
