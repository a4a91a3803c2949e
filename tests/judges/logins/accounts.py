"""A database user whose password changes."""

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlsplit

from raftcoord.databases import drivers
from raftcoord.databases.protocols import LoginRefused, SqlError, Statement
from tests.support.until import until

SECRET: Final = "Hunter2"
"""Every password contains this."""


class Account:
    """A new user of the database at ``admin_url``. ``url`` has no password."""

    def __init__(self, admin_url: str) -> None:
        self.admin, self.parts = drivers.connect(admin_url), urlsplit(admin_url)
        self.user, self.password = f"user_{secrets.token_hex(4)}", ""
        self.url = f"{self.parts.scheme}://{self.user}@127.0.0.1:{self.parts.port}{self.parts.path}"
        self.is_postgresql = self.parts.scheme == "postgresql"

    def sql(self, text: str) -> list[Any]:
        return list(self.admin.execute(Statement(text, reads=text.startswith("SELECT"))).rows)

    def current_url(self) -> str:
        return self.url.replace("@", f":{quote(self.password, safe='')}@")

    def rotate(self) -> None:
        """Change the password, and end the user's connections."""
        self.password = f"{SECRET}@/?#:& ${{{secrets.token_hex(4)}}}"
        if self.is_postgresql:
            self.sql(f"ALTER USER {self.user} PASSWORD '{self.password}'")
            self.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{self.user}'")
        else:
            self.sql(f"ALTER USER {self.user} IDENTIFIED BY '{self.password}'")
            with suppress(SqlError):  # a connection may end by itself
                self.sql(f"KILL USER {self.user}")

    def needs_password(self) -> bool:
        try:
            drivers.connect(self.url).close()
        except LoginRefused:
            return True
        return False


@contextmanager
def open_account(admin_url: str) -> Iterator[Account]:
    account = Account(admin_url)
    with closing(account.admin):
        account.sql(f"CREATE USER {account.user}")
        if account.is_postgresql:
            account.sql(f"ALTER DATABASE {account.parts.path[1:]} OWNER TO {account.user}")
            rules = Path(account.sql("SELECT current_setting('hba_file')")[0][0])
            rules.write_text(f"host all {account.user} all scram-sha-256\n{rules.read_text()}")
            account.sql("SELECT pg_reload_conf()")
        else:
            account.sql(f"GRANT ALL ON *.* TO {account.user}")
        account.rotate()
        until(account.needs_password)
        yield account
