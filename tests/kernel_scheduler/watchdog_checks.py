"""Runs inside the outer guest: workloads that must not make Linux eject the scheduler.

Linux ejects a scheduler that leaves a runnable task waiting for longer than its timeout, which is
at most 30 s. It looks for such tasks every half timeout.
"""

import os
import time
from itertools import cycle

from support.kernel_scheduler.guard import require_outer_guest
from support.kernel_scheduler.testbed import RESERVE_PPM, Testbed, cpu_stat_ns
from support.kernel_scheduler.workload import THREADS

require_outer_guest()

DETECTION_S = 47


def outlast_watchdog(bed, action=lambda: None):
    end = time.monotonic() + DETECTION_S
    bed.wait_until(lambda: action() or time.monotonic() > end, interval_s=0.2)


def task_ids(job):
    return [int(x) for x in (job.cgroup / "cgroup.threads").read_text().split()]


def test_jobs_that_never_win_do_not_eject_the_scheduler():
    with Testbed() as bed:
        high, low, broke, below_reserve = bed.job(256), bed.job(1), bed.job(2), bed.job(2)
        losers = (low, broke, below_reserve)
        bed.spawn("spin", *(job.cgroup for job in losers), copies=2, cpus=bed.cpus)
        for cpu in bed.cpus:
            bed.spawn("spin", high.cgroup, cpus=[cpu])
        bed.maps.set_allowance(broke.slot, 0)
        bed.maps.set_bid(below_reserve.slot, RESERVE_PPM // 2, RESERVE_PPM)
        before = [cpu_stat_ns(job.cgroup) for job in losers]
        bed.start()
        outlast_watchdog(bed)
        for job, start in zip(losers, before, strict=True):
            share = (cpu_stat_ns(job.cgroup) - start) / cpu_stat_ns(high.cgroup)
            print(f"a loser had {share:.3%} of the winner's CPU time")
            assert share < 0.02


def test_jobs_with_hundreds_of_threads_do_not_eject_the_scheduler():
    with Testbed() as bed:
        high, low, broke = bed.job(256), bed.job(256), bed.job(256)
        jobs = (high, low, broke)
        bed.spawn("threads", *(job.cgroup for job in jobs), cpus=bed.cpus)
        bed.start()
        bed.maps.set_bid(low.slot, RESERVE_PPM, RESERVE_PPM)
        bed.maps.set_allowance(broke.slot, 0)
        outlast_watchdog(bed)
        assert [runnable_tasks(job) for job in jobs] == [THREADS] * 3


def runnable_tasks(job):
    def is_runnable(task):
        with open(f"/proc/{task}/status") as status:
            return "State:\tR" in status.read(200)

    return sum(map(is_runnable, task_ids(job)))


def test_affinity_changes_do_not_eject_the_scheduler_on_two_cpus():
    """Tasks move themselves, and are moved while they wait."""
    with Testbed(cpus=[0, 1]) as bed:
        high, mover, low, broke = bed.job(64), bed.job(64), bed.job(1), bed.job(2)
        bed.spawn("migrate", mover.cgroup, copies=4, cpus=[0, 1])
        bed.spawn("migrate", low.cgroup, broke.cgroup, copies=2, cpus=[0, 1])
        for cpu in bed.cpus:
            bed.spawn("spin", high.cgroup, cpus=[cpu])
        bed.maps.set_allowance(broke.slot, 0)
        tasks, masks = [task_ids(job)[0] for job in (mover, low, broke)], cycle([{0}, {1}, {0, 1}])

        def move_tasks():
            mask = next(masks)
            for task in tasks:
                os.sched_setaffinity(task, mask)

        before = cpu_stat_ns(broke.cgroup)
        bed.start()
        outlast_watchdog(bed, move_tasks)
        assert bed.usage(mover).wins > 100
        assert cpu_stat_ns(broke.cgroup) - before < 0.02 * cpu_stat_ns(high.cgroup)


def test_job_on_a_cpu_without_a_cell_does_not_run_for_free_on_two_cpus():
    with Testbed(cpus=[0]) as bed:
        job = bed.job(2)
        bed.spawn("spin", job.cgroup)
        [task] = task_ids(job)
        os.sched_setaffinity(task, {1})
        bed.maps.set_allowance(job.slot, bed.usage(job).cost + 100_000_000)
        bed.start()
        outlast_watchdog(bed)
        assert cpu_stat_ns(job.cgroup) < 0.05 * DETECTION_S * 1e9
