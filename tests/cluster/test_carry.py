"""A job's files never break a node and survive downtime. Uses real nodes and a NATS server."""

import os
import shutil
import sys
import venv
from contextlib import suppress

import pytest

from maxwell.cluster.node_api_models import drain
from maxwell.errors import MaxwellError
from support.cluster.nodes import cluster
from support.node.backed_up_daemon import call, running_daemon
from support.program import await_true

pytestmark = pytest.mark.slow

FAULTY_API_PROCESS = """
import sys
if "maxwell.cli.api_server_main" in sys.orig_argv:
    from maxwell.cluster.jobs.workdir_transfer import JobDirectories
    def inject(method):
        original = getattr(JobDirectories, method)
        def faulty(self, *args, **options):
            if f"fail-{method}" in str(args):
                raise KeyError("injected")
            return original(self, *args, **options)
        setattr(JobDirectories, method, faulty)
    for method in ("unpack", "save", "write_back"):
        inject(method)
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Two nodes: jobs submitted to the first run on the second."""
    root = tmp_path_factory.mktemp("carry")
    (root / "sitecustomize.py").write_text(FAULTY_API_PROCESS)
    inside = dict.fromkeys("ab", ("env", f"PYTHONPATH={root}"))
    with cluster(root, "a", "b", inside=inside) as (a, b):
        a.client.ask(drain("a", on=True))
        await_true("a is draining", lambda: b.nodes()["a"].state == "draining")
        yield a, b
        assert [log_of(node).count("joined the cluster at") for node in (a, b)] == [1, 1]


def log_of(node):
    return node.state.with_suffix(".log").read_text()


def test_results_with_symlinks_arrive(pair, tmp_path):
    a, _ = pair
    (tmp_path / "data").symlink_to("../data.txt")
    script = "echo result > res; ln -s $PWD/res latest; ln -s /etc config; mkfifo pipe"
    job = a.client.submit(["sh", "-c", script], cwd=tmp_path, carry=True)
    waited = call("wait", job.name, "--node", a.state)
    assert waited.returncode == 0
    assert (tmp_path / "latest").read_text() == "result\n"
    for name in ("'data'", "'config'", "'pipe'"):
        assert name in waited.stderr


def test_virtual_environment_runs(pair, tmp_path):
    venv.create(tmp_path / ".venv", symlinks=True)
    packages = tmp_path / f".venv/lib/python3.{sys.version_info.minor}/site-packages"
    (packages / "installed.py").write_text("open('res', 'w').close()")
    job = pair[0].client.submit([".venv/bin/python", "-m", "installed"], cwd=tmp_path, carry=True)
    ended = job.wait()
    assert (ended.outcome, ended.exit_code, ended.node) == ("finished", 0, "b")
    assert (tmp_path / "res").exists()


@pytest.mark.parametrize("method", ["unpack", "save", "write_back"])
def test_unexpected_exception_ends_only_that_job(pair, tmp_path, method):
    client, name = pair[0].client, f"fail-{method}"
    (tmp_path / name).mkdir()
    with suppress(MaxwellError):  # Raised if the job fails before `submit` returns.
        client.submit(["touch", "res"], name=name, cwd=tmp_path / name, carry=True)
    ended = client.process(name).wait()
    assert ended.outcome == "lost"
    assert "injected" in f"{ended.reason} {ended.warnings}"
    assert client.submit(["true"], cwd=tmp_path, carry=True).wait().outcome == "finished"


@pytest.mark.parametrize("damage", ["rm", "truncate -s 512"])
def test_damaged_archive_ends_the_job(pair, tmp_path, damage):
    a, _ = pair
    (tmp_path / "input").write_text(damage)
    # The job removes its directory, so its next attempt needs the submitted archive.
    script = f'{damage} {a.state.parent}/[ab]/uploads/*/data; rm -r "$PWD"'
    name = damage.split()[0]
    with suppress(MaxwellError):  # Raised if the job fails before `submit` returns.
        a.client.submit(["sh", "-c", script], name=name, cwd=tmp_path, carry=True, restart="always")
    assert a.client.process(name).wait().outcome == "lost"
    assert "missing or corrupt" in a.client.process(name).why()


@pytest.mark.parametrize("has_pins", [True, False], ids=["current", "upgraded"])
def test_files_survive_downtime_and_a_start_without_the_cluster(tmp_path, has_pins):
    work = tmp_path / "work"
    work.mkdir()
    script = "if test -e saved; then touch resumed; else touch saved; echo up; exec sleep 999; fi"
    with cluster(tmp_path, "a") as (a,):
        job = a.client.submit(["sh", "-c", script], cwd=work, carry=True, restart="lost")
        await_true("the job runs", lambda: list(job.logs(follow=False)))
        a.stop()
        for path in a.state.glob("uploads*/*"):
            os.utime(path, (0, 0))
        if not has_pins:
            shutil.rmtree(a.state / "uploads.pins")
        with running_daemon(a.state) as alone:
            alone.processes()
        a.start()
        a.await_joined()
        assert a.client.process(job.name).wait().outcome == "finished"
    assert set(os.listdir(work)) == {"saved", "resumed"}


def test_batch_jobs_keep_each_others_results(pair, tmp_path):
    a, _ = pair
    argv = ["sh", "-c", "echo $MAXWELL_INDEX > out"]
    a.client.submit(argv, name="sweep", cwd=tmp_path, carry=True, count=2)
    waited = call("wait", "sweep", "--node", a.state)
    assert sorted(path.read_text() for path in tmp_path.glob("out*")) == ["1\n", "2\n"]
    assert "'out.sweep-" in waited.stderr
