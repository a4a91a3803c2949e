"""The processes of the drill's shop: gunicorn, ``migrate`` and the participant. They use only the public API."""

import gc
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve
from raftcoord.tools.django_services.server import InstanceJob, configure_django, serve_service

RESERVE_S: Final = 0.05
"""How long the participant takes for an order, so that concurrent orders wait in its queue."""
RECYCLE: Final = "recycle"
"""The content of a worker's file that makes it reach gunicorn's ``max_requests`` with its next request."""


def locate_worker_files(job: InstanceJob) -> Path:
    """Return the directory with one file for each of an instance's gunicorn workers, named by its process id."""
    return Path(job.directory, f"workers-{job.port}")


def serve_site(job: InstanceJob) -> None:
    """Run a service with workers that the drill can list and recycle."""
    directory = locate_worker_files(job)
    directory.mkdir(exist_ok=True)

    def limit_requests(worker: Any, request: Any) -> None:
        if (directory / str(os.getpid())).read_text() == RECYCLE:
            worker.max_requests = 1

    serve_service(
        job,
        loglevel="info",
        preload_app=True,
        # Without this, workers that exit together would fill a small machine's cores with garbage collection.
        when_ready=lambda server: gc.freeze(),
        post_worker_init=lambda worker: (directory / str(os.getpid())).touch(),
        child_exit=lambda server, worker: (directory / str(worker.pid)).unlink(missing_ok=True),
        pre_request=limit_requests,
    )


def migrate(job: InstanceJob) -> None:
    """Run ``manage.py migrate`` for a service."""
    from django.core.management import execute_from_command_line

    configure_django(job)
    sys.argv = ["manage.py", "migrate", "--skip-checks"]
    execute_from_command_line()


class Points(DatabaseParticipant):
    """Grants loyalty points for an order."""

    schema = ("CREATE TABLE IF NOT EXISTS entries (ref text, is_confirmed boolean)",)

    def reserve(self, connection: Any, payload: Any) -> None:
        time.sleep(RESERVE_S)
        connection.execute("INSERT INTO entries VALUES (%s, false)", [payload["ref"]])

    def confirm(self, connection: Any, payload: Any) -> None:
        connection.execute("UPDATE entries SET is_confirmed = true WHERE ref = %s", [payload["ref"]])

    def cancel(self, connection: Any, payload: Any) -> None:
        connection.execute("DELETE FROM entries WHERE ref = %s", [payload["ref"]])


def serve_points(job: InstanceJob) -> None:
    """Run an instance of the participant."""
    serve(lambda: Points(job.service, job.database_url), job.service, Config.load(job.cluster["CONFIG"]))
