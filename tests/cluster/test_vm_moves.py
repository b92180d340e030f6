"""A real VM continues on another node after a drain or overheating, and survives failed moves."""

from __future__ import annotations

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.errors import MaxwellError
from maxwell.records.api.models import Process
from maxwell.runtimes.vm.monitors.selection import select_backend
from maxwell.units import format_energy
from support.cluster.accounting import check_accounting
from support.cluster.moving_vm import NAME, STAGES, Counter, crash, set_drained
from support.cluster.nodes import Member, cluster
from support.program import await_true, maxwell

DISCOUNT_PPM = 393_469
"""1 - exp(-0.5)"""
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment"), pytest.mark.tier("15")]


def without_images(directory: Path) -> tuple[str, ...]:
    """Returns a command prefix for a node that has the guest kernel but no image."""
    shutil.copytree(Path(os.environ["MAXWELL_VM_DIR"], "kernels"), directory / "kernels")
    return ("env", f"MAXWELL_VM_DIR={directory}")


@pytest.mark.tier("ci")
def test_vm_continues_on_another_node_after_a_drain(tmp_path: Path) -> None:
    inside = {"b": without_images(tmp_path / "b-vm")}
    with ThreadPoolExecutor(1) as pool, cluster(tmp_path, "a", "b", inside=inside) as members:
        a, b = members
        counter = Counter(members, tmp_path)
        follower = pool.submit(lambda: list(counter.via(b).logs()))
        assert a.client.supply().granted_credits == 0, "nothing is reserved before the drain"
        counter.via(b).bid(price=1.5)
        set_drained(a)
        counter.await_progress(b)
        moved = counter.via(a).info()
        assert (moved.node, moved.bid_ppm) == ("b", 1_500_000)
        status = counter.finish()
        assert (counter.runs, status.restarts, status.attempts.failures) == (1, 0, 0)
        assert follower.result() == list(counter.via(a).logs())
        balances = [int(line.split()[2]) for line in follower.result()[:-1]]
        assert [*filter(None, balances)] == sorted(filter(None, balances), reverse=True)
        why = counter.via(a).why()
        assert "Suspended on node a because the node was drained.\n" in why
        assert "Resumed from its checkpoint on node b.\n" in why
        assert f"paid {format_energy(status.paid_credits)}.\n" in why
        check_one_bill(a, status)
        check_accounting(members, tmp_path, {"a": [NAME]})


def test_pinned_vm_says_why_it_stays(tmp_path: Path) -> None:
    for name in ("work", "data"):
        (tmp_path / name).mkdir()
    with cluster(tmp_path, "a", "b") as (a, b):
        flags = ("--vm", "--funds=1kJ", "--node", str(a.state))
        options = ("--name=pinned", "--dir", f"{tmp_path / 'data'}:/data")
        done = maxwell("submit", *flags, *options, "--", "sleep", "600", cwd=tmp_path / "work")
        assert "the VM cannot move to another node: it uses --dir" in done.err
        set_drained(a)
        await_true(
            "why names the cause",
            lambda: all(
                text in b.client.process("pinned").why()
                for text in ("another node: it uses --dir", "It stays on node a")
            ),
        )
        script = ("sh", "-c", "pwd > result")
        done = maxwell("submit", *flags, "--name=new", "--", *script, cwd=tmp_path / "work")
        assert a.client.process("new").wait().node == "b", done.err
        assert (tmp_path / "work" / "result").read_text() == f"{tmp_path / 'work'}\n"


@pytest.mark.parametrize("account", ["default", "default@b"])
def test_waiting_client_gets_results_from_another_node(tmp_path: Path, account: str) -> None:
    work, settings = tmp_path / "work", "OPENAI_API_KEY=sk-0123456789abcdefghij\nMODE=fast\n"
    work.mkdir()
    (work / ".env").write_text(settings)
    with cluster(tmp_path, "a", "b") as (a, b):
        set_drained(a)
        await_true("node a is drained", lambda: b.nodes()["a"].state == "draining")
        flags = ("--vm", "--wait", "--name=job", "--funds=1kJ", f"--account={account}")
        script = ("sh", "-c", "cp .env seen; rm -f .env; true")
        done = maxwell("submit", *flags, "--node", str(a.state), "--", *script, cwd=work)
        assert (done.code, a.client.process("job").info().node) == (0, "b"), done.err
        assert (work / "seen").read_text() == "OPENAI_API_KEY=\nMODE=fast\n"
        assert (work / ".env").read_text() == settings


