"""Renders a chart without a control plane."""

import json
import os
import shutil
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any, Final

import yaml

from tests.deploy.sandbox import output_of, skip_without

_DRY_RUN: Final = ("--dry-run=server", "--disable-openapi-validation", "--take-ownership", "--qps=1000")
_KINDS: Final = {
    "v1": "ConfigMap PersistentVolumeClaim Secret Service ServiceAccount",
    "apps/v1": "Deployment StatefulSet",
    "batch/v1": "CronJob Job",
    "cert-manager.io/v1": "Certificate",
    "networking.k8s.io/v1": "NetworkPolicy",
    "policy/v1": "PodDisruptionBudget",
    "rbac.authorization.k8s.io/v1": "Role RoleBinding",
}


def render_chart(release: str, chart: Path, *options: str, existing: Collection[str] = ()) -> dict[str, Any]:
    """Return the objects, keyed by KIND/NAME. Helm's `lookup` finds those in ``existing``, such as secrets/NAME."""
    skip_without("helm")
    with _serve(existing) as url, TemporaryDirectory() as cache:
        server = [*_DRY_RUN, f"--kube-apiserver={url}"] if existing else []
        command = ["helm", "template", release, str(chart), *options, *server]
        text = output_of(command, KUBECONFIG=os.devnull, KUBECACHEDIR=cache)
    objects = {}
    for each in filter(None, yaml.safe_load_all(text)):
        name = f"{each['kind']}/{each['metadata']['name']}"
        assert name not in objects, f"{name} exists twice"
        objects[name] = each
    return objects


def pod_specs(objects: dict[str, Any]) -> dict[str, Any]:
    specs = {name: each.get("spec", {}).get("jobTemplate", each).get("spec", {}) for name, each in objects.items()}
    return {name: each["template"]["spec"] for name, each in specs.items() if "template" in each}


def create_parent(chart: Path, directory: Path) -> Path:
    """Create the application's chart `shop`, which depends on ``chart``."""
    skip_without("helm")
    parent = Path(mkdtemp(dir=directory), "shop")
    output_of(["helm", "create", parent])
    shutil.copytree(chart, parent / "charts" / "raftcoord")
    return parent


@contextmanager
def _serve(existing: Collection[str]) -> Iterator[str]:
    """Serve the part of the Kubernetes API that a dry run reads, and yield its URL."""
    groups = [{"name": at.split("/")[0], "versions": [{"groupVersion": at, "version": "v1"}]} for at in _KINDS]
    responses: dict[str, object] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups[1:]},
    }
    for version, kinds in _KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds.split()]
        path = "/api/v1" if version == "v1" else f"/apis/{version}"
        responses[path] = {"groupVersion": version, "resources": resources}
    responses |= {f"/api/v1/namespaces/default/{each}": {"apiVersion": "v1", "kind": "Object"} for each in existing}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = responses.get(self.path.partition("?")[0], {})
            self.send_response_only(200 if body else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
