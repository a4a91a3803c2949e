"""Views with an idempotency key, of Django and of Django REST framework: their requests and stored responses."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final

from django.conf import settings
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.http.response import HttpResponseBase

from raftcoord.client.txn.request import KeyOptions, id_text
from raftcoord.errors import LocalProtocolError
from raftcoord.integrations import fingerprints, idempotency
from raftcoord.integrations.idempotency import ErrorResponse, StoredResponse

_FORMS: Final = ("multipart/form-data", "application/x-www-form-urlencoded")
_COOKIE: Final = "Set-Cookie"


def request_among(args: tuple[Any, ...]) -> Any:
    """The request in the arguments of a view function or method, or None."""
    return next((each for each in reversed(args[:2]) if isinstance(getattr(each, "_request", each), HttpRequest)), None)


def respond(
    request: Any,
    view: Callable[[], Any],
    key: str | Callable[[], object],
    scope: Callable[[], object] | None,
    run: Callable[[Callable[[], Any], KeyOptions], Any],
) -> Any:
    """The response of ``view``, which ``run`` calls in a transaction unless the key has a stored response."""
    options = KeyOptions()
    made: list[tuple[StoredResponse | None, Any]] = []

    def work() -> StoredResponse | None:
        response = view()
        if not isinstance(response, HttpResponseBase):
            raise LocalProtocolError(
                f"a view with a key must return an HttpResponse, not a {type(response).__name__}. Nothing was committed"
            )
        if response.status_code >= idempotency.FIRST_ERROR_STATUS:
            raise ErrorResponse(response)
        made.append((None if options.key is None else _stored(request, response, options), response))
        return made[-1][0]

    try:
        options = _options(request, key, scope)
        stored = run(work, options)
    except ErrorResponse as error:
        return error.response
    except idempotency.ANSWERED as error:
        body, status, headers = idempotency.answer(error, has_key=options.key is not None)
        return JsonResponse(body, status=status, headers=headers)
    return made[-1][1] if made and made[-1][0] == stored else _replayed(stored)


def _options(request: Any, key: str | Callable[[], object], scope: Callable[[], object] | None) -> KeyOptions:
    if isinstance(key, str):
        if request.method in idempotency.SAFE_METHODS:
            return KeyOptions()
        text = idempotency.header_key(key, request.headers.get(key))
    elif (value := key()) is None:
        return KeyOptions()
    else:
        text = idempotency.checked_key(id_text(value, "key"))
    user = scope() if scope else getattr(getattr(request, "user", None), "pk", None)
    fingerprint = [request.method, request.get_full_path(), _content(request)]
    if user is not None:
        return KeyOptions(text, id_text(user, "scope"), fingerprint)
    # Anonymous callers share a scope, and the view may authenticate them itself.
    credentials = [request.headers.get("Authorization"), request.COOKIES.get(settings.SESSION_COOKIE_NAME)]
    return KeyOptions(text, "", fingerprint + credentials)


def _content(request: Any) -> object:
    if isinstance(request, HttpRequest):
        if request.method != "POST" or request.content_type not in _FORMS:
            return fingerprints.released_body(request.body)
        lists = [*request.POST.lists(), *request.FILES.lists()]
    elif hasattr(request.data, "lists"):  # Django REST framework may have consumed the body
        lists = list(request.data.lists())
    else:
        return json.dumps(request.data, sort_keys=True, default=str)
    fields = [(name, each) for name, values in lists for each in values if name != "csrfmiddlewaretoken"]
    return fingerprints.released_form(fields)


def _stored(request: Any, response: Any, options: KeyOptions) -> StoredResponse:
    if response.streaming:
        raise LocalProtocolError("a streaming response cannot be stored with a key; return its content")
    if not isinstance(request, HttpRequest):  # Django REST framework chooses the renderer after the view
        request.parser_context["view"].finalize_response(request, response)
    if hasattr(response, "render"):
        response.render()
    cookies = [(_COOKIE, each.OutputString()) for each in response.cookies.values()]
    return idempotency.to_store(response.status_code, [*response.items(), *cookies], response.content, options)


def _replayed(stored: StoredResponse) -> Any:
    status, headers, body = stored
    response = HttpResponse(body, status=status)
    del response["Content-Type"]
    for name, value in headers:
        if name == _COOKIE:
            response.cookies.load(value)
        else:
            response[name] = value
    response[idempotency.REPLAYED] = "true"
    return response


def rewind_uploads(request: Any) -> None:
    """Let the next attempt read the files from their start."""
    parsed: Any = getattr(request, "_files", None)  # request.FILES would consume a body that the view reads itself
    for _, files in parsed.lists() if hasattr(parsed, "lists") else ():
        for file in files:
            file.seek(0)
