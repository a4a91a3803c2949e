"""``manage.py raftcoord``: the command line, with the cluster and the databases of the project."""

import os
from argparse import ArgumentParser
from importlib.metadata import entry_points
from typing import Any

from django.core.management import BaseCommand, CommandError

from raftcoord.api import environment
from raftcoord.django import conf
from raftcoord.errors import RaftcoordError, Unavailable
from raftcoord.tls.keyring import CREDENTIALS_ENV_VAR


class Command(BaseCommand):  # type: ignore[misc]
    help = "Runs a raftcoord command, such as `job ls`, with this project's cluster and databases."

    def run_from_argv(self, argv: list[str]) -> None:
        """Forward the arguments to the raftcoord CLI, except those that Django has already applied."""
        applied = ArgumentParser(add_help=False, allow_abbrev=False)
        applied.add_argument("--settings")
        applied.add_argument("--pythonpath")
        try:
            os.environ.update(_cli_environment(conf.load()))
        except RaftcoordError as error:
            self.stderr.write(f"error: {error}")
            raise SystemExit(5 if isinstance(error, Unavailable) else 2) from None
        # The CLI is in a higher layer, so load it through its entry point instead of importing it.
        main = entry_points(group="console_scripts")["raftcoord"].load()
        main(applied.parse_known_args(argv[2:])[1], "manage.py raftcoord")

    def handle(self, *_: Any, **__: Any) -> None:
        raise CommandError("call_command is not supported; in Python, use raftcoord.django.client()")


def _cli_environment(options: conf.AppSettings) -> dict[str, str]:
    return {
        environment.URL: options.cluster_url,
        environment.CONFIG: "" if options.cluster_url else str(options.config or options.directory),
        environment.RESOURCES: environment.format_resource_urls(options.urls()),
        **({CREDENTIALS_ENV_VAR: str(options.credentials)} if options.credentials else {}),
    }
