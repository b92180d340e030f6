"""Runs inside the outer guest with one CPU, whose clock advances 1 ns per instruction.

Durations here are instruction counts, so they do not depend on the host's speed or load.
"""

import re
import time
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.engine.kernel import loader
from support.kernel_scheduler.guard import require_outer_guest
from support.kernel_scheduler.probe_programs import loaded_program
from support.kernel_scheduler.testbed import RESERVE_PPM, SEED, Testbed, cpu_stat_ns

require_outer_guest()

MS = 1_000_000
TICK_NS = 4 * MS


def bpf_run_time_ns():
    """Returns Linux's measurement of the time spent in the programs that this process loaded."""
    total = 0
    for path in Path("/proc/self/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            total += sum(
                map(int, re.findall(r"^run_time_ns:\s*(\d+)", path.read_text(), re.MULTILINE))
            )
    return total


def cost_per_decision(cgroups):
    """Returns the scheduler's own count of operations, and Linux's count of instructions."""
    with Testbed() as bed:
        jobs = [bed.job(2 + index % 10 / 10) for index in range(cgroups)]
        bed.spawn("yield_cpu", *(job.cgroup for job in jobs))
        bed.start()
        bed.wait_for_decisions(10 * cgroups)
        first = (*bed.maps.counters(0), bpf_run_time_ns())
        bed.wait_for_decisions(10_000)
        last = (*bed.maps.counters(0), bpf_run_time_ns())
        assert all(bed.usage(job).wins for job in jobs)
    decisions, operations, instructions = (b - a for a, b in zip(first, last, strict=True))
    return operations / decisions, instructions / decisions


def test_decision_at_1000_cgroups_costs_at_most_three_times_that_at_10():
    switch = Path("/proc/sys/kernel/bpf_stats_enabled")
    switch.write_text("1")
    try:
        few, many = cost_per_decision(10), cost_per_decision(1_000)
    finally:
        switch.write_text("0")
    for unit, at_10, at_1000 in zip(("operations", "instructions"), few, many, strict=True):
        print(f"{unit} per decision: {at_10:.1f} at 10 cgroups, {at_1000:.1f} at 1,000")
    for at_10, at_1000 in zip(few, many, strict=True):
        assert 0 < at_10 < at_1000 <= 3 * at_10


@pytest.mark.parametrize(
    ("behaviour", "jobs"), [("spin", 1), ("spin", 50), ("nap", 10), ("yield_cpu", 10), ("fork", 4)]
)
def test_system_task_gets_half_of_a_cpu_against_the_highest_bids(behaviour, jobs):
    with Testbed() as bed:
        system, cgroups = bed.cgroup(), [bed.job(256).cgroup for _ in range(jobs)]
        bed.spawn("spin", system)
        bed.spawn(behaviour, *cgroups)
        before = [cpu_stat_ns(x) for x in (system, *cgroups)]
        bed.start()
        time.sleep(1)
        used = [cpu_stat_ns(x) - y for x, y in zip((system, *cgroups), before, strict=True)]
    share = used[0] / sum(used)
    print(f"the system task had {share:.1%}")
    assert 0.47 <= share < 1


@pytest.mark.parametrize(("behaviour", "copies"), [("spin", 1), ("spin", 8), ("fork", 2)])
def test_job_overdraws_its_allowance_by_at_most_one_tick(behaviour, copies):
    with Testbed() as bed:
        job = bed.job(2)
        bed.spawn(behaviour, job.cgroup, copies=copies)
        # A job without competitors pays the reserve price: one unit per nanosecond.
        bed.maps.set_allowance(job.slot, bed.usage(job).cost + 50 * MS)
        before = cpu_stat_ns(job.cgroup)
        bed.start()
        time.sleep(0.5)
        used_ns = cpu_stat_ns(job.cgroup) - before
    print(f"an allowance of 50 ms bought {used_ns / MS:.2f} ms")
    assert 49 * MS <= used_ns <= 51 * MS + TICK_NS


def test_hundreds_of_waiting_threads_get_little_cpu_time():
    """Each thread gets short turns, to keep Linux's watchdog from ejecting the scheduler."""
    with Testbed() as bed:
        jobs = _high, low, broke = bed.job(256), bed.job(256), bed.job(256)
        bed.spawn("threads", *(job.cgroup for job in jobs))
        bed.maps.set_bid(low.slot, RESERVE_PPM, RESERVE_PPM)
        bed.maps.set_allowance(broke.slot, 0)
        before = [cpu_stat_ns(job.cgroup) for job in jobs]
        bed.start()
        time.sleep(7)
        used = [cpu_stat_ns(job.cgroup) - x for job, x in zip(jobs, before, strict=True)]
    shares = [x / sum(used) for x in used[1:]]
    print("the low bidder had {:.2%}, the bankrupt job {:.2%}".format(*shares))
    assert all(0 < share < 0.02 for share in shares)


def test_waking_threads_do_not_shorten_a_rivals_slices():
    """A higher bidder that has lost an auction cannot force another by waking more threads."""
    with Testbed() as bed:
        plain, waking = bed.job(2), bed.job(2.1)
        bed.spawn("spin", plain.cgroup, waking.cgroup)
        bed.spawn("timer", waking.cgroup, copies=20)
        bed.start()
        bed.wait_until(lambda: bed.usage(plain).wins >= 100)
        usage = bed.usage(plain)
    print(f"the rival's slices lasted {usage.used_ns / usage.wins / MS:.2f} ms")
    assert usage.used_ns / usage.wins >= 2.9 * MS