def check_one_bill(home: Member, status: Process) -> None:
    """Checks that a job's final status states exactly what its account has paid."""
    await_true("the bills are paid", lambda: home.client.supply().granted_credits == 0)
    report = maxwell("report", "--json", "--node", str(home.state), cwd=home.state.parent)
    assert report.code == 0, report.err
    assert f'"paid_credits":{status.paid_credits}' in "".join(report.out.decode().split())


def test_vm_leaves_an_overheated_node_at_a_lowered_price(tmp_path: Path) -> None:
    sensor, hot, cool = tmp_path / "temp1_input", tmp_path / "hot.toml", tmp_path / "cool.toml"
    sensor.write_text("45000\n")
    node = '[node]\ncells = 1\nbudget = "100 kJ"\n[heat]\n'
    hot.write_text(f'{node}sensor = "{sensor}"\nreference = 80\n')
    cool.write_text(f'{node}sensor = "simulated"\npeak = 55\n')
    options = {"options": (str(cool),), "options_of": {"a": (str(hot),)}}
    with cluster(tmp_path, "a", "b", "c", **options) as members:
        a, b, c = members
        counter = Counter(members, tmp_path)
        assert {node.evacuation_price_ppm for node in a.nodes().values()} == {None}
        sensor.with_name("new").write_text("88500\n")
        sensor.with_name("new").replace(sensor)
        counter.await_progress(b, c)
        target = counter.via(a).info().node
        listed = a.nodes()[str(target)]
        assert listed.evacuation_price_ppm == listed.price_ppm - DISCOUNT_PPM
        table = maxwell("node", "ls", "--node", str(a.state), cwd=tmp_path).out.decode()
        assert "evacuation price" in table
        status = counter.finish()
        why = counter.via(a).why()
        assert counter.runs == 1
        assert "Suspended on node a because the node overheated." in why
        assert f"Node {target} lowered its price from 1.000 to 0.607 credits/µJ" in why
        assert f"paid {format_energy(status.paid_credits)} after a discount of" in why
        check_one_bill(a, status)
        check_accounting(members, tmp_path, {"a": [NAME]}, {str(target): DISCOUNT_PPM})


@pytest.mark.parametrize("restart", ["never", "lost"])
def test_incompatible_vm_stays_or_restarts(tmp_path: Path, restart: str) -> None:
    qemu = tmp_path / "qemu" / "bin" / "qemu-system-x86_64"
    qemu.parent.mkdir(parents=True)
    backend = select_backend()
    original = Path(backend.executable)
    other_version = re.sub(r"\.\d", ".8", backend.version, count=1)  # No release is X.8.
    qemu.write_bytes(
        original.read_bytes().replace(backend.version.encode(), other_version.encode())
    )
    qemu.chmod(0o755)
    for name in ("lib", "share"):
        (qemu.parents[1] / name).symlink_to(original.parents[1] / name)
    inside = {"b": ("env", f"PATH={qemu.parent}:{os.environ['PATH']}")}
    with cluster(tmp_path, "a", "b", inside=inside) as members:
        a, b = members
        counter = Counter(members, tmp_path, restart)
        set_drained(a)
        counter.await_explanation("Could not move to node b, so it continued on node a", b)
        assert "but the node has qemu" in counter.via(b).why()
        counter.await_progress(a if restart == "never" else b)
        status = counter.finish()
        assert (counter.runs, status.attempts.failures) == (1 if restart == "never" else 2, 0)
        assert ("Restarted from the beginning" in counter.via(b).why()) == (restart == "lost")


def test_vm_survives_a_clean_restart_of_its_node(tmp_path: Path) -> None:
    with cluster(tmp_path, "a", "b") as members:
        a, b = members
        counter = Counter(members, tmp_path)
        a.stop()
        counter.await_explanation("waits for a node that has its checkpoint: a", b)
        a.start()
        a.await_joined()
        counter.await_progress(a)
        counter.finish()
        assert counter.runs == 1
        check_accounting(members, tmp_path, {"a": [NAME]})


