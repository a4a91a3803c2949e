"""Runs before Helm changes anything. It refuses an unsafe change, and then issues the missing certificates."""

from __future__ import annotations

import base64
import json
import os
import ssl
import subprocess
import sys
import tempfile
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
GENERATION = "raftcoord/generation"


def refuse(reason: str) -> NoReturn:
    sys.exit(f"Nothing was changed: {reason}")


def check_change(plan: dict[str, Any], status: dict[str, Any]) -> None:
    """Exit if the change would stop a quorum or lose decisions. ``status`` is the output of `raftcoord status`."""
    names = [f"{plan['release']}-{number}" for number in range(plan["replicas"])]
    ledgers = {node["name"]: node for node in status.get("nodes", ()) if node.get("members")}
    leader = ledgers.get(status.get("leader", ""))
    if plan["repair"] and leader:
        refuse(
            f"the cluster has a leader, and needs no {plan['repair']}. If the volumes were restored from snapshots, "
            "recover with --no-hooks, and delete the other nodes' claims before you clear `repair`"
        )
    if plan["repair"] and ledgers:
        newest = max(ledgers, key=lambda name: (ledgers[name]["applied_index"], name == names[plan["repairNode"]]))
        if (plan["repair"], names[plan["repairNode"]]) != ("recover", newest):
            refuse(f"{newest} has the newest ledger. Set repair=recover,repairNode={newest.rpartition('-')[2]}")
    if not leader:
        return
    if extra := [member["name"] for member in leader["members"] if member["name"] not in names]:
        refuse(f"replicas={len(names)} would stop members. First run `raftcoord node remove` for {', '.join(extra)}")
    # Kubernetes begins with the last pod, and does not check the others. If that pod is down, it waits for it.
    voters = {member["name"] for member in leader["members"] if member["voter"]}
    down = {name for name in voters if name != leader["name"] and not leader["peers"].get(name, {}).get("up")}
    if down - {names[-1]} and 2 * (len(down | {names[-1]})) >= len(voters):
        refuse(
            f"a restart would stop the quorum, because these nodes are down: {', '.join(sorted(down))}. Repair them "
            "first. If this upgrade is the repair, add --no-hooks and expect a short outage"
        )


def request(method: str, name: str = "", body: dict[str, Any] | None = None) -> Any:
    """Send a request for the Secret ``name``. Returns the response, or None if GET finds no such Secret."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ACCOUNT / "ca.crt")
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    path = f"/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/secrets/{name}".rstrip("/")
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"}
    with closing(HTTPSConnection(host, port, timeout=30, context=context)) as connection:
        connection.request(method, path, body and json.dumps(body), headers)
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
    name = f"{plan['release']}-authority"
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
    elif any(secrets.values()) or request("GET", f"{plan['release']}-certs"):
        refuse(
            f"the cluster has certificates, but the Secret {name} is missing. Restore it, or import the authority as "
            "docs/operations/upgrade.md describes"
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


def main() -> None:
    plan = json.loads(os.environ["PLAN"])
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "cluster.yaml")
        config.write_text(plan["config"])
        Config.load(config)
        if Path("/etc/raftcoord/certs/tls.key").exists():
            command = ["raftcoord", "status", "-o", "json", "-c", str(config)]
            check_change(plan, json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout or "{}"))
        if plan["certificates"]:
            issue_certificates(plan, Path(directory))


if __name__ == "__main__":
    try:
        main()
    except RaftcoordError as error:
        refuse(str(error))
