"""The ``manage.py raftcoord_worker`` command, which runs undos and tasks in a dedicated process."""

from __future__ import annotations

import threading
from argparse import ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandError

from raftcoord import limits
from raftcoord.config import Address
from raftcoord.django import conf, runtime
from raftcoord.errors import RaftcoordError
from raftcoord.processes import daemon
from raftcoord.worker import function_names, import_application, serve_metrics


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
        parser.add_argument(
            "--once", action="store_true", help="Run the jobs that are due, delete expired rows, and exit."
        )
        parser.add_argument(
            "--metrics",
            metavar="HOST:PORT",
            help="Serve metrics for Prometheus at this address, such as 127.0.0.1:9464.",
        )

    def handle(self, *_: Any, modules: list[str], threads: int, once: bool, metrics: str | None, **__: Any) -> None:
        if not 1 <= threads <= limits.WORKER_THREADS_MAX:
            raise CommandError(f"--threads must be from 1 to {limits.WORKER_THREADS_MAX}")
        if once and metrics is not None:
            raise CommandError("--metrics requires a worker that keeps running; omit --once")
        if not once:
            runtime.mark_as_dedicated_worker(threads)
        try:
            runtime.import_views()
            for name in modules:
                import_application(name)
            # A scheduler may reach --once through a view, and only the main thread can handle signals.
            is_main = threading.current_thread() is threading.main_thread()
            stop = daemon.install_stop_handlers() if is_main or not once else threading.Event()
            if once:
                runtime.run_once(threads, stop)
                return
            options, address = conf.load(), None if metrics is None else Address.parse(metrics)
            with serve_metrics(address, options.resource(options.home)):
                runtime.start(threads)
                running = [*function_names(), *["resolver"] * options.resolver]
                self.stdout.write(f"raftcoord worker ready: {', '.join(running) or 'no steps or tasks'}")
                self.stdout.flush()
                stop.wait()
        except RaftcoordError as error:
            raise CommandError(str(error)) from None
        runtime.client().close()
