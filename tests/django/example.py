"""A copy of the Django shop of docs/examples, whose commands run in their own processes."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raftcoord.tools.database_servers import DatabaseServer
from tests.support.paths import ROOT, program_environment

SOURCE = ROOT / "docs" / "examples" / "django_shop"


class Example:
    """A temporary copy of the example shop. Keyword arguments override its Django settings."""

    def __init__(self, directory: Path, **settings: object) -> None:
        self.path = Path(
            shutil.copytree(SOURCE, directory / "project", ignore=shutil.ignore_patterns("*.db*", "raftcoord-data"))
        )
        self.environment = {name: value for name, value in program_environment().items() if name != "PGHOST"}
        self.append("settings", "".join(f"{name} = {value!r}\n" for name, value in settings.items()))

    def append(self, module: str, code: str) -> None:
        with (self.path / "shop" / f"{module}.py").open("a") as file:
            file.write(f"\n{code}\n")

    def run(self, *arguments: str) -> str:
        """Run Python with these arguments, assert that it succeeds, and return its output."""
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.path,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def migrate(self) -> None:
        for alias in ("default", "stock"):
            self.run("manage.py", "migrate", "--database", alias)


def entry(server: DatabaseServer, name: str) -> dict[str, Any]:
    """Return the DATABASES entry for a database on ``server``."""
    url = urlsplit(server.url())
    engine = f"django.db.backends.{server.database.django}"
    return {"ENGINE": engine, "NAME": name, "USER": url.username, "HOST": url.hostname, "PORT": url.port}
