"""In Django, raftcoord's own connections get their login from the backend."""

import threading
from contextlib import closing

import pytest

from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.tools.database_servers import DatabaseServer
from tests.judges.logins.accounts import open_account
from tests.judges.logins.shops import set_up_django
from tests.support.new_process import NewProcess


def connect_after_rotation(url: str) -> str:
    with open_account(url) as account:
        set_up_django(account, lambda: {"password": account.password}, account.password)
        from raftcoord.django import conf

        own_url = conf.load().url("default")
        account.rotate()
        with closing(drivers.connect(own_url)):
            return "connected"


def connect_with_tenant_backend(url: str) -> str:
    """The backend's login belongs to the current request, and then to another database."""
    with open_account(url) as account:
        request, other = threading.local(), dict[str, str]()
        request.login = {"user": "tenant", "password": "other"}
        set_up_django(account, lambda: other or request.login, account.password)
        from raftcoord.django import conf

        drivers.connect(conf.load().url("default")).close()
        other.update(request.login, dbname="tenant")
        with closing(drivers.connect(conf.load().url("default"))):
            return "connected"


def connect_with_two_users(url: str, names: list[str]) -> list[str]:
    """The backend returns each of the named users in turn. Return the users of raftcoord's connections."""
    with open_account(url) as account, open_account(url) as other:
        accounts, login, used = {"written": account, "other": other}, dict[str, str](), []
        set_up_django(account, lambda: login, account.password)
        from raftcoord.django import conf

        for name in names:
            login.update(user=accounts[name].user, password=accounts[name].password)
            with closing(drivers.connect(conf.load().url("default"))) as session:
                ((user,),) = execute(session, "SELECT current_user", reads=True).rows
            used.append("written" if user == account.user else "other")
        return used


@pytest.mark.slow("it starts Django twice")
def test_only_a_rotation_replaces_the_written_user(in_new_process: NewProcess, own_postgresql: DatabaseServer) -> None:
    assert in_new_process(connect_with_two_users, own_postgresql, ["other"]) == ["written"]
    rotation = ["written", "other"]
    assert in_new_process(connect_with_two_users, own_postgresql, rotation) == rotation


@pytest.mark.slow("it starts Django twice")
def test_backend_supplies_current_password(in_new_process: NewProcess, own_postgresql: DatabaseServer) -> None:
    assert in_new_process(connect_after_rotation, own_postgresql) == "connected"
    assert in_new_process(connect_with_tenant_backend, own_postgresql) == "connected"


@pytest.mark.nightly
def test_mysql_backend_supplies_current_password(in_new_process: NewProcess, own_mariadb: DatabaseServer) -> None:
    assert in_new_process(connect_after_rotation, own_mariadb) == "connected"
