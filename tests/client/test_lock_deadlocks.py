"""A deadlock is detected even if a node stopped while one of its locks was requested."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftcoord import Client
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.support.new_process import NewProcess
from tests.support.until import until


def lock_twice_across_a_restart(is_nested: bool, timeout_s: float) -> str:
    """Wait for a lock while the node restarts, and then request it again."""

    def work() -> str:
        first = client.lock("job", timeout=120, ttl=120).acquire()
        if not is_nested:
            first.release()
        with client.lock("job", timeout=timeout_s, ttl=120):
            return "locked"

    config = write_local_config(Path.cwd(), nodes=1)
    cluster = LocalCluster(config, throwaway=True)
    with ExitStack() as stack:
        stack.callback(cluster.stop_all)
        cluster.start_all()
        pool = stack.enter_context(ThreadPoolExecutor(1))
        client = stack.enter_context(Client.from_config(config))
        with client.lock("job", timeout=60, ttl=120):
            working = pool.submit(work)
            until(lambda: len(client.admin.held_locks("job").rows) == 2)
            cluster.stop("n1")
            cluster.start("n1")
        return working.result()


@pytest.mark.cluster
def test_deadlock_is_raised_after_a_restart(in_new_process: NewProcess) -> None:
    assert in_new_process(lock_twice_across_a_restart, True, 60) == "raises Deadlock"


@pytest.mark.nightly
@pytest.mark.cluster
def test_only_a_real_deadlock_is_raised_after_a_restart(in_new_process: NewProcess) -> None:
    assert in_new_process(lock_twice_across_a_restart, True, 5) == "raises Deadlock"
    assert in_new_process(lock_twice_across_a_restart, False, 60) == "locked"
