"""A real Kubernetes API server with its controllers, and a substitute for the kubelet that runs pods in sandboxes."""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import shlex
import shutil
import ssl
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftcoord.processes.ports import find_free_ports
from tests.deploy.application import http_status
from tests.deploy.files import ENTRYPOINT, IMAGE_ENVIRONMENT
from tests.deploy.sandbox import PATH, Mount, Sandbox, Site, output_of, skip_without
from tests.support.until import until

BAD_TAG: Final = "broken"
"""A node whose image has this tag does not start. Other containers do."""

_KUBECTL: Final = """#!/bin/sh
case " $* " in
*" exec "*)
    while [ "$1" != exec ]; do shift; done
    pod=${{2#*/}}
    while [ "$1" != -- ]; do shift; done
    shift
    exec sh "{directory}/$pod.enter" "$@";;
" logs "*)
    for last; do :; done
    exec cat "{directory}/${{last##*[/=]}}.output"
esac
exec {kubectl} "$@"
"""
"""The real kubectl, except for `exec` and `logs`, which need a kubelet."""

_Files = dict[str, dict[str, str]]
"""The files of each Secret and ConfigMap, keyed by KIND/NAME."""


class RunningPod(NamedTuple):
    name: str
    sandboxes: list[Sandbox]
    grace_s: float


