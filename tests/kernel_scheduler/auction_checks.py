"""Runs inside the outer guest: compares the BPF scheduler's decisions with the reference."""

import math

import pytest

from support.kernel_scheduler.auction_statistics import SIGNIFICANCE, p_values, reference_auction
from support.kernel_scheduler.guard import require_outer_guest
from support.kernel_scheduler.testbed import PPM, RESERVE_PPM, Testbed, cpu_stat_ns

require_outer_guest()

TRACE_CAPACITY = 200_000


def assert_matches_reference(trace, cpu, jobs, decisions, qualities_ppm=None):
    """Tests the first `decisions` decisions on a CPU in which all its jobs competed."""
    auction = reference_auction({job.slot: job.bid_ppm for job in jobs}, qualities_ppm)
    contested = [x for x in trace if x.cpu == cpu and x.bidders == len(jobs)][:decisions]
    assert len(contested) == decisions
    for decision in contested:
        assert RESERVE_PPM <= decision.price_ppm <= auction.bidders[decision.winner].bid_ppm
        assert decision.runner_up in auction.bidders
        assert decision.runner_up != decision.winner
    wins, prices = p_values(auction, [(x.winner, x.price_ppm) for x in contested])
    print(f"CPU {cpu}: {decisions} decisions, p = {wins:.3g} (wins), {prices:.3g} (prices)")
    assert min(wins, prices) > SIGNIFICANCE


def race(bed, decisions):
    """Runs the workloads until each CPU has made more than `decisions` further decisions."""
    bed.start()
    ends = {cpu: bed.decisions(cpu) + decisions * 1.1 + 200 for cpu in bed.cpus}
    bed.wait_until(lambda: all(bed.decisions(cpu) >= end for cpu, end in ends.items()))
    bed.freeze()
    return bed.trace()


def test_smoke_race_matches_the_reference():
    with Testbed(trace_capacity=TRACE_CAPACITY) as bed:
        jobs = [bed.job(bid) for bid in (2, 3, 4)]
        for cpu in bed.cpus:
            bed.spawn("yield_cpu", *(job.cgroup for job in jobs), cpus=[cpu])
        trace = race(bed, 3_000)
    for cpu in bed.cpus:
        assert_matches_reference(trace, cpu, jobs, 3_000)


def test_wins_and_prices_match_the_reference_on_two_cpus():
    """An account that bids on two CPUs has half of its rate on each."""
    with Testbed(cpus=[0, 1], trace_capacity=TRACE_CAPACITY) as bed:
        on_both, boosted = bed.job(4), bed.job(2, quality=2)
        jobs = {
            0: [on_both, bed.job(6), bed.job(8)],
            1: [on_both, boosted, bed.job(2.5), bed.job(3), bed.job(3)],
        }
        for cpu, group in jobs.items():
            bed.spawn("yield_cpu", *(job.cgroup for job in group), cpus=[cpu])
        trace = race(bed, 30_000)
    qualities_ppm = {boosted.slot: 2 * PPM, on_both.slot: math.ceil(0.5**0.25 * PPM)}
    for cpu, group in jobs.items():
        assert_matches_reference(trace, cpu, group, 30_000, qualities_ppm)


def test_descendant_cgroups_share_one_bid():
    with Testbed(cpus=[0], trace_capacity=TRACE_CAPACITY) as bed:
        plain, nested = bed.job(2), bed.job(2)
        children = [bed.cgroup(nested.cgroup) for _ in range(3)]
        bed.spawn("yield_cpu", plain.cgroup, *children, *map(bed.cgroup, children))
        trace = race(bed, 5_000)
    assert_matches_reference(trace, 0, [plain, nested], 5_000)


def test_jobs_of_one_account_share_one_bid():
    with Testbed(cpus=[0], trace_capacity=TRACE_CAPACITY) as bed:
        single, *split = bed.job(2), *(bed.job(2, account=7) for _ in range(5))
        bed.spawn("yield_cpu", *(job.cgroup for job in (single, *split)))
        trace = race(bed, 5_000)
    assert {x.winner for x in trace} == {job.slot for job in (single, *split)}
    first = {job.slot: split[0].slot for job in split} | {single.slot: single.slot, 0: 0}
    merged = [x._replace(winner=first[x.winner], runner_up=first[x.runner_up]) for x in trace]
    assert_matches_reference(merged, 0, [single, split[0]], 5_000)


@pytest.mark.parametrize(
    ("behaviour", "copies"),
    [("spin", 8), ("fork", 1), ("fork", 4), ("nap", 1), ("nap", 8), ("yield_cpu", 8)],
)
def test_forking_and_sleeping_gain_nothing(behaviour, copies):
    """A job competes at an equal bid with one busy process."""
    with Testbed(cpus=[0], trace_capacity=TRACE_CAPACITY) as bed:
        plain, rival = bed.job(2), bed.job(2)
        bed.spawn("spin", plain.cgroup)
        bed.spawn(behaviour, rival.cgroup, copies=copies)
        before = [cpu_stat_ns(job.cgroup) for job in (plain, rival)]
        bed.start()
        bed.wait_until(lambda: bed.usage(plain).wins >= 800)
        bed.freeze()
        plain_ns, rival_ns = (
            cpu_stat_ns(job.cgroup) - start
            for job, start in zip((plain, rival), before, strict=True)
        )
        winners = [x.winner for x in bed.trace() if x.bidders == 2]
    wins, time = winners.count(rival.slot) / len(winners), rival_ns / (plain_ns + rival_ns)
    print(f"{wins:.1%} of {len(winners)} contested slices, {time:.1%} of the CPU time")
    assert len(winners) >= 500
    five_sigma = 2.5 / math.sqrt(len(winners))
    assert wins <= 0.5 + five_sigma
    assert time <= 0.5 + five_sigma
