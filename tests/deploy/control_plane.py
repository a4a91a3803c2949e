"""Kubernetes' real API server, controllers and scheduler on loopback, with simulated machines and disks."""

import json
import secrets
import ssl
import threading
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, Final

from raftcoord.processes.ports import find_free_ports
from tests.deploy.application import http_status
from tests.deploy.sandbox import PATH, Site, output_of, skip_without
from tests.support.until import until

SHARED: Final = "shared"
"""The storage class for ReadWriteMany. A volume of the default class stays in the zone of its first pod."""

_ZONE: Final = "topology.kubernetes.io/zone"
_CONTROLLERS: Final = (
    "statefulset,deployment,replicaset,serviceaccount,job,cronjob,ttl-after-finished,garbagecollector,"
    "pvc-protection,persistentvolume-binder,disruption"
)


class ControlPlane:
    """Starts with the machines a, b and c. Each machine has its own zone, of the same name."""

    def __init__(self, site: Site) -> None:
        skip_without(
            "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "helm", "openssl"
        )
        self._site, self._token = site, secrets.token_hex()
        self.directory = directory = site.volume("control-plane")
        self.environment = {"PATH": f"{directory}:{PATH}", "HOME": str(directory), "KUBECONFIG": f"{directory}/config"}
        self._start_servers()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(directory / "apiserver.crt")
        self._connection = HTTPSConnection("127.0.0.1", self.port, timeout=30, context=context)
        site.stack.callback(self._connection.close)
        self._kubelet_port = self._serve_logs()
        self.add_machines(*"abc")
        for name, mode in {"zonal": "WaitForFirstConsumer", SHARED: "Immediate"}.items():
            annotations = {"storageclass.kubernetes.io/is-default-class": json.dumps(name != SHARED)}
            metadata = {"name": name, "annotations": annotations}
            body = {"metadata": metadata, "provisioner": "test.invalid/disk", "volumeBindingMode": mode}
            self.request("POST", "/apis/storage.k8s.io/v1/storageclasses", body)
        until(lambda: self.listed("serviceaccounts"), "the controllers are running", 60)

    def _start_servers(self) -> None:
        directory, token = self.directory, self._token
        client, peer, api = find_free_ports(3)
        self.port = api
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
            f"--service-account-key-file={directory}/key --service-account-signing-key-file={directory}/key "
            "--disable-admission-plugins=TaintNodesByCondition"  # no controller would remove the taint
        )
        until(lambda: http_status("127.0.0.1", "/readyz", port=api) == 200, "the API server is ready", 60)
        options = f"--kubeconfig={directory}/config --secure-port=0 --leader-elect=false"
        self._spawn(f"kube-scheduler {options}")
        self._spawn(
            f"kube-controller-manager {options} --controllers={_CONTROLLERS} "
            f"--flex-volume-plugin-dir={directory}/plugins --pvclaimbinder-sync-period=2s"
        )
        self.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")

    def _spawn(self, command: str) -> None:
        self._site.spawn(command.partition(" ")[0], *command.split())

    def kubectl(self, *arguments: str) -> str:
        return output_of(["kubectl", *arguments], None, **self.environment)

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request without kubectl, which is too slow for polling. A relative path is in the namespace."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        path = path if path.startswith("/") else f"/api/v1/namespaces/default/{path}"
        try:
            self._connection.request(method, path, None if body is None else json.dumps(body), headers)
            with self._connection.getresponse() as response:
                result = json.load(response)
        except OSError:
            self._connection.close()  # the next request connects again
            raise
        assert response.status < 300 or response.status in (404, 409), result  # a controller may have been faster
        return result

    def listed(self, kind: str) -> dict[str, Any]:
        return {each["metadata"]["name"]: each for each in self.request("GET", kind)["items"]}

    def add_machines(self, *names: str) -> None:
        status = {
            "capacity": {"cpu": "8", "memory": "32Gi", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self._kubelet_port}},
        }
        for name in names:
            metadata = {"name": name, "labels": {_ZONE: name, "kubernetes.io/hostname": name}}
            self.request("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})

    def provision(self, claim: Any) -> None:
        """Create the claim's volume when a storage driver would."""
        metadata, spec = claim["metadata"], claim["spec"]
        if spec.get("volumeName"):
            return
        volume = {
            "capacity": spec["resources"]["requests"],
            "accessModes": spec["accessModes"],
            "storageClassName": spec["storageClassName"],
            "csi": {"driver": "test.invalid", "volumeHandle": metadata["uid"]},
            "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
        }
        if spec["storageClassName"] != SHARED:
            zone = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
            if not zone or "ReadWriteMany" in spec["accessModes"]:
                return
            term = {"matchExpressions": [{"key": _ZONE, "operator": "In", "values": [zone]}]}
            volume["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
        self.request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": metadata["uid"]}, "spec": volume})

    def _serve_logs(self) -> int:
        """Serve the files POD.CONTAINER.output as a kubelet does, for kubectl and Helm. Returns the port."""
        directory = self.directory

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                *_, pod, container = self.path.partition("?")[0].split("/")
                log = directory / f"{pod}.{container}.output"
                self.send_response_only(200)
                text = log.read_bytes() if log.exists() else b""
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "apiserver.crt", directory / "apiserver.key")
        server = self._site.stack.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        self._site.stack.callback(server.shutdown)
        return server.server_port
