"""Runs the files in docs/deploy/nginx on loopback. Only their addresses and paths are changed."""

import re
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import httpx

from raftcoord.processes.ports import find_free_ports
from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal
from raftcoord.tools.drills.traffic.site import find_nginx
from tests.support.paths import ROOT
from tests.support.until import until

FILES: Final = ROOT / "docs/deploy/nginx"
_MAIN_CONFIG: Final = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    include site.conf;
}
"""


def issue_server_certificate(directory: Path) -> Path:
    """Create an authority in ``directory``, and return a file with a key and a certificate for localhost."""
    return Authority.init(directory, "web").issue(Principal.parse("node:web"), hosts=["localhost", "127.0.0.1"])


@contextmanager
def running_nginx(directory: Path, node_ports: Sequence[int], certs: Path | None) -> Iterator[httpx.Client]:
    """Start nginx, and yield a client for it. ``certs`` is the nodes' certificate directory if they use TLS."""
    (port,) = find_free_ports(1)
    ports = iter(node_ports)
    text = (FILES / ("raftcoord-tls.conf" if certs else "raftcoord.conf")).read_text()
    text = re.sub(r"server \S+:\d+", lambda _: f"server 127.0.0.1:{next(ports)}", text)
    text = re.sub(r"listen [\d.:]+", f"listen 127.0.0.1:{port}", text)
    (directory / "site.conf").write_text(text.replace("/etc/nginx/raftcoord/", ""))
    (directory / "nginx.conf").write_text(_MAIN_CONFIG)
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if certs:
        certificate = issue_server_certificate(directory / "web")
        shutil.copy(certificate, directory / "server.crt")
        shutil.copy(certificate, directory / "server.key")
        shutil.copy(certs / "authorities.crt", directory)
        trust.load_verify_locations(directory / "web/authorities.crt")
    url = f"{'https' if certs else 'http'}://127.0.0.1:{port}"
    with subprocess.Popen([str(find_nginx()), "-p", directory, "-c", directory / "nginx.conf"]) as process:
        try:
            until(lambda: socket.create_connection(("127.0.0.1", port)), "nginx listens").close()
            with httpx.Client(base_url=url, verify=trust, trust_env=False, timeout=60) as client:
                yield client
        finally:
            process.kill()
