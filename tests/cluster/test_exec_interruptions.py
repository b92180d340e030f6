"""Commands and copies in a VM that pauses and then moves."""

import pytest

from support.cluster.moving_vm import Counter, set_drained
from support.cluster.nodes import cluster
from support.open_transfers import check_failure, check_survival
from support.program import await_true


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("vm_environment")
def test_transfers_survive_a_pause_and_fail_in_a_move(tmp_path):
    with cluster(tmp_path, "a", "b") as (a, b):
        counter = Counter([a, b], tmp_path)
        job = counter.via(b)
        check_survival(b.client, job, lambda: (job.pause(), job.resume()))
        check_failure(b.client, job, lambda: (set_drained(a), counter.await_progress(b)))
        assert job.read_file("upload") == b"old"
        search = "grep -qsxzE 'cat|archive' /proc/[0-9]*/cmdline"
        await_true("their processes have ended", lambda: job.exec(search).exit_code)
