"""The documented commands run participants in Kubernetes, with certificates from the chart."""

import json
import re
import shutil

import pytest
import yaml

from raftcoord.tools.database_servers import DatabaseServer
from tests.deploy.files import CHART, DEPLOY
from tests.deploy.kubernetes import Kubernetes
from tests.deploy.rendering import render_chart
from tests.deploy.sandbox import Mount, Site
from tests.support.pages import block
from tests.support.paths import ROOT


def test_chart_issues_the_certificate_that_the_deployment_mounts() -> None:
    pod = yaml.safe_load((DEPLOY / "participant.yaml").read_text())["spec"]["template"]
    [secret] = [each["secret"]["secretName"] for each in pod["spec"]["volumes"] if "secret" in each]
    objects = render_chart("raftcoord", CHART, "--set", "cluster=bank,participants={alice},tls.issuerRef.name=ca")
    assert objects[f"Certificate/{secret}"]["spec"]["uris"] == ["raftcoord://bank/participant/alice"]
    assert pod["metadata"]["labels"]["raftcoord-client"] == "true"


@pytest.mark.nightly
@pytest.mark.cluster
def test_participant_pods_commit_after_a_rollout(site: Site) -> None:
    code = site.volume("bank")
    shutil.copy(ROOT / "docs/examples/bank.py", code)
    cluster = Kubernetes(site, Mount(code, "/opt/bank"))
    server = DatabaseServer("postgresql")
    site.stack.callback(server.stop)
    server.start()
    url = re.compile(r"postgresql://(\w+)[^\s']+")
    commands = url.sub(lambda found: server.create_database(found[1]), block("sh kubernetes"))
    for command in commands.splitlines():
        cluster.script(DEPLOY, command)
    cluster.script(DEPLOY, "kubectl rollout restart deploy/alice; kubectl rollout status deploy/alice")
    payment = json.dumps({"branches": {"alice": {"account": 1, "cents": -300}, "bob": {"account": 1, "cents": 300}}})
    submit = f"echo '{payment}' | kubectl exec -i deploy/raftcoord-operator -- raftcoord submit - --timeout 60"
    assert "COMMITTED" in cluster.script(DEPLOY, submit)
