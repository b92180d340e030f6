"""Runs inside the outer guest with two CPUs: jobs that may use either of them."""

import os
import time

import pytest

from maxwell.engine.kernel import loader
from maxwell.engine.kernel.loader import Place
from support.kernel_scheduler.guard import require_outer_guest
from support.kernel_scheduler.testbed import Testbed, cpu_stat_ns, second_cpu_offline

require_outer_guest()

BOTH = (0, 1)


@pytest.fixture(params=["one_domain", "two_domains"])
def domains(request, monkeypatch):
    if request.param == "two_domains":
        places = [Place(cpu, 0, is_online=True) for cpu in BOTH]
        monkeypatch.setattr(loader, "read_places", lambda _: places)


def tasks_of(cgroup):
    return [int(x) for x in (cgroup / "cgroup.procs").read_text().split()]


def allow_both_cpus(*cgroups):
    for cgroup in cgroups:
        for task in tasks_of(cgroup):
            os.sched_setaffinity(task, BOTH)


def start_on_first_cpu(bed, behaviour, *cgroups, copies=1):
    """Starts workloads on CPU 0, and then allows them both CPUs."""
    bed.spawn(behaviour, *cgroups, copies=copies)
    bed.start()
    allow_both_cpus(*cgroups)


def measure(bed, jobs, seconds):
    """Returns the mean number of CPUs that each job uses, and its price relative to the reserve."""
    time.sleep(0.5)
    start, before = time.monotonic_ns(), [bed.usage(job) for job in jobs]
    time.sleep(seconds)
    elapsed, after = time.monotonic_ns() - start, [bed.usage(job) for job in jobs]
    used = [b.used_ns - a.used_ns for a, b in zip(before, after, strict=True)]
    cpus = [ns / elapsed for ns in used]
    prices = [(b.cost - a.cost) / ns for a, b, ns in zip(before, after, used, strict=True)]
    print("CPUs", *(f"{x:.3f}" for x in cpus), "at prices", *(f"{x:.3f}" for x in prices))
    return cpus, prices


def test_jobs_move_to_free_cpus_and_pay_no_premium(domains):
    with Testbed() as bed:
        jobs = [bed.job(4, cores=1), bed.job(8, cores=1)]
        start_on_first_cpu(bed, "spin", *(job.cgroup for job in jobs))
        cpus, prices = measure(bed, jobs, 3)
    assert min(cpus) > 0.85
    assert max(prices) < 1.05


def test_three_equal_bidders_get_equal_time_at_equal_prices(domains):
    """One of them has more threads than it may run."""
    with Testbed() as bed:
        jobs = [bed.job(4, cores=1) for _ in range(3)]
        bed.spawn("spin", jobs[0].cgroup, copies=3, cpus=BOTH)
        start_on_first_cpu(bed, "spin", *(job.cgroup for job in jobs))
        cpus, prices = measure(bed, jobs, 30)
    assert sum(cpus) > 1.8
    assert cpus == pytest.approx([sum(cpus) / 3] * 3, rel=0.1)
    assert prices == pytest.approx([sum(prices) / 3] * 3, rel=0.1)
    assert min(prices) > 2


@pytest.mark.parametrize(
    ("rates", "shares"),
    [((3, 2, 1, 1), (3 / 7, 2 / 7, 1 / 7, 1 / 7)), ((16, 2, 1), (1 / 2, 1 / 3, 1 / 6))],
    ids=["proportional", "capped"],
)
def test_shares_follow_the_rates_up_to_the_core_limit(rates, shares):
    with Testbed() as bed:
        jobs = [bed.job(4 * rate**0.25, cores=1) for rate in rates]
        start_on_first_cpu(bed, "spin", *(job.cgroup for job in jobs))
        cpus, _ = measure(bed, jobs, 20)
    assert [x / sum(cpus) for x in cpus] == pytest.approx(shares, abs=0.035)


