"""Runs a node and a fleet whose descriptors are too high for `select` and near the soft limit."""

import os
import resource
import subprocess
import sys

import pytest

import maxwell
from maxwell.records.api.state_dir import read_connection_info
from support.program import CODE, HANG_S, await_true, environment
from support.scripted.constant_usage import ConstantUsage

OCCUPIED = 1_100
SOFT_LIMIT = OCCUPIED + 16
"""Leaves room to start Maxwell, but not its cells."""
OCCUPY = f"""
import os, resource
resource.setrlimit(resource.RLIMIT_NOFILE, ({SOFT_LIMIT}, 4096))
while os.open(os.devnull, os.O_RDONLY) < {OCCUPIED - 1}:
    pass
"""
PRINT_LIMIT = "import resource; print('limit', *resource.getrlimit(resource.RLIMIT_NOFILE))"
CALL_MODEL = """
import os, urllib.request
request = urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions",
    data=b'{"model": "gpt-4o-mini", "max_tokens": 9, '
    b'"messages": [{"role": "user", "content": "2+2?"}]}',
    headers={"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
)
urllib.request.urlopen(request).read()
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.native,
    pytest.mark.skipif(
        resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 4_096, reason="the hard limit is too low"
    ),
]


def test_node_survives_a_job_that_called_a_model(tmp_path):
    argv = ["up", "--state", str(tmp_path), "--no-web-ui", "--cells", "1", "--budget", "1MJ"]
    daemon = subprocess.Popen([sys.executable, "-c", OCCUPY + CODE, *argv], env=environment())
    try:
        await_true("the node is ready", lambda: read_connection_info(tmp_path), while_runs=daemon)
        with ConstantUsage() as provider, maxwell.connect_sync(tmp_path) as node:
            job = node.submit(
                [sys.executable, "-S", "-c", CALL_MODEL + PRINT_LIMIT],
                env={"PATH": os.defpath, **provider.environ},
                funds="10 kJ",
            )
            exit_code, output = job.wait().exit_code, str(list(job.logs()))
            assert exit_code == 0, output
            assert f"limit {SOFT_LIMIT} 4096" in output
            assert len(provider.seen) == 1
    finally:
        daemon.terminate()
        status = daemon.wait(HANG_S)
    assert status == 0


def test_fleet_raises_its_limit_but_not_that_of_its_commands(tmp_path):
    (tmp_path / "fleet.toml").write_text(
        '[node]\ncells = 1\nbudget = "1 kJ"\n\n[[process]]\nname = "shell"\nfunds = "100 J"\n'
        'command = ["sh", "-c", "ulimit -n >limit"]\n'
    )
    argv = [sys.executable, "-c", OCCUPY + CODE, "run", "fleet.toml"]
    subprocess.run(argv, cwd=tmp_path, env=environment(), timeout=HANG_S, check=True)
    assert (tmp_path / "limit").read_text() == f"{SOFT_LIMIT}\n"
