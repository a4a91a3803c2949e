"""FastAPI with SQLAlchemy: endpoints that run in one transaction, once for each ``Idempotency-Key``.

    @app.post("/orders", status_code=201)
    @atomic(sessions, key="Idempotency-Key", scope=current_user_id)
    def buy(session: Session, form: OrderForm):
        session.add(Order(item=form.item, charge=session.step(charge, form.card, 500)))

This module has all the names that such an application needs.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from fastapi import BackgroundTasks, Depends, Header, Request, Response
from fastapi.encoders import jsonable_encoder
from fastapi.responses import JSONResponse
from pydantic import TypeAdapter

from raftcoord._internal.user_code import await_result, call_blocking, name_of
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.synchronous import Client
from raftcoord.client.txn.request import KeyOptions, id_text
from raftcoord.errors import LocalProtocolError, Refused
from raftcoord.integrations import fingerprints, idempotency, sqlalchemy
from raftcoord.integrations.idempotency import ErrorResponse, StoredResponse
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.steps.functions import step, task

if TYPE_CHECKING:
    from raftcoord.integrations.sqlalchemy.asynchronous import AsyncSession

__all__ = ["AsyncClient", "AsyncSession", "Client", "Refused", "Session", "atomic", "attach", "step", "task"]

_PARAMETER: Final = "raftcoord_call"
_DESCRIPTION: Final = "Required. A new random value for each request, and the same value for its retries."
_FAILURES: Final[tuple[type[Exception], ...]] = (ErrorResponse, *idempotency.ANSWERED)
_WITHOUT_BODY: Final = (204, 205, 304)
_DUMP_OPTIONS: Final = ("include", "exclude", "by_alias", "exclude_unset", "exclude_defaults", "exclude_none")


def atomic(
    sessions: Callable[[], Session | AsyncSession],
    *,
    key: str | None = None,
    scope: Callable[..., Any] | EllipsisType | None = ...,
    attempts: int = 1,
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Run an endpoint in one transaction, which is committed before the response is sent.

    Put it below the route's decorator. The endpoint's first parameter receives a session from ``sessions``: an
    AsyncSession for ``async def``, and otherwise a Session. An exception or a status of 400 or more rolls back. Refused
    and raftcoord's own errors become JSON responses.

    ``key``: the header with the idempotency key. A repeat gets the stored response. ``scope``: a dependency that
    returns the user's id, so that each user has separate keys; None for an endpoint without users. ``attempts``: as in
    Client.run.
    """
    if key is not None and not isinstance(key, str):
        raise LocalProtocolError('key must be the name of a header, such as "Idempotency-Key"')
    if isinstance(scope, EllipsisType):
        if key is not None:
            raise LocalProtocolError(
                "key needs scope=..., or one user could get the stored response of another; pass a dependency that "
                "returns the user's id, or None if the endpoint has no users"
            )
        scope = None
    if scope is not None and (key is None or not callable(scope)):
        raise LocalProtocolError("scope needs key=..., and must be a dependency function that returns the user's id")

    def decorate(endpoint: Callable[..., Any]) -> Callable[..., Any]:
        def plain(**arguments: Any) -> Response:
            call: _Call = arguments.pop(_PARAMETER)
            with _new_session(sessions, endpoint, Session) as session:

                def work() -> StoredResponse | None:
                    call.forget_attempt()
                    calling = functools.partial(endpoint, session, **arguments)
                    result = call_blocking(calling, advice="define it with `async def`")
                    return call.returned(session, result)

                try:
                    return call.response(session._run(work, attempts, call.options(), None))
                except _FAILURES as error:
                    return call.failure(error)

        async def asynchronous(**arguments: Any) -> Response:
            call: _Call = arguments.pop(_PARAMETER)
            async with _new_session(sessions, endpoint, sqlalchemy.AsyncSession) as session:

                async def work() -> Any:
                    call.forget_attempt()
                    return await session.run_sync(call.returned, await await_result(endpoint, session, **arguments))

                try:
                    return call.response(await session._run(work, attempts, call.options(), None))
                except _FAILURES as error:
                    return call.failure(error)

        wrapper: Any = asynchronous if inspect.iscoroutinefunction(endpoint) else plain
        functools.update_wrapper(wrapper, endpoint)
        wrapper.__signature__ = _signature(endpoint, _dependency(key, scope))
        decorated: Callable[..., Any] = wrapper
        return decorated

    return decorate


def _new_session(sessions: Callable[[], Any], endpoint: object, kind: type) -> Any:
    session = sessions()
    if not isinstance(session, kind):
        raise LocalProtocolError(
            f"{name_of(endpoint)} needs a session factory with class_=raftcoord.fastapi.{kind.__name__}: an "
            "`async def` endpoint takes an AsyncSession, and a plain one a Session"
        )
    return session


def _signature(endpoint: Callable[..., Any], dependency: Callable[..., Any]) -> inspect.Signature:
    """The parameters that FastAPI fills: those after the session, and the _Call."""
    signature = inspect.signature(endpoint, eval_str=True)
    parameters = list(signature.parameters.values())
    if not parameters or not _can_take_session(parameters[0]):
        raise LocalProtocolError(
            f"the first parameter of {name_of(endpoint)} receives the session; write `session: Session` first, "
            "without Depends"
        )
    call = inspect.Parameter(_PARAMETER, inspect.Parameter.KEYWORD_ONLY, default=Depends(dependency))
    return signature.replace(parameters=[*parameters[1:], call])


