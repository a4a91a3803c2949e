"""gunicorn's configuration for both services."""

from typing import Any

control_socket_disable = True  # by default, all instances would share one socket in the home directory


def post_worker_init(worker: Any) -> None:
    """Start the Flask service's participant after the fork. The FastAPI service starts its own in the lifespan."""
    if "flask_service" in worker.app.app_uri:
        from tests.judges.participants.web_stacks.flask_service import start_participant

        start_participant()
