"""The settings and tables of a service, and its gunicorn process."""

import logging
import os
import signal
import sys
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

ORDERS, STOCK, PAYMENT = NAMES = ("orders", "stock", "payment")
SEPARATE, JOINED = "separate", "joined"
MIGRATIONS_APP: Final = "drill_shop"


class InstanceJob(NamedTuple):
    """The settings of one instance of ``service``.

    Attributes:
        cluster: The entries of the RAFTCOORD setting that select the cluster and the resolver.
        urls: The base URL of each service, keyed by name.
        directory: The directory that contains MIGRATIONS_APP, or "" if the service has no migrations.
    """

    service: str
    database_url: str
    cluster: dict[str, Any]
    urls: dict[str, str]
    port: int
    workers: int
    threads: int = 1
    directory: str = ""


def build_schema(items: range) -> tuple[str, ...]:
    """Return the statements that create a service's tables, with one row for each of ``items``."""
    return (
        "CREATE TABLE entries (id SERIAL PRIMARY KEY, ref TEXT)",
        "CREATE TABLE items (id INTEGER PRIMARY KEY, sold INTEGER)",
        f"INSERT INTO items SELECT generate_series({items.start}, {items.stop - 1}), 0",
    )


def configure_django(job: InstanceJob) -> None:
    from django.conf import settings

    for name in [name for name in os.environ if name.startswith("RAFTCOORD_")]:  # they can refer to a real cluster
        del os.environ[name]
    apps = ["raftcoord.django"]
    if job.directory:
        sys.path.insert(0, job.directory)
        apps.append(MIGRATIONS_APP)
    url = urlsplit(job.database_url)
    login = {"USER": url.username, "PASSWORD": url.password or "", "HOST": url.hostname, "PORT": url.port}
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": job.service, "CONN_MAX_AGE": None, **login}
    logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(message)s")
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": database},
        INSTALLED_APPS=apps,
        INSTANCE=job,
        LOGGING_CONFIG=None,  # Django's own configuration would hide the errors
        RAFTCOORD={**job.cluster, "DATABASES": {"default": job.service}},
        ROOT_URLCONF=f"{__package__}.views",
    )


def serve_service(job: InstanceJob, **options: Any) -> None:
    """Run a service under gunicorn. ``options`` are further gunicorn settings."""
    from django.core.wsgi import get_wsgi_application
    from django.urls import resolve
    from gunicorn.app.base import BaseApplication  # type: ignore[import-untyped]

    class Server(BaseApplication):  # type: ignore[misc]
        def load_config(self) -> None:
            self.cfg.set("bind", f"127.0.0.1:{job.port}")
            self.cfg.set("workers", job.workers)
            self.cfg.set("threads", job.threads)
            self.cfg.set("loglevel", "warning")
            for name, value in options.items():
                self.cfg.set(name, value)
            if "control_socket_disable" in self.cfg.settings:  # all instances would share one socket file
                self.cfg.set("control_socket_disable", True)

        def load(self) -> Any:
            application = get_wsgi_application()
            resolve("/health")  # imports the views before the first request
            return application

    configure_django(job)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # a drill's programs start with it blocked
    Server().run()
