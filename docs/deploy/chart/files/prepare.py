"""Runs before Helm changes anything. It refuses an unsafe change, and then issues the missing certificates.

With the backup store, it also keeps the founding record, a ConfigMap that outlives the release and the volumes. The
record is `pending` in a new installation, and never leaves the state `closed`. With the argument `found`, this program
runs once the pods exist: it closes a pending record, and then creates the ledger.
"""

import base64
import hashlib
import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, NoReturn

from cryptography import x509

from raftcoord.config import Config
from raftcoord.errors import RaftcoordError
from raftcoord.tls.authority import Authority
from raftcoord.tls.issued import MAX_VALIDITY_DAYS
from raftcoord.tls.principals import Principal

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
AUTHORITY_FILES = ("authority.pem", "authorities.crt", "issued", "revoked", "tokens")
BACKUPS = Path("/var/lib/raftcoord-backups")
GENERATION = "raftcoord/generation"


def refuse(reason: str) -> NoReturn:
    sys.exit(f"Nothing was changed: {reason}")


def read_status(*options: str) -> Any:
    command = ["raftcoord", "status", "-o", "json", *options]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout or "{}")


def has_ledger(status: dict[str, Any]) -> bool:
    return any(node.get("members") for node in status.get("nodes", ()))


def restarts_nodes(plan: dict[str, Any], stateful_set: dict[str, Any] | None) -> bool:
    """Return whether the pods may change. The checksum misses a manual edit, which an upgrade may undo."""
    metadata = stateful_set["metadata"] if stateful_set else {}
    editors = {
        each["manager"]
        for each in metadata.get("managedFields", ())
        if "f:spec" in each.get("fieldsV1", {}).get("f:spec", {}).get("f:template", {})
    }
    return len(editors) > 1 or bool(metadata.get("annotations", {}).get("checksum/pod") != plan["pod"])


def check_change(plan: dict[str, Any], status: dict[str, Any], stateful_set: dict[str, Any] | None) -> None:
    """Exit if the change would stop a quorum or lose decisions. ``status`` is the output of `raftcoord status`."""
    # Helm reuses values, so the override is valid only for this change of this version of the StatefulSet.
    version = stateful_set and [stateful_set["metadata"][key] for key in ("uid", "generation")]
    change = [version, *(plan[key] for key in ("pod", "replicas", "repair", "repairNode"))]
    code = "change-" + hashlib.sha256(json.dumps(change).encode()).hexdigest()[:8]
    if plan.get("skipCheck") == code:
        return
    scope = plan["scope"]
    override = f"`--set {scope}skipCheck={code}`"
    names = [f"{plan['name']}-{number}" for number in range(plan["replicas"])]
    ledgers = {node["name"]: node for node in status.get("nodes", ()) if node.get("members")}
    leader = ledgers.get(status.get("leader", ""))
    if plan["repair"] and leader:
        refuse(
            f"the cluster has a leader, and needs no {plan['repair']}. If the volumes were restored from snapshots, "
            f"recover with {override}, and delete the other nodes' claims before you clear `repair`"
        )
    if plan["repair"] and ledgers:
        newest = max(ledgers, key=lambda name: (ledgers[name]["applied_index"], name == names[plan["repairNode"]]))
        if (plan["repair"], names[plan["repairNode"]]) != ("recover", newest):
            number = newest.rpartition("-")[2]
            refuse(
                f"{newest} has the latest ledger of the running nodes, up to entry {ledgers[newest]['applied_index']}. "
                f"The backups were not compared. If none has a higher entry, set {scope}repair=recover,"
                f"{scope}repairNode={number}. Otherwise, follow 'Recover' in docs/operations/containers.md"
            )
    if not leader:
        return
    if extra := [member["name"] for member in leader["members"] if member["name"] not in names]:
        refuse(f"replicas={len(names)} would stop members. First run `raftcoord node remove` for {', '.join(extra)}")
    if not restarts_nodes(plan, stateful_set):
        return
    # Kubernetes begins with the last pod, and does not check the others. If that pod is down, it waits for it.
    voters = {member["name"] for member in leader["members"] if member["voter"]}
    down = {name for name in voters if name != leader["name"] and not leader["peers"].get(name, {}).get("up")}
    if down - {names[-1]} and 2 * (len(down | {names[-1]})) >= len(voters):
        refuse(
            f"a restart would stop the quorum, because these nodes are down: {', '.join(sorted(down))}. Repair them "
            f"first. If this upgrade is the repair, add {override} and expect a short outage"
        )