@pytest.mark.parametrize(
    ("threads", "rates", "has_system_tasks"),
    [
        pytest.param((2, 2), (3, 1), False, id="two_each"),
        pytest.param((3, 3), (3, 1), False, id="three_each"),
        pytest.param((2, 1), (1, 1), False, id="equal_against_one"),
        pytest.param((2, 1), (3, 1), False, id="higher_against_one"),
        pytest.param((2, 2), (3, 1), True, id="often_preempted"),
    ],
)
def test_shares_of_threaded_jobs_that_start_on_separate_cpus(threads, rates, has_system_tasks):
    with Testbed() as bed:
        jobs = [bed.job(4 * rate**0.25, cores=2) for rate in rates]
        for cpu in BOTH:
            bed.spawn("spin", jobs[cpu].cgroup, copies=threads[cpu], cpus=[cpu])
            if has_system_tasks:
                bed.spawn("doze", bed.cgroup(), cpus=[cpu])
        bed.start()
        allow_both_cpus(*(job.cgroup for job in jobs))
        cpus, prices = measure(bed, jobs, 20)
    shares = [rate / sum(rates) for rate in rates]
    assert [x / sum(cpus) for x in cpus] == pytest.approx(shares, rel=0.1, abs=0.035)
    assert prices[1] > 2, "the second job keeps a thread of the first waiting"


@pytest.mark.parametrize("behaviour", ["spin", "nap", "fork", "migrate"])
@pytest.mark.parametrize("cores", [1, 2])
def test_job_uses_at_most_its_cores_at_once(behaviour, cores):
    with Testbed() as bed:
        job = bed.job(2, cores=cores)
        bed.spawn(behaviour, job.cgroup, copies=6, cpus=BOTH)
        bed.start()
        [cpus], [price] = measure(bed, [job], 2)
    assert cpus < 1.1 * cores
    assert price == pytest.approx(1, abs=0.001)
    if behaviour in ("spin", "nap"):
        assert cpus > 0.75 * cores


def test_every_thread_of_a_limited_job_runs():
    with Testbed() as bed:
        job = bed.job(2, cores=1)
        threads = [bed.cgroup(job.cgroup) for _ in range(4)]
        bed.spawn("spin", *threads, cpus=BOTH)
        before = [cpu_stat_ns(x) for x in threads]
        bed.start()
        time.sleep(2)
        used = [cpu_stat_ns(x) - ns for x, ns in zip(threads, before, strict=True)]
    assert min(used) > sum(used) / 8


def test_job_that_widens_its_affinity_stays_on_the_cells_cpus():
    with Testbed(cpus=[0]) as bed:
        jobs = [bed.job(2, cores=2) for _ in range(2)]
        bed.spawn("spin", jobs[0].cgroup)
        start_on_first_cpu(bed, "nap", *(job.cgroup for job in jobs))
        cpus, _ = measure(bed, jobs, 2)
    assert 0.75 < sum(cpus) < 1.05
    assert min(cpus) > 0.1


def test_system_tasks_move_to_an_idle_cpu(domains):
    with Testbed() as bed:
        cgroups = [bed.cgroup(), bed.cgroup()]
        start_on_first_cpu(bed, "spin", *cgroups)
        start, before = time.monotonic_ns(), sum(map(cpu_stat_ns, cgroups))
        time.sleep(2)
        assert sum(map(cpu_stat_ns, cgroups)) - before > 1.7 * (time.monotonic_ns() - start)


def test_pinned_and_unpinned_system_tasks_both_run():
    with Testbed() as bed:
        pinned, unpinned = bed.cgroup(), bed.cgroup()
        for cpu in BOTH:
            bed.spawn("spin", pinned, copies=2, cpus=[cpu])
        bed.spawn("spin", unpinned, copies=4, cpus=BOTH)
        before = [cpu_stat_ns(x) for x in (pinned, unpinned)]
        bed.start()
        time.sleep(2)
        used = [cpu_stat_ns(x) - ns for x, ns in zip((pinned, unpinned), before, strict=True)]
    assert used[0] / sum(used) == pytest.approx(0.5, abs=0.15)


def test_jobs_continue_when_the_scheduler_is_attached_again_after_hotplug():
    with Testbed() as bed:
        jobs = [bed.job(4, cores=1) for _ in range(3)]
        bed.spawn("spin", *(job.cgroup for job in jobs), copies=2, cpus=BOTH)
        bed.start()

        def cpus_after_reload():
            while bed.scheduler.exit_reason is None:
                time.sleep(0.05)
            assert "cpu 1 going" in bed.scheduler.exit_reason
            bed.scheduler.attach()
            cpus, _ = measure(bed, jobs, 2)
            assert min(cpus) > sum(cpus) / 5
            return sum(cpus)

        with second_cpu_offline():
            assert 0.75 < cpus_after_reload() < 1.05
        assert cpus_after_reload() > 1.7