def _can_take_session(parameter: inspect.Parameter) -> bool:
    is_session = parameter.annotation in (parameter.empty, Any) or hasattr(parameter.annotation, "begin_nested")
    return is_session and parameter.default is parameter.empty


async def _no_user() -> None:
    return None


def _dependency(header: str | None, scope: Callable[..., Any] | None) -> Callable[..., Any]:
    user_dependency = Depends(scope or _no_user)
    in_schema = Header(None, alias=header, description=_DESCRIPTION) if header else Depends(_no_user)

    async def new_call(
        request: Request,
        response: Response,
        background: BackgroundTasks,
        user: Any = user_dependency,
        key: str | None = in_schema,
    ) -> _Call:
        sent = None
        if header is not None and request.method not in idempotency.SAFE_METHODS:
            sent = _SentKey(header, key, user, await _fingerprint(request, is_anonymous=user is None))
        return _Call(request, response, background, sent)

    return new_call


async def _fingerprint(request: Request, *, is_anonymous: bool) -> object:
    """Without a scope, the header Authorization is part of it."""
    try:
        await request.body()
    except RuntimeError:  # FastAPI has read the stream as a form
        is_form = True
    else:
        is_form = request.headers.get("content-type", "").lower().startswith("multipart/form-data")
    if is_form:
        content = fingerprints.released_form((await request.form()).multi_items())
    else:
        content = fingerprints.released_body(await request.body())
    credentials = request.headers.get("authorization") if is_anonymous else None
    return request.method, request.url.path, request.url.query, content, credentials


class _SentKey(NamedTuple):
    header: str
    value: str | None
    user: object
    fingerprint: object


class _Call:
    """One request. ``settings``: the Response on which the endpoint and its dependencies set headers and a status."""

    def __init__(
        self, request: Request, settings: Response, background: BackgroundTasks, sent: _SentKey | None
    ) -> None:
        self._request = request
        # In newer releases, the route does not have the defaults from include_router.
        self._route = request.scope.get("fastapi", {}).get("effective_route_context") or request.scope["route"]
        self._earlier_status = settings.status_code
        self._settings = settings
        self._background = background
        self._sent = sent
        self._earlier_tasks = len(background.tasks)
        self._earlier_headers = list(settings.raw_headers)
        self._made: tuple[StoredResponse | None, Response] | None = None

    def options(self) -> KeyOptions:
        """Raises InvalidKey."""
        if (sent := self._sent) is None:
            return KeyOptions()
        scope = "" if sent.user is None else id_text(sent.user, "scope")
        return KeyOptions(idempotency.header_key(sent.header, sent.value), scope, sent.fingerprint)

    def forget_attempt(self) -> None:
        """Drop the background tasks, headers and status of an attempt that was rolled back, and rewind uploads."""
        del self._background.tasks[self._earlier_tasks :]
        self._settings.raw_headers[:] = self._earlier_headers
        self._settings.status_code = self._earlier_status
        for _, field in self._request._form.multi_items() if self._request._form else ():
            if not isinstance(field, str) and not field.file.closed:
                field.file.seek(0)

    def returned(self, session: Session, result: Any) -> StoredResponse | None:
        """Build the response inside the transaction, and return what is stored with the key."""
        status = result.status_code if isinstance(result, Response) else self._settings.status_code
        status = status or self._route.status_code
        if (status or 0) < idempotency.FIRST_ERROR_STATUS:
            session.flush()  # new objects in the result get their ids
        response = result if isinstance(result, Response) else self._rendered(result, status)
        if response.status_code >= idempotency.FIRST_ERROR_STATUS:
            raise ErrorResponse(response)
        stored = None
        if self._sent is not None:
            if not hasattr(response, "body"):
                raise LocalProtocolError("a streaming response cannot be stored with a key; return its content")
            stored = idempotency.to_store(
                response.status_code, response.headers.items(), bytes(response.body), self.options()
            )
        self._made = stored, response
        return stored

    def _rendered(self, result: Any, status: int | None) -> Response:
        route = self._route
        if route.response_model is None:
            content = jsonable_encoder(result)
        else:
            model = _adapter(route.response_model)
            options = {name: getattr(route, f"response_model_{name}") for name in _DUMP_OPTIONS}
            content = model.dump_python(model.validate_python(result, from_attributes=True), mode="json", **options)
        kind = getattr(route.response_class, "value", route.response_class)  # the default is in a placeholder
        response: Response = kind(content, status_code=status) if status else kind(content)
        if response.status_code in _WITHOUT_BODY:
            response = Response(status_code=response.status_code)
        response.raw_headers.extend(self._settings.raw_headers)
        return response

    def response(self, stored: StoredResponse | None) -> Response:
        """The response of the committed transaction."""
        if self._made is not None and self._made[0] == stored:
            return self._made[1]
        assert stored is not None
        self.forget_attempt()
        status, headers, body = stored
        response = Response(body, status)
        response.raw_headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]
        response.headers[idempotency.REPLAYED] = "true"
        return response

    def failure(self, error: Exception) -> Response:
        """The response for a transaction that is not known to be committed."""
        self.forget_attempt()
        if isinstance(error, ErrorResponse):
            response: Response = error.response
            return response
        return JSONResponse(*idempotency.answer(error, has_key=self._sent is not None))


@functools.cache
def _adapter(model: Any) -> TypeAdapter[Any]:
    return TypeAdapter(model)


def __getattr__(name: str) -> Any:
    """AsyncSession needs greenlet, so it is imported at its first use."""
    if name != "AsyncSession":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return sqlalchemy.AsyncSession
