"""The private names of SQLAlchemy and FastAPI exist, and only the listed files use them."""

import re
from operator import attrgetter
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
import sqlalchemy
from fastapi import APIRouter, Depends, FastAPI, Request
from fastapi.responses import JSONResponse
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm
from sqlalchemy.dialects.postgresql.asyncpg import AsyncAdapt_asyncpg_connection

from raftcoord import ConfigError
from raftcoord._internal import versions
from raftcoord.fastapi import internals as of_fastapi
from raftcoord.integrations.sqlalchemy import internals as of_sqlalchemy
from tests.judges.differential.sqlalchemy_programs import Author
from tests.steps.engines import Account, web_client

SQLALCHEMY = {
    "Session": "_execute_internal _autoflush _flushing _trans_context_manager",
    "SessionTransaction": "_connections _connection_for_bind _new _dirty _deleted _prepare_impl _state "
    "_transaction_is_active",
    "Connection": "_transaction _handle_dbapi_exception _is_autocommit_isolation",
    "Select": "_for_update_arg _propagate_attrs _independent_ctes _compile_options._for_refresh_state _with_options "
    "_compile_options._only_load_props",
    "attribute": "_extra_criteria",
    "options": "_sa_orm_load_options._populate_existing",
    "load": "_extra_criteria",
    "state": "_strong_obj",
    "events": "_event_descriptors after_begin._clslevel",
    "Flask": "_db",
    "asyncpg": "_transaction _started _handle_exception",
}
FASTAPI = {
    "Request": "_form",
    "Response": "_headers",
    "APIRoute": "dependant.dependencies dependant.call response_class.value",
}


def missing(names: dict[str, str], **objects: object) -> list[str]:
    found = []
    for owner, paths in names.items():
        for path in paths.split():
            try:
                attrgetter(path)(objects[owner])
            except AttributeError:
                found.append(f"{owner}.{path}")
    return found


def test_sqlalchemy_has_its_private_names() -> None:
    engine, selects = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool), []
    with orm.Session(engine) as session, session.begin() as transaction:
        Account.metadata.create_all(session.connection())
        session.add(account := Account(name="me"))
        session.flush()
        sqlalchemy.event.listen(session, "do_orm_execute", lambda state: selects.append(state))
        session.refresh(account)
        assert missing(
            SQLALCHEMY,
            Session=session,
            SessionTransaction=transaction,
            Connection=session.connection(),
            Select=selects[0].statement,
            attribute=Author.books,
            options=SimpleNamespace(**selects[0].local_execution_options),
            load=orm.Load(Author).lazyload(Author.books).context[0],
            state=sqlalchemy.inspect(account),
            events=orm.Session.dispatch,
            Flask=SQLAlchemy().session.session_factory(),
            asyncpg=AsyncAdapt_asyncpg_connection,
        ) == ([] if sqlalchemy.__version__.startswith("2.0.") else ["asyncpg._started"])
    assert of_sqlalchemy.entity_of(sqlalchemy.select(Account)) is Account.__mapper__, "plugin_subject"


@pytest.mark.parametrize("owner", ["Session", "SessionTransaction", "Select", "attribute", "state"])
def test_missing_private_name_of_sqlalchemy_is_refused(owner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def has_attribute(value: object, name: str) -> bool:
        return name != hidden and hasattr(value, name)

    monkeypatch.setattr(versions, "hasattr", has_attribute, raising=False)
    for hidden in re.findall(r"\b_\w+", SQLALCHEMY[owner]):
        with pytest.raises(ConfigError, match=hidden):
            of_sqlalchemy.check_names()


async def test_fastapi_has_its_private_names() -> None:
    app, router, requests = FastAPI(), APIRouter(), []

    def note(request: Request) -> None:
        requests.append(request)

    router.get("/")(lambda: None)
    app.include_router(router, dependencies=[Depends(note)])
    async with web_client(app) as web:
        await web.get("/")
    route = of_fastapi.route_of(requests[0])
    assert (response := JSONResponse({})).headers
    assert missing(FASTAPI, Request=requests[0], Response=response, APIRoute=route) == []
    of_fastapi.check_request(requests[0])
    assert list(of_fastapi.dependencies_of(requests[0])) == [note], "effective_route_context"
    assert of_fastapi.response_class_of(route) is JSONResponse


@pytest.mark.parametrize(("module", "names"), [(of_sqlalchemy, SQLALCHEMY), (of_fastapi, FASTAPI)])
def test_private_names_are_listed_and_used_in_their_files(module: ModuleType, names: dict[str, str]) -> None:
    def used_in(path: Path) -> set[str]:
        return set(re.findall(r'(?<!self)[."](_(?!internal)[a-z]\w*)', path.read_text()))

    listed, own = set(re.findall(r"\b_\w+", " ".join(names.values()))), Path(str(module.__file__))
    assert used_in(own) == listed
    files = {path for each in (of_fastapi, of_sqlalchemy) for path in Path(str(each.__file__)).parent.glob("*.py")}
    assert {path: found for path in files - {own} if (found := used_in(path) & listed)} == {}