class Kubernetes:
    """A test cluster whose pods start, stop and receive files only during ``wait`` and ``script``."""

    def __init__(self, site: Site, application: Mount) -> None:
        skip_without("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "helm", "openssl")
        self._site, self._application = site, application
        self._directory = directory = site.volume("control-plane")
        self._token = secrets.token_hex()
        self._running: dict[str, RunningPod] = {}
        self._claims: dict[str, Any] = {}
        self.releases: dict[str, Path] = {}
        """The source code in the images that do not contain this release, keyed by image."""
        self.ready: dict[str, str] = {}
        """The image of each pod that is ready."""
        self.fewest_ready_nodes = 0
        self._environment = {
            "PATH": f"{directory}:{PATH}",
            "HOME": str(directory),
            "KUBECONFIG": str(directory / "config"),
        }
        (directory / "kubectl").write_text(_KUBECTL.format(directory=directory, kubectl=shutil.which("kubectl")))
        (directory / "kubectl").chmod(0o755)
        for number in range(7):
            site.address(f"raftcoord-{number}.raftcoord")
        self._start_control_plane()

    def _start_control_plane(self) -> None:
        directory, token = self._directory, self._token
        client, peer, api = find_free_ports(3)
        self._port = api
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
            f"--token-auth-file={directory}/tokens --authorization-mode=RBAC --service-account-issuer=test "
            f"--service-account-key-file={directory}/key --service-account-signing-key-file={directory}/key"
        )
        until(lambda: self.kubectl("get", "--raw=/readyz"), "the API server is ready", 60)
        self._spawn(
            f"kube-controller-manager --kubeconfig={directory}/config --secure-port=0 --leader-elect=false "
            "--controllers=statefulset,deployment,replicaset,serviceaccount,job,garbagecollector,pvc-protection"
        )
        until(lambda: self.kubectl("get", "serviceaccount", "default"), "the controllers are running", 60)
        self.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")

    def _spawn(self, command: str) -> None:
        self._site.spawn(command.partition(" ")[0], *command.split())

    def kubectl(self, *arguments: str) -> str:
        return output_of(["kubectl", *arguments], None, **self._environment)

    def _request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request without kubectl, which is too slow for polling."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self._directory / "apiserver.crt")
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        with closing(HTTPSConnection("127.0.0.1", self._port, timeout=30, context=context)) as connection:
            text = None if body is None else json.dumps(body)
            connection.request(method, f"/api/v1/namespaces/default/{path}", text, headers)
            with connection.getresponse() as response:
                return json.load(response)

    def pod(self, prefix: str) -> Sandbox:
        """Return the first container of a pod."""
        return next(each.sandboxes[0] for each in self._running.values() if each.name.startswith(prefix))

    def claim(self, name: str) -> Path:
        return self._site.volume(self._claims[name]["metadata"]["uid"])

    def script(self, directory: Path, text: str, code: int = 0) -> str:
        """Run shell commands while pods are kept up to date. Returns their output."""
        variables = {**self._environment, "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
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
        def listed(kind: str) -> dict[str, Any]:
            return {each["metadata"]["name"]: each for each in self._request("GET", kind)["items"]}

        pods = {each["metadata"]["uid"]: each for each in listed("pods").values()}
        self._claims = listed("persistentvolumeclaims")
        data = {f"configMap/{name}": each["data"] for name, each in listed("configmaps").items()}
        data["configMap/kube-root-ca.crt"] = {"ca.crt": (self._directory / "apiserver.crt").read_text()}
        for name, each in listed("secrets?fieldSelector=type!=helm.sh/release.v1").items():
            data[f"secret/{name}"] = {key: base64.b64decode(value).decode() for key, value in each["data"].items()}
        for uid in self._running.keys() - pods.keys():
            deleted = self._running.pop(uid)
            self.ready = {name: image for name, image in self.ready.items() if name != deleted.name}
            (self._directory / f"{deleted.name}.enter").unlink()
            for sandbox in deleted.sandboxes:
                sandbox.stop(deleted.grace_s)
        ready = {}
        for uid, pod in pods.items():
            name, phase = pod["metadata"]["name"], self._run(pod, data)
            is_ready = (
                phase == "Running" and self._running[uid].sandboxes[0].process.poll() is None and self._probe(pod)
            )
            if is_ready:
                ready[name] = pod["spec"]["containers"][0]["image"]
            conditions = [each["status"] for each in pod["status"].get("conditions", ())]
            if (pod["status"]["phase"], conditions) != (phase, [str(is_ready)]):
                status = {"phase": phase, "conditions": [{"type": "Ready", "status": str(is_ready)}]}
                self._request("PATCH", f"pods/{name}/status", {"metadata": {"uid": uid}, "status": status})
        self.ready = ready
        nodes = sum(bool(re.fullmatch(r"raftcoord-\d", name)) for name in ready)
        self.fewest_ready_nodes = min(self.fewest_ready_nodes, nodes)

    def _run(self, pod: Any, data: _Files) -> str:
        """Update the pod's volumes, start its containers if needed, and return its phase."""
        uid, name, spec = pod["metadata"]["uid"], pod["metadata"]["name"], pod["spec"]
        if pod["status"]["phase"] in ("Succeeded", "Failed"):
            return str(pod["status"]["phase"])
        volumes = {each["name"]: self._volume(pod, each, data) for each in spec["volumes"]}
        if uid not in self._running:
            first = spec["containers"][0]
            if None in volumes.values() or (first["name"] == "node" and first["image"].endswith(BAD_TAG)):
                return "Pending"
            sandboxes = [self._start(pod, each, volumes, data) for each in spec["containers"]]
            self._running[uid] = RunningPod(name, sandboxes, spec["terminationGracePeriodSeconds"])
        sandboxes = self._running[uid].sandboxes
        for number, container in enumerate(spec["containers"]):
            if (code := sandboxes[number].process.poll()) is not None:
                if spec["restartPolicy"] == "Never":
                    return "Failed" if code else "Succeeded"
                if time.time() > sandboxes[number].log.stat().st_mtime + 3:
                    sandboxes[number] = self._start(pod, container, volumes, data)
        return "Running"

    def _probe(self, pod: Any) -> bool:
        container = pod["spec"]["containers"][0]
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

    def _volume(self, pod: Any, volume: Any, data: _Files) -> Path | None:
        """Create or update a volume. Returns None if its source is missing."""
        if name := volume.get("persistentVolumeClaim", {}).get("claimName"):
            if name not in self._claims:
                return None
            if self._claims[name]["status"]["phase"] != "Bound":  # as with WaitForFirstConsumer
                self._request("PATCH", f"persistentvolumeclaims/{name}/status", {"status": {"phase": "Bound"}})
            path = self.claim(name)
        else:
            path = self._site.volume(f"{pod['metadata']['uid']}-{volume['name']}")
        os.chown(path, 0, pod["spec"]["securityContext"]["fsGroup"])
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
            files = {key: text.replace("0.0.0.0", self._site.address(_host(pod))) for key, text in files.items()}
        _project(path, files, settings["defaultMode"])
        return path

    def _new_token(self, pod: Any) -> str:
        path = f"serviceaccounts/{pod['spec']['serviceAccountName']}/token"
        return str(self._request("POST", path, {"spec": {}})["status"]["token"])

    def _start(self, pod: Any, container: Any, volumes: dict[str, Any], data: _Files) -> Sandbox:
        is_application = "/shop:" in container["image"]
        environment = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self._port)}
        environment |= {} if is_application else IMAGE_ENVIRONMENT

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], text)

        for each in container.get("envFrom", ()):
            environment |= data.get(f"secret/{each['secretRef']['name']}", {})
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
        if release := self.releases.get(container["image"]):
            mounts += [Mount((release / name).resolve(), f"/opt/release/{name}") for name in ("raftcoord", "cli")]
            environment["PYTHONPATH"] = "/opt/release:/opt/release/cli"
        command = [expand(word) for word in (*container.get("command", ENTRYPOINT), *container.get("args", ()))]
        user = pod["spec"]["securityContext"]["runAsUser"]
        directory = self._application.target if is_application else "/"
        sandbox = self._site.start(_host(pod), command, user, environment, [*mounts, self._application], directory)
        # Until the user has changed, the sandbox may not have its mounts.
        until(lambda: sandbox.process.poll() is not None or Path(f"/proc/{sandbox.pid}").stat().st_uid == user)
        if container is pod["spec"]["containers"][0]:
            for target in (pod["metadata"]["name"], pod["metadata"]["labels"]["app.kubernetes.io/name"]):
                (self._directory / f"{target}.output").unlink(missing_ok=True)
                (self._directory / f"{target}.output").symlink_to(sandbox.log)
                enter = "false"
                with suppress(OSError, ValueError):  # the process has ended
                    enter = shlex.join(sandbox.enter)
                (self._directory / f"{target}.enter").write_text(f'exec {enter} "$@"\n')
        return sandbox


def _host(pod: Any) -> str:
    return ".".join(filter(None, (pod["metadata"]["name"], pod["spec"].get("subdomain"))))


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
