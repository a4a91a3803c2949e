"""A real Kubernetes API server with its controllers, and a substitute for the kubelet that runs pods in sandboxes."""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import shlex
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftcoord.processes.ports import find_free_ports
from tests.deploy.application import http_status
from tests.deploy.files import ENTRYPOINT, IMAGE_ENVIRONMENT
from tests.deploy.sandbox import PATH, Mount, Sandbox, Site, output_of, skip_without
from tests.support.until import until

BAD_TAG: Final = "missing"
"""A pod whose image has this tag does not start."""

_KUBECTL: Final = """#!/bin/sh
case " $* " in *" exec "*)
    while [ "$1" != exec ]; do shift; done
    pod=${{2#*/}}
    while [ "$1" != -- ]; do shift; done
    shift
    exec sh "{directory}/$pod.enter" "$@"
esac
exec {kubectl} "$@"
"""
"""The real kubectl, except for `exec`, which needs a kubelet."""


class RunningPod(NamedTuple):
    name: str
    sandbox: Sandbox
    grace_s: float


class Kubernetes:
    """A test cluster whose pods start, stop and receive files only during ``wait`` and ``script``."""

    def __init__(self, site: Site, application: Mount) -> None:
        skip_without("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
        self._site, self._application = site, application
        self._directory = directory = site.volume("control-plane")
        self._running: dict[str, RunningPod] = {}
        self.ready: dict[str, str] = {}
        """The image of each pod that is ready."""
        self.fewest_ready_nodes = 0
        self._environment = {
            "PATH": f"{directory}:{PATH}",
            "KUBECONFIG": str(directory / "config"),
            "KUBECACHEDIR": str(directory / "cache"),
        }
        (directory / "kubectl").write_text(_KUBECTL.format(directory=directory, kubectl=shutil.which("kubectl")))
        (directory / "kubectl").chmod(0o755)
        self._start_control_plane()

    def _start_control_plane(self) -> None:
        directory, token = self._directory, secrets.token_hex()
        client, peer, api = find_free_ports(3)
        etcd, peers = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
        output_of(["openssl", "genrsa", "-out", directory / "key", "2048"])
        (directory / "tokens").write_text(f"{token},admin,1,system:masters\n")
        server = {"server": f"https://127.0.0.1:{api}", "certificate-authority": f"{directory}/apiserver.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (directory / "config").write_text(json.dumps(config))
        self._spawn(
            f"etcd --data-dir={directory}/etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} "
            f"--listen-peer-urls={peers} --initial-advertise-peer-urls={peers} --initial-cluster=default={peers}"
        )
        self._spawn(
            f"kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 "
            f"--secure-port={api} --endpoint-reconciler-type=none --cert-dir={directory} "
            f"--token-auth-file={directory}/tokens --service-account-issuer=test "
            f"--service-account-key-file={directory}/key --service-account-signing-key-file={directory}/key"
        )
        until(lambda: self.kubectl("get", "--raw=/readyz"), "the API server is ready", 60)
        self._spawn(
            f"kube-controller-manager --kubeconfig={directory}/config --secure-port=0 --leader-elect=false "
            "--controllers=statefulset,deployment,replicaset,serviceaccount,job"
        )
        until(lambda: self.kubectl("get", "serviceaccount", "default"), "the controllers are running", 60)
        self.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")

    def _spawn(self, command: str) -> None:
        self._site.spawn(command.partition(" ")[0], *command.split())

    def kubectl(self, *arguments: str) -> str:
        return output_of(["kubectl", *arguments], None, **self._environment)

    def pod(self, prefix: str) -> Sandbox:
        return next(each.sandbox for each in self._running.values() if each.name.startswith(prefix))

    def script(self, directory: Path, text: str, code: int = 0) -> str:
        """Run shell commands while pods are kept up to date. Returns their output."""
        variables = {**self._environment, "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
        command = ["env", "-C", str(directory), *(f"{name}={value}" for name, value in variables.items())]
        process, log = self._site.spawn("script", "timeout", "600", *command, "sh", "-ec", text)
        self._site.stack.callback(process.wait)
        self._site.stack.callback(process.terminate)  # timeout passes the signal on to the shell's children
        self.wait(lambda: process.poll() is not None, text)
        assert process.returncode == code, log.read_text()
        return log.read_text()

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        def sync_and_check() -> bool:
            self._sync()
            return condition()

        until(sync_and_check, what, 90)

    def _sync(self) -> None:
        items = json.loads(self.kubectl("get", "pods,secrets,configmaps", "-o", "json"))["items"]
        pods = {each["metadata"]["uid"]: each for each in items if each["kind"] == "Pod"}
        data = {each["metadata"]["name"]: _data(each) for each in items if each["kind"] != "Pod"}
        for uid in self._running.keys() - pods.keys():
            deleted = self._running.pop(uid)
            (self._directory / f"{deleted.name}.enter").unlink()
            deleted.sandbox.stop(deleted.grace_s)
        self.ready = {}
        for uid, pod in pods.items():
            name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
            volumes = {each["name"]: self._volume(pod, each, data) for each in pod["spec"]["volumes"]}
            if uid not in self._running and not container["image"].endswith(BAD_TAG):
                self._running[uid] = self._start(pod, volumes, data)
            is_ready = uid in self._running and self._running[uid].sandbox.process.poll() is None and self._probe(pod)
            if is_ready:
                self.ready[name] = container["image"]
            if [each["status"] for each in pod["status"].get("conditions", ())] != [str(is_ready)]:
                status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
                patch = json.dumps({"metadata": {"uid": uid}, "status": status})
                self.kubectl("patch", "pod", name, "--subresource=status", "-p", patch)
        nodes = sum(bool(re.fullmatch(r"raftcoord-\d", name)) for name in self.ready)
        self.fewest_ready_nodes = min(self.fewest_ready_nodes, nodes)

    def _probe(self, pod: Any) -> bool:
        (container,) = pod["spec"]["containers"]
        if "readinessProbe" not in container:
            return True
        request = container["readinessProbe"].get("httpGet") or container["readinessProbe"]["tcpSocket"]
        (port,) = (each["containerPort"] for each in container["ports"] if each["name"] == request["port"])
        address = self._site.address(_host(pod))
        if request.get("scheme") == "HTTPS":
            return http_status(address, request["path"], port=port) == 200
        with suppress(OSError), closing(HTTPConnection(address, port, timeout=10)) as connection:
            connection.connect()
            if "path" not in request:
                return True
            connection.request("GET", request["path"])
            with connection.getresponse() as response:
                return response.status == 200
        return False

    def _volume(self, pod: Any, volume: Any, data: dict[str, dict[str, str]]) -> Path:
        group = pod["spec"]["securityContext"]["fsGroup"]
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        path = self._site.volume(claim or f"{pod['metadata']['uid']}-{volume['name']}")
        os.chown(path, 0, group)
        path.chmod(0o2775)
        if source := volume.get("secret") or volume.get("configMap"):
            files = data[source.get("secretName") or source["name"]]
            if "items" in source:
                files = {each["path"]: files[each["key"]] for each in source["items"]}
            _project(path, files, source["defaultMode"])
        return path

    def _start(self, pod: Any, volumes: dict[str, Path], data: dict[str, dict[str, str]]) -> RunningPod:
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        is_application = "/shop:" in container["image"]
        environment = {} if is_application else dict(IMAGE_ENVIRONMENT)

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], text)

        for each in container.get("envFrom", ()):
            environment |= data[each["secretRef"]["name"]]
        for each in container.get("env", ()):
            field = each.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath", "").removeprefix("metadata.")
            environment[each["name"]] = pod["metadata"][field] if field else expand(each["value"])
        mounts = [
            Mount(
                volumes[each["name"]] / expand(each.get("subPathExpr") or each.get("subPath", "")),
                each["mountPath"],
                each.get("readOnly", False),
            )
            for each in container["volumeMounts"]
            if each["mountPath"] != "/tmp"  # every sandbox has one
        ]
        command = [expand(word) for word in (*container.get("command", ENTRYPOINT), *container.get("args", ()))]
        user = pod["spec"]["securityContext"]["runAsUser"]
        directory = self._application.target if is_application else "/"
        sandbox = self._site.start(_host(pod), command, user, environment, [*mounts, self._application], directory)
        # Until the user has changed, the sandbox may not have its mounts.
        until(lambda: Path(f"/proc/{sandbox.pid}").stat().st_uid == user, f"{name} starts")
        for target in (name, pod["metadata"]["labels"]["app.kubernetes.io/name"]):  # the pod and its deployment
            (self._directory / f"{target}.enter").write_text(f'exec {shlex.join(sandbox.enter)} "$@"\n')
        return RunningPod(name, sandbox, pod["spec"]["terminationGracePeriodSeconds"])


def _host(pod: Any) -> str:
    return ".".join(filter(None, (pod["metadata"]["name"], pod["spec"].get("subdomain"))))


def _data(item: Any) -> dict[str, str]:
    is_secret = item["kind"] == "Secret"
    return {key: base64.b64decode(value).decode() if is_secret else value for key, value in item["data"].items()}


def _project(volume: Path, files: dict[str, str], mode: int) -> None:
    """Update a volume as the kubelet does: each file is a link through ``..data``, which is replaced atomically."""
    if files == {path.name: path.read_text() for path in volume.glob("..data/*")}:
        return
    version = volume / f"..{secrets.token_hex(4)}"
    version.mkdir()
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(mode)
    (volume / "..new").symlink_to(version.name)
    (volume / "..new").replace(volume / "..data")
    for name in files:
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"..data/{name}")
