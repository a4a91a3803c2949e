"""``raftcoord participant check`` accepts the examples in three languages, and finds each mistake."""

import json
import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftcoord.api.http_service import SECRET_ENV_VAR, Service
from raftcoord.participants.http.checks import OBLIGATIONS, check_all
from raftcoord.participants.http.service_under_test import ServiceUnderTest
from raftcoord.processes.ports import find_free_ports
from raftcoord_cli.main import main
from tests.participants.http.shop_service import EXAMPLES, ShopService, answer, liar
from tests.support.paths import quoted
from tests.support.until import until

SECRET = "a secret of the tests"
TEA = '{"name": "tea", "amount": 1}'


def check(command: str, payload: str, *more: str) -> Result:
    """Run ``command`` with {port} in it, like a reader of the page."""
    (port,) = find_free_ports(1)
    url = f"http://127.0.0.1:{port}"
    arguments = ["--run", command.format(port=port), "--payload", payload, "--watch", f"{url}/report", *more]
    return CliRunner().invoke(main, ["participant", "check", f"{url}/tcc", *arguments], prog_name="raftcoord")


def must_pass(command: str, payload: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET_ENV_VAR, SECRET)
    (nobody,) = find_free_ports(1)
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{nobody}")  # a proxy must not be used for a local service
    result = check(command, payload)
    assert (result.exit_code, result.output.count("held    ")) == (0, len(OBLIGATIONS)), result.output
    assert result.output.endswith(f"HELD: {len(OBLIGATIONS)} obligations\n")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("role", "payload"),
    [
        ("stock", TEA),
        ("order", '{"number": {n}, "customer": "alice"}'),
        ("payment", '{"name": "alice", "amount": 1}'),
    ],
)
def test_python_example_passes(role: str, payload: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command = shlex.join([sys.executable, str(EXAMPLES / "shop.py"), role])
    must_pass(f"{command} {{port}} {tmp_path}/state", payload, monkeypatch)


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("node"), reason="NOT TESTED: the example for Node.js: there is no node here")
def test_javascript_example_passes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    must_pass(f"node {quoted(EXAMPLES / 'stock.mjs')} {{port}} {tmp_path}/state", TEA, monkeypatch)


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("go"), reason="NOT TESTED: the example for Go: there is no go here")
def test_go_example_passes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subprocess.run(["go", "build", "-o", tmp_path / "payment", EXAMPLES / "payment.go"], check=True, timeout=300)
    must_pass(f"{tmp_path}/payment {{port}} {tmp_path}/state", '{"name": "alice", "amount": 1}', monkeypatch)


# -- mistakes, each a change of shop.py

MISTAKES = {
    "the service stores its identity and its cluster id": ("OR IGNORE INTO joined", "OR REPLACE INTO joined"),
    "a branch stays prepared after a yes vote": ("sqlite3.connect(path,", 'sqlite3.connect(":memory:",'),
    "a commit is durable and takes effect once": (
        'if state == "prepared":',
        'if state in ("prepared", outcome) and payload:',
    ),
    "an abort undoes the reservation": ("SET free = free + ?", "SET taken = taken + ?"),
    "the service commits only prepared branches": ('return {"state": state}', 'return {"state": outcome}'),
    "the service does not abort a committed branch": ('return {"state": state}', 'return {"state": outcome}'),
    "the service votes no if a prepare arrives after the abort": (
        "INSERT INTO branches VALUES (?, 'aborted', '')",
        "SELECT ?",
    ),
    "the service does not run a finished transaction again": (
        "UPDATE branches SET state = ? WHERE txid = ?",
        "DELETE FROM branches WHERE ? <> '' AND txid = ?",
    ),
    "the service repeats its vote when a prepare is repeated": ('elif (state, before) != ("prepared", text):', "else:"),
    "a concurrent prepare and abort leave the branch aborted": (
        "state, before = self.find(txid)\n",
        "state, before = self.find(txid)\n            time.sleep(0.1)\n            with self:\n",
    ),
    "the service votes no on an invalid payload and gives a reason": ('"reason": f"write', '"reason": "" and f"write'),
    "the service refuses a request that expects other data": (
        "self.check(expected)\n            state, payload",
        "state, payload",
    ),
    "the service survives kill -9 under load": ("sqlite3.connect(path,", 'sqlite3.connect(":memory:",'),
    "the service refuses requests without a valid signature": ("if SECRET and not (", "if not SECRET and not ("),
}


