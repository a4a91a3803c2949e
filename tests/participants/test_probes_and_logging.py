"""``serve`` reports readiness and applies the log variables. The application's own log handlers take precedence."""

import io
import logging
import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stderr
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from raftcoord.config import Address
from raftcoord.participants.serve import serve
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.processes.ports import find_free_ports
from tests.support.new_process import NewProcess
from tests.support.until import until

pytest.importorskip("prometheus_client")
pytestmark = pytest.mark.slow("each test serves a participant in a new process")


def get_status(port: int, path: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status


def while_serving(probe: Callable[[int], Any], on_create: Callable[[], None] = lambda: None) -> Any:
    """Serve a participant whose nodes are down, and call ``probe`` with its metrics port."""
    config = write_local_config(Path.cwd())
    (port,) = find_free_ports(1)

    def create() -> SqliteParticipant:
        on_create()
        return SqliteParticipant(Path("bank.db"))

    def probe_and_stop() -> Any:
        try:
            until(lambda: get_status(port, "/metrics"))
            return probe(port)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(probe_and_stop)
        serve(create, "bank", config, metrics=Address("127.0.0.1", port))
        return result.result()


def probe_without_nodes() -> Any:
    return while_serving(lambda port: {path: get_status(port, path) for path in ("/ready", "/readyz", "/livez", "/")})


def log_a_line(variables: dict[str, str], own_format: str) -> str:
    """Return the first word of a warning as it is logged, or "" if it is filtered."""
    os.environ.update(variables)
    with redirect_stderr(io.StringIO()) as log:
        if own_format:
            logging.basicConfig(format=own_format)
        while_serving(lambda port: logging.getLogger("raftcoord.participants").warning("sample"))
    return next((line.split()[0] for line in log.getvalue().splitlines() if "sample" in line), "")


def configure_logging_in_factory() -> bool:
    os.environ["RAFTCOORD_LOG_LEVEL"] = "warning"
    log = io.StringIO()
    while_serving(
        lambda port: logging.getLogger("app").info("sample"),
        on_create=lambda: logging.basicConfig(stream=log, level=logging.INFO),
    )
    return "sample" in log.getvalue()


def configure_logging_while_serving() -> list[str]:
    """Configure logging as late as ``on_ready`` would, and return the logged lines."""
    os.environ["RAFTCOORD_LOG_FORMAT"] = "json"

    def configure(port: int) -> None:
        logging.basicConfig(format="own %(message)s", level=logging.DEBUG)
        logging.getLogger("app").debug("sample")
        logging.getLogger("raftcoord.participants").warning("sample")

    with redirect_stderr(io.StringIO()) as log:
        while_serving(configure)
    return [line for line in log.getvalue().splitlines() if "sample" in line]


def log_with_other_loggers() -> list[str]:
    """Return the lines in stderr of a logger with its own file, and of a library that logs at level INFO."""
    os.environ["RAFTCOORD_LOG_FORMAT"] = "json"
    logging.getLogger("app").addHandler(logging.FileHandler("app.log"))

    def write(port: int) -> None:
        logging.getLogger("app").warning("sample")
        logging.getLogger("httpx").info("GET /?api_key=sample")

    with redirect_stderr(io.StringIO()) as log:
        while_serving(write)
    return [line for line in log.getvalue().splitlines() if "sample" in line]


def test_logging_can_be_configured_while_serving(in_new_process: NewProcess) -> None:
    assert in_new_process(configure_logging_while_serving) == ["own sample", "own sample"]


def test_log_variables_add_no_lines_of_other_loggers(in_new_process: NewProcess) -> None:
    assert in_new_process(log_with_other_loggers) == []


def test_factory_can_configure_logging(in_new_process: NewProcess) -> None:
    assert in_new_process(configure_logging_in_factory) is True


def test_only_ready_fails_without_nodes(in_new_process: NewProcess) -> None:
    others = {"/readyz": 200, "/livez": 200, "/": 200}
    assert in_new_process(probe_without_nodes) == others | {"/ready": 503}


def test_log_format_applies_unless_logging_is_configured(in_new_process: NewProcess) -> None:
    assert in_new_process(log_a_line, {"RAFTCOORD_LOG_FORMAT": "json"}, "") == '{"time":'
    assert in_new_process(log_a_line, {"RAFTCOORD_LOG_FORMAT": "json"}, "own %(message)s") == "own"


@pytest.mark.nightly
def test_only_a_valid_log_level_changes_logging(in_new_process: NewProcess) -> None:
    assert in_new_process(log_a_line, {"RAFTCOORD_LOG_LEVEL": "error"}, "") == ""
    assert in_new_process(log_a_line, {"RAFTCOORD_LOG_LEVEL": "LOUD"}, "") == "sample"
    assert in_new_process(log_a_line, {}, "") == "sample"