def request(method: str, name: str = "", body: dict[str, Any] | None = None, *, kind: str = "secrets") -> Any:
    """Send a request for the object ``name``. Returns the response, or None if GET finds no such object."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ACCOUNT / "ca.crt")
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    group = "apis/apps" if kind == "statefulsets" else "api"
    path = f"/{group}/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/{kind}/{name}".rstrip("/")
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"}
    with closing(HTTPSConnection(host, port, timeout=30, context=context)) as connection:
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        text = response.read().decode()
    if (method, response.status) == ("GET", HTTPStatus.NOT_FOUND):
        return None
    if response.status >= HTTPStatus.MULTIPLE_CHOICES:
        sys.exit(f"{method} {path} failed: {text}")
    return json.loads(text)


def store(secret: dict[str, Any], files: dict[str, str]) -> None:
    """Add ``files`` to a Secret. The request fails if the Secret was created or changed since it was read."""
    data = secret.get("data", {}) | {name: base64.b64encode(text.encode()).decode() for name, text in files.items()}
    if data != secret.get("data"):
        name, exists = secret["metadata"]["name"], "resourceVersion" in secret["metadata"]
        request("PUT" if exists else "POST", name if exists else "", secret | {"data": data})
        print(f"wrote the Secret {name}")


def issue_certificates(plan: dict[str, Any], directory: Path) -> None:
    name = f"{plan['name']}-authority"
    secrets = {each: request("GET", each) for each in plan["certificates"]}
    if stored := request("GET", name):
        for file in stored["data"].keys() & AUTHORITY_FILES:
            (directory / file).touch(0o600)
            (directory / file).write_bytes(base64.b64decode(stored["data"][file]))
        authority = Authority.load(directory, plan["cluster"])
        subject = x509.load_pem_x509_certificate(authority.certificate.encode()).subject.rfc4514_string()
        if not subject.startswith(f"CN=raftcoord {plan['cluster']} "):
            refuse(f"the authority ({subject}) belongs to another cluster than {plan['cluster']}. Correct `cluster`")
        authority.create_lists()
    elif any(secrets.values()) or request("GET", f"{plan['name']}-certs"):
        refuse(
            f"the cluster has certificates, but the Secret {name} is missing. Restore it, or import the authority as "
            "docs/operations/containers.md describes"
        )
    else:
        authority = Authority.init(directory, plan["cluster"])

    # Before the renewals, so that no certificate is revoked while a pod still uses it.
    in_use = {each["principal"] for each in plan["certificates"].values()}
    for each in plan["revoke"]:
        print(f"revoked {authority.revoke(Principal.parse(each), older=each in in_use)} more credentials of {each}")
    lists = {file: (directory / file).read_text() for file in ("revoked", "tokens")}

    updates = []
    for each, wanted in plan["certificates"].items():
        secret = secrets[each] or {"type": "kubernetes.io/tls", "metadata": {"name": each}}
        annotations, files = secret["metadata"].setdefault("annotations", {}), dict(lists)
        if int(annotations.get(GENERATION, 0)) < plan["generation"]:
            annotations[GENERATION] = str(plan["generation"])
            path = authority.issue(Principal.parse(wanted["principal"]), days=MAX_VALIDITY_DAYS, hosts=wanted["hosts"])
            key, own, *trusted = path.read_text().split("-----BEGIN ")[1:]
            parts = {"tls.key": [key], "tls.crt": [own], "ca.crt": trusted}
            files |= {file: "".join(f"-----BEGIN {block}" for block in blocks) for file, blocks in parts.items()}
        updates.append((secret, files))

    # The authority first, because only a certificate in its list can be revoked.
    files = {file: (directory / file).read_text() for file in AUTHORITY_FILES if (directory / file).exists()}
    store(stored or {"metadata": {"name": name}}, files)
    for secret, files in updates:
        store(secret, files)


def was_installed(plan: dict[str, Any], stateful_set: dict[str, Any] | None) -> bool:
    """Return whether an installation without a founding record may have had a ledger."""
    if plan["certificates"] and request("GET", f"{plan['name']}-tls-node-0"):
        return True
    claims = [request("GET", name, kind="persistentvolumeclaims") for name in plan["claims"]]
    created = [each["metadata"]["creationTimestamp"] for each in (stateful_set, *claims) if each]
    if not created:
        return False
    # `kubectl apply` creates all objects without waiting for this job. It creates the account before the volumes.
    account = request("GET", f"{plan['name']}-backups", kind="serviceaccounts")
    return not account or bool(min(created) < account["metadata"]["creationTimestamp"])


def close_record(record: dict[str, Any]) -> None:
    """Close the founding record. The request fails if the record was changed since it was read."""
    closed = record | {"data": record["data"] | {"state": "closed"}}
    request("PUT", record["metadata"]["name"], closed, kind="configmaps")


def update_record(plan: dict[str, Any], status: dict[str, Any], stateful_set: dict[str, Any] | None) -> None:
    """Create or close the founding record. Exit if the nodes would get other names, and thus empty volumes."""
    name = plan["name"]
    if record := request("GET", plan["founding"], kind="configmaps"):
        name = record["data"]["name"]
    elif name != plan["release"] and request("GET", f"{plan['release']}-tls-node-0"):  # named after the release alone
        name = plan["release"]
    if name != plan["name"]:
        refuse(
            f"a release has only one cluster, and the name {plan['name']} would replace its nodes. "
            f"Set {plan['scope']}fullnameOverride={name}"
        )
    if record and plan["storeIsGuessed"] and not plan["store"]:  # rendered without access to the cluster
        refuse(f"these values would remove the backup store. Set {plan['scope']}backup.store=true")
    may_found = plan["found"] and not has_ledger(status)
    if not record and plan["store"]:
        data = {"name": name, "state": "pending" if may_found and not was_installed(plan, stateful_set) else "closed"}
        request("POST", body={"metadata": {"name": plan["founding"]}, "data": data}, kind="configmaps")
    elif record and not may_found and record["data"]["state"] == "pending":
        close_record(record)


def claim_founding(name: str) -> bool:
    """Wait until the founders are running, and close the record ``name``. Returns whether to create the ledger."""
    while True:
        record = request("GET", name, kind="configmaps")
        has_backups = any(not each.name.startswith((".", "lost+found")) for each in BACKUPS.iterdir())
        if record and record["data"]["state"] == "pending":
            status = read_status()
            is_new = not has_backups and not has_ledger(status)
            if not is_new or all(node.get("awaits_founding") for node in status.get("nodes") or [{}]):
                close_record(record)  # first, so that no crash leaves a ledger with a pending record
                return is_new
        elif record or has_backups:
            return False
        print("waiting for all nodes" if record else f"waiting for the chart's hook to create the ConfigMap {name}")
        time.sleep(3)


def found() -> None:
    if claim_founding(os.environ["FOUNDING"]):
        sys.exit(subprocess.call(["raftcoord", "found", "--timeout", "600"]))
    print(
        "No ledger is created, because this installation may have had one. If all volumes are empty, restore a backup "
        "as docs/operations/containers.md describes. Only to start with an empty ledger, run `raftcoord found` in "
        "the operator's pod."
    )


def prepare() -> None:
    plan = json.loads(os.environ["PLAN"])
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "cluster.yaml")
        config.write_text(plan["config"])
        Config.load(config)
        status = read_status("-c", str(config)) if Path("/etc/raftcoord/certs/tls.key").exists() else {}
        if not plan["certificates"] and not plan["store"]:  # the job has no access to the API server
            check_change(plan, status, None)
            return
        stateful_set = request("GET", plan["name"], kind="statefulsets")
        check_change(plan, status, stateful_set)
        update_record(plan, status, stateful_set)
        if plan["certificates"]:
            issue_certificates(plan, Path(directory))


if __name__ == "__main__":
    try:
        if sys.argv[1:] == ["found"]:
            found()
        else:
            prepare()
    except RaftcoordError as error:
        refuse(str(error))