def test_changing_the_policy_does_not_extend_a_turn():
    with Testbed() as bed:
        job = bed.job(2)
        bed.spawn("toggle_policy", job.cgroup)
        bed.maps.set_allowance(job.slot, bed.usage(job).cost + 20 * MS)
        before = cpu_stat_ns(job.cgroup)
        bed.start()
        time.sleep(0.5)
        used_ns = cpu_stat_ns(job.cgroup) - before
    print(f"an allowance of 20 ms bought {used_ns / MS:.2f} ms")
    assert used_ns <= 21 * MS + TICK_NS


def test_waking_high_bidder_overtakes_system_tasks_without_starving_them():
    with Testbed() as bed:
        system, low, high, greedy = bed.cgroup(), bed.job(1), bed.job(256), bed.job(16)
        bed.spawn("spin", system, low.cgroup)
        bed.spawn("nap", greedy.cgroup)
        bed.spawn("timer", high.cgroup)
        schedstat = Path("/proc", (high.cgroup / "cgroup.procs").read_text().strip(), "schedstat")
        bed.start()
        time.sleep(0.2)
        cgroups = (system, low.cgroup, high.cgroup, greedy.cgroup)
        before = [*map(cpu_stat_ns, cgroups), *map(int, schedstat.read_text().split())]
        time.sleep(1)
        after = [*map(cpu_stat_ns, cgroups), *map(int, schedstat.read_text().split())]
    *used, _, waited_ns, turns = (b - a for a, b in zip(before, after, strict=True))
    print(f"the high bidder waited {waited_ns / turns / MS:.2f} ms per turn")
    assert waited_ns / turns < 0.5 * MS
    assert used[0] / sum(used) >= 0.47


def test_killed_job_exits_next_to_a_busy_system_task():
    with Testbed() as bed:
        job = bed.job(2)
        bed.spawn("spin", job.cgroup, copies=4)
        bed.spawn("spin", bed.cgroup())
        bed.start()
        time.sleep(0.1)
        (job.cgroup / "cgroup.kill").write_text("1")
        bed.scheduler.release(job.slot)
        time.sleep(0.3)
        assert "populated 0" in (job.cgroup / "cgroup.events").read_text()


def mean_wait_ns(job, seconds):
    """Returns how long the job's only task waits for each turn during the next `seconds`."""
    schedstat = Path("/proc", (job.cgroup / "cgroup.procs").read_text().strip(), "schedstat")
    before = schedstat.read_text().split()
    time.sleep(seconds)
    after = schedstat.read_text().split()
    _, waited_ns, turns = (int(b) - int(a) for a, b in zip(before, after, strict=True))
    print(f"{turns} turns, after {waited_ns / turns / MS:.3f} ms on average")
    return waited_ns / turns


def test_high_bidder_preempts_again_when_only_system_tasks_ran_since_its_last_win():
    with Testbed() as bed:
        low, high = bed.job(1), bed.job(256)
        bed.spawn("spin", bed.cgroup(), low.cgroup)
        bed.spawn("doze", high.cgroup)
        bed.start()
        time.sleep(0.1)
        assert mean_wait_ns(high, 0.3) < 0.05 * MS


def test_job_that_sleeps_often_preempts_an_equal_bid_with_the_rest_of_its_slice():
    with Testbed() as bed:
        busy, sleeper = bed.job(2), bed.job(2)
        bed.spawn("spin", busy.cgroup)
        bed.spawn("doze", sleeper.cgroup)
        bed.start()
        assert mean_wait_ns(sleeper, 0.3) < 0.5 * MS


@pytest.mark.parametrize("behaviour", ["doze", "nap"])
def test_resumed_slices_take_nothing_from_a_busy_job(behaviour):
    """The sleepers could fill the CPU, so only the auction limits them."""
    with Testbed() as bed:
        busy, sleepers = bed.job(2), [bed.job(2) for _ in range(8)]
        bed.spawn("spin", busy.cgroup)
        bed.spawn(behaviour, *(job.cgroup for job in sleepers))
        before = {job: bed.usage(job) for job in (busy, *sleepers)}
        bed.start()
        time.sleep(1)
        used = {job: bed.usage(job).used_ns - x.used_ns for job, x in before.items()}
        wins = {job: bed.usage(job).wins - x.wins for job, x in before.items()}
    busy_ns = used[busy] / wins[busy]
    sleeper_ns = sum(used[job] for job in sleepers) / sum(wins[job] for job in sleepers)
    print(f"a win was worth {busy_ns / MS:.2f} ms busy, {sleeper_ns / MS:.2f} ms sleeping")
    print(f"the busy job had {used[busy] / sum(used.values()):.1%}")
    assert busy_ns >= 2.8 * MS
    assert sleeper_ns <= 3.3 * MS


def test_ejection_for_an_error_keeps_the_dump(monkeypatch):
    """The program wakes a CPU that does not exist, which Linux treats as an error."""
    monkeypatch.setattr(loader, "possible_cpu_count", lambda: 2)
    with loader.BpfScheduler.load(cpus=[0], seed=SEED, temperature_log2=2) as scheduler:
        time.sleep(0.5)
        assert "invalid CPU 1" in scheduler.exit_reason
        assert "invalid CPU 1" in scheduler.exit_dump
        assert "Backtrace" in scheduler.exit_dump


def test_requested_speed_follows_the_load():
    with loaded_program("requested_speed") as (memory, step), Testbed() as bed:

        def speed():
            for _ in range(5):  # An idle CPU reports only when it is woken.
                time.sleep(0.02)
            step()
            return int.from_bytes(memory[:4], "little")

        job = bed.job(2)
        bed.spawn("spin", job.cgroup)
        idle = speed()
        bed.start()
        busy = speed()
        bed.freeze()
        idle_again = speed()
    print(f"of 1,024, the scheduler requested {idle} idle, {busy} busy and {idle_again} idle again")
    assert max(idle, idle_again) < 512
    assert busy == 1_024
