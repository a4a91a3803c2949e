"""A substitute for the kubelets, which runs the scheduled pods in sandboxes."""

import base64
import os
import re
import secrets
import shlex
import shutil
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.deploy.application import http_status
from tests.deploy.control_plane import ControlPlane
from tests.deploy.files import ENTRYPOINT, IMAGE_ENVIRONMENT
from tests.deploy.sandbox import Mount, Sandbox, Site
from tests.support.until import until

BAD_TAG: Final = "broken"
"""A node whose image has this tag does not start. Other containers do."""

MISSING_TAG: Final = "mistyped"
"""No container with this tag starts."""

ASSIGNED_USER: Final = 1000680000
"""The user and group of a pod that sets none, as on OpenShift."""

_KUBECTL: Final = """#!/bin/sh
case " $* " in
*" exec "*)
    while [ "$1" != exec ]; do shift; done
    while shift; [ "$1" != -- ]; do
        case $1 in
        -c) shift; container=.$1;;
        -i) ;;
        *) pod=${{1#*/}}
        esac
    done
    shift
    exec sh "{directory}/$pod$container.enter" "$@"
esac
exec {kubectl} "$@"
"""
"""The real kubectl, except for `exec`, which needs a kubelet."""

_Files = dict[str, dict[str, str]]
"""The files of each Secret and ConfigMap, keyed by KIND/NAME."""


class RunningPod(NamedTuple):
    name: str
    sandboxes: list[Sandbox]
    restarts: Counter[int]


