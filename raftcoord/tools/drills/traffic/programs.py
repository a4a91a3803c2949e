"""The processes of the drill's shop: gunicorn, ``migrate`` and the participant. They use only the public API."""

import gc
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve

RESERVE_S: Final = 0.05
"""How long the participant takes for an order, so that concurrent orders wait in its queue."""
RECYCLE: Final = "recycle"
"""The content of a worker's file that makes it reach gunicorn's ``max_requests`` with its next request."""


class InstanceJob(NamedTuple):
    """The settings of one instance of ``service``. ``directory`` contains the Django app with the migrations."""

    service: str
    directory: str
    config: str
    database_url: str
    gateway_url: str
    port: int
    workers: int

    @property
    def worker_directory(self) -> Path:
        """The directory with one file for each gunicorn worker, named by its process id."""
        return Path(self.directory, f"workers-{self.port}")


def _configure_django(job: InstanceJob) -> None:
    from django.conf import settings

    sys.path.insert(0, job.directory)
    url = urlsplit(job.database_url)
    login = {"USER": url.username, "PASSWORD": url.password or "", "HOST": url.hostname, "PORT": url.port}
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": job.service, "CONN_MAX_AGE": None, **login}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": database},
        GATEWAY_URL=job.gateway_url,
        INSTALLED_APPS=["raftcoord.django", "drill_shop"],
        LOGGING={
            "version": 1,
            "disable_existing_loggers": False,
            "formatters": {"timed": {"format": "%(asctime)s %(process)d %(levelname)s %(message)s"}},
            "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "timed"}},
            "root": {"handlers": ["stderr"]},
        },
        RAFTCOORD={"CONFIG": job.config, "DATABASES": {"default": job.service}, "RESOLVER": True},
        ROOT_URLCONF="raftcoord.tools.drills.traffic.views",
    )


def serve_site(job: InstanceJob) -> None:
    """Run a service under gunicorn, with synchronous workers."""
    from django.core.wsgi import get_wsgi_application
    from django.urls import resolve
    from gunicorn.app.base import BaseApplication  # type: ignore[import-untyped]

    def add_worker(worker: Any) -> None:
        job.worker_directory.mkdir(exist_ok=True)
        (job.worker_directory / str(os.getpid())).touch()

    def remove_worker(server: Any, worker: Any) -> None:
        (job.worker_directory / str(worker.pid)).unlink(missing_ok=True)

    def limit_requests(worker: Any, request: Any) -> None:
        if (job.worker_directory / str(os.getpid())).read_text() == RECYCLE:
            worker.max_requests = 1

    class Site(BaseApplication):  # type: ignore[misc]
        def load_config(self) -> None:
            self.cfg.set("bind", f"127.0.0.1:{job.port}")
            self.cfg.set("workers", job.workers)
            self.cfg.set("preload_app", True)
            self.cfg.set("post_worker_init", add_worker)
            self.cfg.set("child_exit", remove_worker)
            self.cfg.set("pre_request", limit_requests)
            if "control_socket_disable" in self.cfg.settings:  # all instances would share one socket file
                self.cfg.set("control_socket_disable", True)

        def load(self) -> Any:
            application = get_wsgi_application()
            resolve("/health")  # imports the views once, before the workers are forked
            gc.freeze()  # or workers that exit together would fill a small machine's cores with garbage collection
            return application

    _configure_django(job)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # a drill's programs start with it blocked
    Site().run()


def migrate(job: InstanceJob) -> None:
    """Run ``manage.py migrate`` for a service."""
    from django.core.management import execute_from_command_line

    _configure_django(job)
    sys.argv = ["manage.py", "migrate", "--skip-checks"]
    execute_from_command_line()


class Points(DatabaseParticipant):
    """Grants loyalty points for an order."""

    schema = ("CREATE TABLE IF NOT EXISTS entries (order_id int, is_confirmed boolean)",)

    def reserve(self, connection: Any, payload: Any) -> None:
        time.sleep(RESERVE_S)
        connection.execute("INSERT INTO entries VALUES (%s, false)", [payload["order"]])

    def confirm(self, connection: Any, payload: Any) -> None:
        connection.execute("UPDATE entries SET is_confirmed = true WHERE order_id = %s", [payload["order"]])

    def cancel(self, connection: Any, payload: Any) -> None:
        connection.execute("DELETE FROM entries WHERE order_id = %s", [payload["order"]])


def serve_points(job: InstanceJob) -> None:
    """Run an instance of the participant."""
    serve(lambda: Points(job.service, job.database_url), job.service, Config.load(job.config))