@pytest.mark.parametrize("claim", MISTAKES)
def test_each_mistake_is_caught_by_its_check(claim: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET_ENV_VAR, SECRET)
    right, wrong = MISTAKES[claim]
    text = (EXAMPLES / "shop.py").read_text()
    assert right in text
    if "concurrent" in claim:  # the state that was read is outdated when the new one is written
        text = text.replace(
            "            with self:\n                self.check(expected)\n                state, before",
            "            if True:\n                state, before",
        )
        text = text.replace(
            "INSERT INTO branches VALUES (?, 'prepared'", "INSERT OR REPLACE INTO branches VALUES (?, 'prepared'"
        )
    (tmp_path / "shop.py").write_text(text.replace(right, wrong))
    (obligation,) = [each for each in OBLIGATIONS if each.claim == claim]
    monkeypatch.setattr("raftcoord.participants.http.checks.OBLIGATIONS", (obligation,))
    result = check(f"{quoted(sys.executable)} {tmp_path}/shop.py stock {{port}} {tmp_path}/state", TEA)
    assert result.exit_code == 6, result.output
    broken, what, fix, verdict = result.output.splitlines()
    assert broken == f"BROKEN  {claim}"
    assert what.startswith("        what: ")
    assert fix == f"        fix:  {obligation.fix}"
    assert verdict == "BROKEN: 1 obligation; 0 held"


@pytest.mark.parametrize(
    ("status", "body", "held"),
    [("401 No", b"", True), ("403 No", b"", True), ("500 Oops", b"the upstream server answered 401", False)],
)
def test_signature_check_uses_only_status_code(
    status: str, body: bytes, held: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.participants.http.checks.OBLIGATIONS", OBLIGATIONS[-1:])
    with liar(lambda connection, _: connection.sendall(answer(status, body))) as url:
        service = ServiceUnderTest(Service(url, SECRET.encode()), TEA)
        with ExitStack() as stack:
            stack.push(service)  # without __enter__, which waits for a valid answer
            assert [each.held for each in check_all(service)] == [held]


def test_service_that_ignores_expectations_is_not_broken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (obligation,) = [each for each in OBLIGATIONS if "expects other data" in each.claim]
    monkeypatch.setattr("raftcoord.participants.http.checks.OBLIGATIONS", (obligation,))
    shop = ShopService(tmp_path / "stock.db", is_checking=False)
    result = CliRunner().invoke(main, ["participant", "check", shop.url, "--payload", TEA])
    shop.stop()
    assert result.exit_code == 0
    assert "ignores the Raftcoord-Expect header" in result.output


def test_every_obligation_has_failing_example() -> None:
    assert [obligation.claim for obligation in OBLIGATIONS] == list(MISTAKES)


# -- the command


def test_check_without_run_option_does_not_kill_service(tmp_path: Path) -> None:
    (port,) = find_free_ports(1)
    url = f"http://127.0.0.1:{port}/tcc"
    command = [sys.executable, str(EXAMPLES / "shop.py"), "stock", str(port), f"{tmp_path}/state"]
    with subprocess.Popen(command) as service:
        try:
            until(lambda: socket.create_connection(("127.0.0.1", port)).close() is None, "the service listens")
            result = CliRunner().invoke(main, ["-o", "json", "participant", "check", url, "--payload", TEA])
            found = json.loads(result.stdout)
            assert service.poll() is None
        finally:
            service.kill()
    assert (result.exit_code, found["held"], len(found["obligations"])) == (0, True, len(OBLIGATIONS))
    left_out = [each["what"] for each in found["obligations"] if each["held"] is None]
    assert left_out == [
        "the service's start command is not known; pass --run so that the check can kill the service",
        "no secret is set, which is safe only for a local service; pass --secret-file",
    ]


@pytest.mark.parametrize(
    ("command", "payload", "words"),
    [
        ("false", TEA, "the service exited with code 1: no output"),
        ("sh -c 'echo no state >&2; exit 3'", TEA, "exited with code 3: no state"),
        ("/nowhere/service", TEA, "cannot be started: No such file or directory"),
        ("'", TEA, "use shell quoting"),
        ("true", "{tea}", "--payload is not JSON"),
    ],
)
def test_uncheckable_service_gives_one_line_error(command: str, payload: str, words: str) -> None:
    result = check(command, payload)
    (line,) = result.stderr.splitlines()
    assert (result.exit_code, result.stdout) == (2, "")
    assert words in line


def test_rejected_payload_is_reported(tmp_path: Path) -> None:
    command = shlex.join([sys.executable, str(EXAMPLES / "shop.py"), "stock"])
    result = check(f"{command} {{port}} {tmp_path}/state", '{"name": "coffee", "amount": 1}')
    assert (result.exit_code, result.stdout) == (2, "")
    assert "the service voted NO on --payload (coffee has not got 1). Use a payload" in result.stderr


def test_service_in_real_cluster_is_not_checked(tmp_path: Path) -> None:
    shop = ShopService(tmp_path / "stock.db")
    shop.branches.join({"identity": "a" * 32, "cluster": "00000000000000aa"})
    result = CliRunner().invoke(main, ["participant", "check", shop.url, "--payload", TEA])
    shop.stop()
    assert (result.exit_code, result.stdout) == (2, "")
    assert "belongs to cluster 00000000000000aa and was not tested; keep its data" in result.stderr
    with shop.branches:
        assert not shop.branches.db.execute("SELECT * FROM branches").fetchall()