class Kubernetes(ControlPlane):
    """A test cluster whose pods start, stop and receive files only during ``wait`` and ``script``."""

    def __init__(self, site: Site, application: Mount) -> None:
        super().__init__(site)
        self._application, directory = application, self.directory
        self._disks = site.volume("disks")
        self._running: dict[str, RunningPod] = {}
        self._initializers: dict[str, dict[str, Sandbox]] = {}
        self._services: dict[str, Any] = {}
        self._entrances: dict[str, Sandbox] = {}
        self._reported: dict[str, Any] = {}
        self._claims: dict[str, Any] = {}
        self.releases: dict[str, Path] = {}
        """The source code in the images that do not contain this release, keyed by image."""
        self.ready: dict[str, str] = {}
        """The image of each pod that is ready."""
        self.fewest_ready_nodes = 0
        self.down: set[str] = set()
        """The pods whose containers are killed, and do not start again."""
        (directory / "kubectl").write_text(_KUBECTL.format(directory=directory, kubectl=shutil.which("kubectl")))
        (directory / "kubectl").chmod(0o755)
        for number in range(7):
            site.address(f"raftcoord-{number}.raftcoord")

    def pod(self, prefix: str) -> Sandbox:
        """Return the first container of a pod."""
        return next(each.sandboxes[0] for each in self._running.values() if each.name.startswith(prefix))

    def claim(self, name: str) -> Path:
        return self._disks / str(self._claims[name]["metadata"]["uid"])

    def script(self, directory: Path, text: str, code: int = 0) -> str:
        """Run shell commands while pods are kept up to date. Returns their output."""
        variables = {**self.environment, "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
        command = ["env", "-C", str(directory), *(f"{name}={value}" for name, value in variables.items())]
        process, log = self._site.spawn("script", "timeout", "600", *command, "sh", "-ec", text)
        self._site.stack.callback(process.wait)
        self._site.stack.callback(process.terminate)  # timeout passes the signal on to the shell's children
        self.wait(lambda: process.poll() is not None, text)
        assert process.returncode == code, f"{text}\n{log.read_text()}"
        return log.read_text()

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        def sync_and_check() -> bool:
            time.sleep(0.4)  # leave the processors to the pods
            self._sync()
            return condition()

        until(sync_and_check, what, 90)

    def _sync(self) -> None:
        pods = {each["metadata"]["uid"]: each for each in self.listed("pods?fieldSelector=spec.nodeName!=").values()}
        self._claims, self._services = self.listed("persistentvolumeclaims"), self.listed("services")
        for claim in self._claims.values():
            self.provision(claim)
        data = {f"configMap/{name}": each.get("data", {}) for name, each in self.listed("configmaps").items()}
        data["configMap/kube-root-ca.crt"] = {"ca.crt": (self.directory / "apiserver.crt").read_text()}
        for name, each in self.listed("secrets?fieldSelector=type!=helm.sh/release.v1").items():
            data[f"secret/{name}"] = {key: base64.b64decode(value).decode() for key, value in each["data"].items()}
        for uid in self._running.keys() - pods.keys():
            self._stop(uid, 0)
            del self._running[uid]
        ready = {}
        for uid, pod in pods.items():
            name, is_deleted = pod["metadata"]["name"], "deletionTimestamp" in pod["metadata"]
            phase = pod["status"]["phase"]
            if is_deleted or name in self.down:
                self._stop(uid, pod["metadata"].get("deletionGracePeriodSeconds", 0))
            if phase not in ("Succeeded", "Failed"):
                phase = "Failed" if is_deleted else phase if name in self.down else self._run(pod, data)
                is_alive = phase == "Running" and all(
                    each.process.poll() is None for each in self._running[uid].sandboxes
                )
                if is_alive and self._probe(pod):
                    ready[name] = pod["spec"]["containers"][0]["image"]
                self._report(pod, phase, is_ready=name in ready)
            if is_deleted:
                self.request("DELETE", f"pods/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        self.ready = ready
        nodes = sum(bool(re.fullmatch(r"raftcoord-\d", name)) for name in ready)
        self.fewest_ready_nodes = min(self.fewest_ready_nodes, nodes)

    def _stop(self, uid: str, grace_s: float) -> None:
        for sandbox in self._initializers.pop(uid, {}).values():
            sandbox.stop(0)
        if pod := self._running.get(uid):
            self.ready = {name: image for name, image in self.ready.items() if name != pod.name}
            for name, sandbox in self._entrances.items():
                if sandbox in pod.sandboxes:  # another process may get its PID
                    (self.directory / f"{name}.enter").unlink(missing_ok=True)
            for sandbox in pod.sandboxes:
                sandbox.stop(grace_s)

    def _report(self, pod: Any, phase: str, *, is_ready: bool) -> None:
        uid, name = pod["metadata"]["uid"], pod["metadata"]["name"]
        status: dict[str, Any] = {"phase": phase, "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        if running := self._running.get(uid):  # the job controller counts the restarts
            status["containerStatuses"] = [
                {"name": each["name"], "restartCount": running.restarts[number]}
                for number, each in enumerate(pod["spec"]["containers"])
            ]
        if self._reported.get(uid) != status:
            self.request("PATCH", f"pods/{name}/status", {"metadata": {"uid": uid}, "status": status})
            self._reported[uid] = status

    def _run(self, pod: Any, data: _Files) -> str:
        """Update the pod's volumes, start its containers if needed, and return its phase."""
        uid, name, spec = pod["metadata"]["uid"], pod["metadata"]["name"], pod["spec"]
        volumes = {each["name"]: self._volume(pod, each, data) for each in spec.get("volumes", ())}
        if uid not in self._running:
            first = spec["containers"][0]
            bad_tags = (MISSING_TAG, BAD_TAG) if first["name"] == "node" else MISSING_TAG
            if (
                None in volumes.values()
                or first["image"].endswith(bad_tags)
                or not self._initialize(pod, volumes, data)
            ):
                return "Pending"
            sandboxes = [self._start(pod, each, volumes, data) for each in spec["containers"]]
            self._running[uid] = RunningPod(name, sandboxes, Counter())
        sandboxes = self._running[uid].sandboxes
        for number, container in enumerate(spec["containers"]):
            if (code := sandboxes[number].process.poll()) is not None:
                if spec["restartPolicy"] == "Never" or (spec["restartPolicy"], code) == ("OnFailure", 0):
                    return "Failed" if code else "Succeeded"
                if _may_restart(sandboxes[number]):
                    sandboxes[number] = self._start(pod, container, volumes, data)
                    self._running[uid].restarts[number] += 1
        return "Running"

    def _initialize(self, pod: Any, volumes: dict[str, Any], data: _Files) -> bool:
        """Run the init containers one at a time. Returns whether all have succeeded."""
        started = self._initializers.setdefault(pod["metadata"]["uid"], {})
        for container in pod["spec"].get("initContainers", ()):
            sandbox = started.get(container["name"])
            if sandbox is None or (sandbox.process.poll() and _may_restart(sandbox)):
                sandbox = started[container["name"]] = self._start(pod, container, volumes, data)
            if sandbox.process.poll() != 0:
                return False
        return True

    def _host(self, pod: Any) -> str:
        """Return the pod's DNS name. Outside a StatefulSet, that is the name of a headless Service that selects it."""
        if "subdomain" in pod["spec"]:
            return f"{pod['metadata']['name']}.{pod['spec']['subdomain']}"
        for name, service in self._services.items():
            spec = service["spec"]
            if spec["clusterIP"] == "None" and spec["selector"].items() <= pod["metadata"]["labels"].items():
                return name
        return str(pod["metadata"]["name"])

    def _probe(self, pod: Any) -> bool:
        container = pod["spec"]["containers"][0]
        if "readinessProbe" not in container:
            return True
        request = container["readinessProbe"].get("httpGet") or container["readinessProbe"]["tcpSocket"]
        (port,) = (each["containerPort"] for each in container["ports"] if each["name"] == request["port"])
        address = self._site.address(self._host(pod))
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

    def _volume(self, pod: Any, volume: Any, data: _Files) -> Path | None:
        """Create or update a volume. Returns None if its source is missing."""
        if name := volume.get("persistentVolumeClaim", {}).get("claimName"):
            if name not in self._claims:
                return None
            path = self.claim(name)
        else:
            path = self._disks / f"{pod['metadata']['uid']}-{volume['name']}"
        path.mkdir(exist_ok=True)
        os.chown(path, 0, pod["spec"]["securityContext"].get("fsGroup", ASSIGNED_USER))
        path.chmod(0o2775)
        if not (settings := volume.get("secret") or volume.get("configMap") or volume.get("projected")):
            return path
        files: dict[str, str] = {}
        for source in settings.get("sources", [volume]):
            ((kind, each),) = (item for item in source.items() if item[0] != "name")
            if kind == "serviceAccountToken":
                files["token"] = (path / "token").read_text() if (path / "token").exists() else self._new_token(pod)
            elif kind == "downwardAPI":
                files["namespace"] = "default"
            elif (found := data.get(f"{kind}/{each.get('secretName') or each['name']}")) is not None:
                paths = {item["key"]: item["path"] for item in each.get("items", ())} or {key: key for key in found}
                files |= {paths[key]: text for key, text in found.items() if key in paths}
            elif not each.get("optional"):
                return None
        if "configMap" in volume:
            files = {key: text.replace("0.0.0.0", self._site.address(self._host(pod))) for key, text in files.items()}
        _project(path, files, settings["defaultMode"])
        return path

    def _new_token(self, pod: Any) -> str:
        path = f"serviceaccounts/{pod['spec']['serviceAccountName']}/token"
        return str(self.request("POST", path, {"spec": {}})["status"]["token"])

    def _start(self, pod: Any, container: Any, volumes: dict[str, Any], data: _Files) -> Sandbox:
        is_application = any(name in container["image"] for name in ("/shop:", "/bank:"))
        environment = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self.port)}
        environment |= {} if is_application else IMAGE_ENVIRONMENT

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], text)

        for each in container.get("envFrom", ()):
            environment |= data.get(f"secret/{each['secretRef']['name']}", {})
        for each in container.get("env", ()):
            field = each.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath", "").removeprefix("metadata.")
            environment[each["name"]] = pod["metadata"][field] if field else expand(each.get("value", ""))
            if each.get("value") == "0.0.0.0":
                environment[each["name"]] = self._site.address(self._host(pod))
        mounts = [
            Mount(
                volumes[each["name"]] / expand(each.get("subPathExpr") or each.get("subPath", "")),
                each["mountPath"],
                each.get("readOnly", False),
            )
            for each in container.get("volumeMounts", ())
            if each["mountPath"] != "/tmp"  # every sandbox has one
        ]
        if release := self.releases.get(container["image"]):
            mounts += [Mount((release / name).resolve(), f"/opt/release/{name}") for name in ("raftcoord", "cli")]
            environment["PYTHONPATH"] = "/opt/release:/opt/release/cli"
        command = [expand(word) for word in (*container.get("command", ENTRYPOINT), *container.get("args", ()))]
        user = pod["spec"]["securityContext"].get("runAsUser", ASSIGNED_USER)
        directory = self._application.target if is_application else "/"
        sandbox = self._site.start(self._host(pod), command, user, environment, [*mounts, self._application], directory)
        # Until the user has changed, the sandbox may not have its mounts.
        until(lambda: sandbox.process.poll() is not None or Path(f"/proc/{sandbox.pid}").stat().st_uid == user)
        output = self.directory / f"{pod['metadata']['name']}.{container['name']}.output"
        output.unlink(missing_ok=True)
        output.symlink_to(sandbox.log)
        enter = "false"
        with suppress(OSError, ValueError):  # the process has ended
            enter = shlex.join(sandbox.enter)
        for target in (pod["metadata"]["name"], pod["metadata"]["labels"]["app.kubernetes.io/name"]):
            for name in [f"{target}.{container['name']}"] + [target] * (container is pod["spec"]["containers"][0]):
                self._entrances[name] = sandbox
                (self.directory / f"{name}.enter").write_text(f'exec {enter} "$@"\n')
        return sandbox


def _may_restart(sandbox: Sandbox) -> bool:
    return time.time() > sandbox.log.stat().st_mtime + 3


def _project(volume: Path, files: dict[str, str], mode: int) -> None:
    """Update a volume as the kubelet does: each file is a link through ``..data``, which is replaced atomically."""
    current = (volume / "..data").resolve()
    if files == {str(path.relative_to(current)): path.read_text() for path in current.rglob("*") if path.is_file()}:
        return
    version = volume / f"..{secrets.token_hex(4)}"
    version.mkdir()
    for name, text in files.items():
        (version / name).parent.mkdir(exist_ok=True)
        (version / name).write_text(text)
        (version / name).chmod(mode)
    (volume / "..new").symlink_to(version.name)
    (volume / "..new").replace(volume / "..data")
    for path in version.iterdir():
        if not (volume / path.name).is_symlink():
            (volume / path.name).symlink_to(f"..data/{path.name}")
