"""Runs inside the outer guest: compares the BPF scheduler's bills with cpu.stat."""

import time

import pytest

from support.kernel_scheduler.guard import require_outer_guest
from support.kernel_scheduler.testbed import PPM, RESERVE_PPM, UNLIMITED, Testbed, cpu_stat_ns

require_outer_guest()

MS = 1_000_000


def assert_billed_like_cpu_stat(bed, jobs, used_ns):
    """Starts the workloads, and compares the accounts after each job has used `used_ns`."""
    time.sleep(0.1)  # Lets the workloads reach their gate. The result does not depend on it.
    before = [(bed.usage(job), cpu_stat_ns(job.cgroup)) for job in jobs]
    bed.start()
    ends = {job: first_ns + used_ns for job, (_, first_ns) in zip(jobs, before, strict=True)}
    bed.wait_until(lambda: all(cpu_stat_ns(job.cgroup) >= end for job, end in ends.items()))
    bed.freeze()
    for job, (first, first_ns) in zip(jobs, before, strict=True):
        last = bed.usage(job)
        billed_ns, actual_ns = last.used_ns - first.used_ns, cpu_stat_ns(job.cgroup) - first_ns
        print(f"billed {billed_ns / actual_ns:.3%} of {actual_ns / MS:.0f} ms")
        assert billed_ns == pytest.approx(actual_ns, rel=0.02)
        assert RESERVE_PPM <= (last.cost - first.cost) * PPM / billed_ns <= job.bid_ppm


def test_smoke_billed_time_matches_cpu_stat():
    with Testbed() as bed:
        jobs = [bed.job(2), bed.job(2)]
        bed.spawn("spin", *(job.cgroup for job in jobs), copies=2, cpus=bed.cpus)
        assert_billed_like_cpu_stat(bed, jobs, 300 * MS)


@pytest.mark.parametrize("behaviour", ["spin", "nap", "fork", "migrate", "threads"])
def test_billed_time_matches_cpu_stat_on_two_cpus(behaviour):
    with Testbed(cpus=[0, 1]) as bed:
        jobs, copies = [bed.job(2), bed.job(2)], 1 if behaviour == "threads" else 3
        bed.spawn(behaviour, *(job.cgroup for job in jobs), copies=copies, cpus=[0, 1])
        # Long enough to absorb a stall of the emulator in the last, unbilled context switch.
        assert_billed_like_cpu_stat(bed, jobs, 8_000 * MS)


def test_billed_time_includes_context_switches():
    """Needs the instruction clock: the scheduler leaves switches over 50 ms for the cell to bill.

    These jobs spend most of their time in switches, which a loaded host can stall for that long.
    """
    with Testbed() as bed:
        jobs = [bed.job(2), bed.job(2)]
        bed.spawn("yield_cpu", *(job.cgroup for job in jobs), copies=3)
        assert_billed_like_cpu_stat(bed, jobs, 200 * MS)


def test_descendant_cgroups_pay_from_their_ancestor():
    with Testbed() as bed:
        job = bed.job(2)
        child = bed.cgroup(job.cgroup)
        deepest = child
        for _ in range(20):
            deepest = bed.cgroup(deepest)
        bed.spawn("spin", child, deepest, cpus=bed.cpus)
        assert_billed_like_cpu_stat(bed, [job], 500 * MS)


def test_running_task_pays_the_job_that_it_is_moved_to():
    with Testbed() as bed:
        first, second = bed.job(2), bed.job(2)
        bed.spawn("spin", first.cgroup)
        bed.start()
        bed.wait_until(lambda: bed.usage(first).used_ns >= 100 * MS)
        (second.cgroup / "cgroup.procs").write_text((first.cgroup / "cgroup.procs").read_text())
        bed.wait_until(lambda: bed.usage(second).used_ns >= 100 * MS)
        moved = bed.usage(first)
        bed.wait_until(lambda: bed.usage(second).used_ns >= 300 * MS)
        assert bed.usage(first) == moved


@pytest.mark.parametrize("behaviour", ["spin", "nap", "fork"])
def test_exhausted_allowance_stops_a_job_until_it_is_raised(behaviour):
    with Testbed() as bed:
        job = bed.job(2)
        bed.spawn(behaviour, bed.cgroup(job.cgroup), copies=3, cpus=bed.cpus)
        allowance = bed.usage(job).cost + 200 * MS
        bed.maps.set_allowance(job.slot, allowance)
        bed.start()
        bed.wait_until(lambda: bed.usage(job).cost >= allowance - MS)
        bed.wait_until(lambda: is_stopped(job))
        stopped_ns = cpu_stat_ns(job.cgroup)
        time.sleep(1)
        assert cpu_stat_ns(job.cgroup) == stopped_ns
        bed.maps.set_allowance(job.slot, UNLIMITED)
        bed.wait_until(lambda: cpu_stat_ns(job.cgroup) >= stopped_ns + 100 * MS)


def is_stopped(job):
    before = cpu_stat_ns(job.cgroup)
    time.sleep(0.3)
    return cpu_stat_ns(job.cgroup) == before