@pytest.mark.parametrize("victim", ["source", "target"])
@pytest.mark.parametrize("stage", STAGES)
def test_node_is_killed_during_a_move(tmp_path: Path, stage: str, victim: str) -> None:
    # A restartable job's image is copied to a peer at submission, before any move.
    restart = "never" if stage in ("fetching the image", "handing over") else "lost"
    inside = {"b": without_images(tmp_path / "b-vm")} if stage == "fetching the image" else {}
    with ThreadPoolExecutor(1) as pool, cluster(tmp_path, "a", "b", "c", inside=inside) as members:
        a, b, c = members
        counter = Counter(members, tmp_path, restart)
        set_drained(c)
        await_true("node c is drained", lambda: a.nodes()["c"].state == "draining")
        set_drained(a)

        def has_reached_stage() -> object:
            with suppress(FileNotFoundError):
                return STAGES[stage](a, b) or counter.steps_on(b)

        await_true(stage, has_reached_stage)
        killed = a if victim == "source" else b
        crash(killed)
        # On a busy machine, the move can advance before the node dies.
        copies = ("cluster.checkpoints/*[0-9a-f]", "checkpoints/*", "logs/*")
        had_copy = any(any(b.state.glob(pattern)) for pattern in copies)
        set_drained(c, on=False)
        survivors = [member for member in members if member is not killed]
        await_true("the node is fenced", lambda: c.nodes()[killed.name].state == "fenced")
        if restart == "lost":
            counter.await_progress(*survivors)
        killed.start()
        killed.await_joined("draining" if killed is a else "up")
        await_true("a sees the node", lambda: a.nodes()[killed.name].state in ("up", "draining"))
        before = [counter.steps_on(member) for member in members]
        # `info` also shows a lost attempt that a checkpoint is about to continue.
        ending = pool.submit(counter.via(a).wait)

        def has_settled() -> bool:
            with suppress(MaxwellError):
                status = counter.via(a).info()
                has_advanced = before != [counter.steps_on(member) for member in members]
                is_leaving = status.node == "a" and a.nodes()["a"].state == "draining"
                is_running = status.vm_state == "running" and has_advanced and not is_leaving
                return is_running or ending.done()
            return False

        await_true("the job runs or is lost", has_settled)
        why = counter.via(a).why()
        if ending.done():
            assert (ending.result().outcome, restart, counter.runs) == ("lost", "never", 1)
            counter.check_cleanup()
        else:
            counter.finish()
            assert counter.runs == 1 + ("Restarted from the beginning" in why)
            assert restart == "lost" or counter.runs == 1
        if victim == "target" and not had_copy:
            assert (counter.runs, counter.via(a).info().outcome) == (1, "finished")
            assert "Could not move to node b, so it continued on node a" in why
        check_accounting(members, tmp_path, {"a": [NAME]})


def test_paused_vm_stays_paused_through_a_drain_and_a_crash(tmp_path: Path) -> None:
    with cluster(tmp_path, "a", "b") as members:
        a, b = members
        counter = Counter(members, tmp_path)
        job = counter.via(a)

        def is_on_disk_at_b(*, after_pid: int = 0) -> bool:
            with suppress(MaxwellError):
                now = job.info()
                assert now.outcome is None or now.cause in {"migrated", "node_lost"}, job.why()
                return (now.node, now.vm_state) == ("b", "suspended") and now.pid > after_pid
            return False

        assert counter.via(b).pause().vm_state == "suspended"
        set_drained(a)
        await_true("the VM has moved", is_on_disk_at_b)
        counter.await_explanation("Arrived paused on node b", a)
        pid = job.info().pid
        b.kill()
        b.start()
        b.await_joined()
        await_true("the VM is back", lambda: is_on_disk_at_b(after_pid=pid))
        assert (job.info().paused_by_user, counter.steps_on(b)) == (True, [])
        assert job.resume().vm_state == "running"
        counter.await_progress(b)
        assert (counter.finish().restarts, counter.runs) == (0, 1)
        check_accounting(members, tmp_path, {"a": [NAME]})
