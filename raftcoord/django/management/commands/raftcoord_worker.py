"""The ``manage.py raftcoord_worker`` command, which runs undos and tasks in a dedicated process."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandError

from raftcoord import limits
from raftcoord.django import conf, runtime
from raftcoord.errors import RaftcoordError
from raftcoord.processes import daemon
from raftcoord.worker import function_names, import_application


class Command(BaseCommand):  # type: ignore[misc]
    help = "Runs raftcoord's undos and tasks until Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "modules",
            nargs="*",
            help="Extra modules to import. List those that define steps or tasks and are not imported by any view.",
        )
        parser.add_argument(
            "--threads",
            type=int,
            default=limits.WORKER_THREADS_DEFAULT,
            help="Number of threads that run tasks. Undo functions run in a separate pool of the same size.",
        )

    def handle(self, *_: Any, modules: list[str], threads: int, **__: Any) -> None:
        if not 1 <= threads <= limits.WORKER_THREADS_MAX:
            raise CommandError(f"--threads must be from 1 to {limits.WORKER_THREADS_MAX}")
        runtime.mark_as_dedicated_worker(threads)
        try:
            runtime.import_views()
            for name in modules:
                import_application(name)
            stop = daemon.install_stop_handlers()
            runtime.start(threads)
        except RaftcoordError as error:
            raise CommandError(str(error)) from None
        running = [*function_names(), *["resolver"] * conf.load().resolver]
        self.stdout.write(f"raftcoord worker ready: {', '.join(running) or 'no steps or tasks'}")
        self.stdout.flush()
        stop.wait()
        runtime.client().close()
