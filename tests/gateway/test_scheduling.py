"""The scheduler's policy against the mock provider's rules, in virtual time."""

from statistics import median

import pytest

from maxwell.gateway.engine.scheduling import bidder_tree
from maxwell.gateway.shared.rate_limit_ipc import StatedLimits
from support.gateway.crowds import calls, endless, growing, waits
from support.provider import Limiter
from support.virtual_crowd import UNIX_S, Agent, Crowd

pytestmark = pytest.mark.slow

MAXIMUM_BID = 256_000_000


def run_batch(crowd, agents, parallel=None, until_s=10**6):
    node, queued = crowd.node(), agents[::-1]

    def has_room(active):
        return active < parallel if parallel else node.starts("b", active, crowd.now_ns)

    def start_jobs():
        while queued and has_room(len(crowd.running)):
            queued[-1].batch = "b"
            crowd.start([queued.pop()])

    crowd.run_batch(start_jobs, lambda: queued or crowd.running, until_s)


def share_used(crowd, name, until_s):
    """Returns the share of a limit that is used from the second minute on."""
    crowd.run(60)
    before = crowd.limiter.used[name]
    crowd.run(until_s)
    assert crowd.nodes[0].has_calls
    return (crowd.limiter.used[name] - before) / (crowd.limiter.limits[name] * (until_s / 60 - 1))


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(
    ("style", "name", "limit", "options", "least"),
    [
        ("openai", "requests", 80, {}, 0.9),
        ("openai", "tokens", 400_000, {}, 0.9),
        ("openai", "requests", 80, {"algorithm": "fixed"}, 0.8),
        ("openai", "tokens", 400_000, {"algorithm": "sliding"}, 0.8),
        ("openai", "requests", 80, {"headers": False}, 0.8),
        ("anthropic", "input_tokens", 100_000, {}, 0.9),
        ("anthropic", "output_tokens", 12_000, {}, 0.85),
        ("gemini", "requests", 80, {"headers": False}, 0.8),
        ("gemini", "tokens", 400_000, {"headers": False, "algorithm": "fixed"}, 0.8),
        ("gemini", "tokens", 400_000, {"headers": False, "algorithm": "sliding"}, 0.8),
    ],
)
def test_limit_is_used_with_few_refusals(style, name, limit, options, least, is_stream):
    crowd = Crowd(Limiter(style, **{name: limit}, **options), is_stream=is_stream)
    agents = crowd.start(growing(100))
    assert share_used(crowd, name, 360) >= least
    crowd.run()
    assert all(agent.has_finished for agent in agents)
    assert crowd.refused_share() < 0.05


def test_output_maximum_is_counted_where_the_provider_counts_it():
    crowd = Crowd(Limiter("azure", tokens=600_000), output_max=8_000)
    crowd.start(growing(100))
    assert share_used(crowd, "tokens", 240) >= 0.9
    assert crowd.refused_share() < 0.05


@pytest.mark.parametrize("style", ["openai", "anthropic", "gemini"])
def test_no_call_waits_without_contention(style):
    crowd = Crowd(Limiter(style, requests=2_000, tokens=10_000_000))
    agents = crowd.start(growing(100))
    crowd.run()
    assert max(waits(agents)) < 0.1
    assert not any(agent.premium_credits for agent in agents)


@pytest.mark.parametrize("kind", ["overload", "error"])
def test_outage_gets_few_requests_and_ends_no_agent(kind):
    crowd = Crowd(Limiter("openai", requests=200))
    crowd.outage = 70, 190, kind
    agents = crowd.start(growing(100, timeout_s=450))
    crowd.run(150)
    assert "overload or outage" in agents[0].limit_text + agents[1].limit_text
    crowd.run()
    assert all(agent.has_finished for agent in agents)
    assert sum(status != 200 for time_s, status, _ in crowd.log if 70 < time_s < 190) < 60
    assert any(190 < time_s < 200 for time_s, *_ in crowd.log)


def test_server_errors_are_passed_on_once_they_prove_permanent():
    crowd = Crowd(Limiter("openai"))
    crowd.outage = 10, 10**9, "error"
    crowd.start(growing(30))
    crowd.run(700)
    assert not crowd.running


@pytest.mark.parametrize(("style", "headers"), [("openai", True), ("gemini", False)])
def test_two_nodes_and_another_program_share_a_key(style, headers):
    crowd = Crowd(Limiter(style, requests=240, headers=headers))

    def other_program():
        crowd.limiter.admit(UNIX_S + crowd.now_s, input_tokens=1, output_max=None)
        crowd.later(0.5, other_program)

    other_program()
    first, second = (crowd.start(growing(50, timeout_s=450), crowd.node()) for _ in range(2))
    crowd.run()
    assert all(agent.has_finished for agent in first + second)
    assert crowd.now_s < 1.5 * 800 / 2
    assert crowd.refused_share() < 0.15


@pytest.mark.parametrize("style", ["anthropic", "gemini"])
def test_oversized_requests_do_not_slow_others(style):
    crowd = Crowd(Limiter(style, tokens=1_000_000, headers=style != "gemini"))
    agents = crowd.start(endless(5))
    crowd.run(5)
    crowd.start([Agent([(3_000_000, 1)]) for _ in range(3)])
    crowd.run(200)
    assert max(waits(agents)) < 0.1


def test_stated_limit_holds_in_every_minute():
    crowd = Crowd(Limiter("openai", headers=False))
    crowd.start(endless(50, demand={"stated": StatedLimits((120, 0, 0, 0))}))
    crowd.run(300)
    for start_s in range(0, 240, 10):
        assert 118 <= sum(start_s <= time_s < start_s + 60 for time_s, *_ in crowd.log) <= 134


@pytest.mark.parametrize(
    ("few", "many"), [(("a", "a"), ("b", "b")), (("g1",), ("g2",)), (("a", "g1"), ("a", "g2"))]
)
@pytest.mark.parametrize("tokens", [2_000, 500, 10_000])
def test_more_jobs_or_larger_calls_win_no_larger_share(few, many, tokens):
    crowd = Crowd(Limiter("openai", tokens=12_000, window_s=6))
    few, many = crowd.start(endless(5, payers=few)), crowd.start(endless(100, tokens, payers=many))
    crowd.run(600)
    assert calls(few) * 2_000 == pytest.approx(calls(many) * tokens, rel=0.15)


@pytest.mark.parametrize("payers", [(), ("lab", "lab")])
def test_high_bidder_goes_first_and_pays_only_other_bidders_price(payers):
    crowd = Crowd(Limiter("openai", requests=24, window_s=6))
    others = crowd.start(endless(100, payers=payers))
    (high,) = crowd.start(endless(1, payers=payers, bid_ppm=8_000_000))
    crowd.run(200)
    assert median(high.waits_s) < median(waits(others)) / 10
    assert (high.premium_credits > 0) == (not payers)
    assert high.premium_credits <= high.step * 7_000


@pytest.mark.parametrize("payers", [(), ("lab", "lab")])
def test_call_at_the_reserve_price_is_served_within_the_bound(payers):
    crowd = Crowd(Limiter("openai", requests=12, window_s=6))
    crowd.start(endless(20, payers=payers, bid_ppm=MAXIMUM_BID, quality_ppm=8_000_000))
    low = crowd.start(endless(5, payers=payers, bid_ppm=1_000_000, quality_ppm=125_000))
    crowd.run(400)
    assert min(agent.step for agent in low) >= 3
    assert max(waits(low)) <= bidder_tree.OLDEST_DIVISOR * 25 / 2
    assert not any(agent.premium_credits for agent in low)


def test_bid_that_is_raised_during_a_wait_takes_effect():
    crowd = Crowd(Limiter("openai", requests=6, window_s=6))
    crowd.start(endless(100, bid_ppm=4_000_000))
    crowd.run(30)
    (agent,) = crowd.start(endless(1))
    crowd.run(40)
    assert not agent.waits_s
    agent.bid_ppm = MAXIMUM_BID
    crowd.run(45)
    assert agent.waits_s


@pytest.mark.parametrize("worse", [{"is_looping": True}, {"quality_ppm": 500_000}])
def test_loops_and_low_quality_yield(worse):
    crowd = Crowd(Limiter("openai", requests=12, window_s=6))
    better, worse = crowd.start(endless(20)), crowd.start(endless(20, **worse))
    crowd.run(300)
    assert calls(better) > 4 * calls(worse) > 0


def test_client_with_a_short_timeout_keeps_its_place():
    crowd = Crowd(Limiter("openai", requests=12, window_s=6))
    crowd.start(endless(80))
    impatient = crowd.start(growing(20, timeout_s=15))
    crowd.run(900)
    assert all(agent.has_finished for agent in impatient)


def test_expiring_caches_go_first(monkeypatch):
    def recomputed_tokens():
        crowd = Crowd(Limiter("anthropic", input_tokens=18_000))
        crowd.start(growing(60, 6))
        crowd.run()
        return crowd.recomputed_tokens

    with_preference = recomputed_tokens()
    monkeypatch.setattr(bidder_tree, "EXPIRY_MARGIN_NS", 0)
    assert with_preference < recomputed_tokens() / 4


@pytest.mark.parametrize("models", [1, 3])
def test_power_stays_at_the_cap(models):
    crowd = Crowd(Limiter("openai"))
    crowd.node(power_mw=2_000_000)
    for model in range(models):
        crowd.start(growing(90 // models, 20, model=str(model)))
    crowd.run(300)
    assert crowd.energy_uj / 300 == pytest.approx(2_000e6, rel=0.05)


def test_power_is_auctioned_like_any_limit():
    crowd = Crowd(Limiter("openai"))
    crowd.node(power_mw=100_000)
    few = crowd.start(endless(5, payers=("a", "a"), model="x"))
    many = crowd.start(endless(50, payers=("b", "b"), model="x"))
    (high,) = crowd.start(endless(1, model="y", bid_ppm=8_000_000))
    crowd.run(400)
    assert calls(few) == pytest.approx(calls(many), rel=0.15)
    assert median(high.waits_s) < 1


@pytest.mark.parametrize(("tool_s", "is_kept"), [(0.5, True), (30, False)])
def test_slot_is_kept_for_a_conversation_that_returns_soon(tool_s, is_kept):
    crowd = Crowd(Limiter("openai"))
    agents = crowd.start(growing(6, tool_s=tool_s, demand={"server_slots": 2}))
    crowd.run()
    later_waits = [wait_s for agent in agents for wait_s in agent.waits_s[1:]]
    if is_kept:
        assert max(later_waits) < 0.1
    assert crowd.now_s < 8 * (4 + tool_s) * (3.5 if is_kept else 1.3)


def test_kept_slot_does_not_starve_others():
    crowd = Crowd(Limiter("openai"))
    agents = crowd.start(endless(3, demand={"server_slots": 1}))
    crowd.run(1_000)
    assert min(agent.step for agent in agents) > 100
    assert max(waits(agents)) < 400


@pytest.mark.parametrize(
    ("style", "limits"), [("anthropic", {"input_tokens": 100_000}), ("openai", {"tokens": 800_000})]
)
def test_batch_starts_as_many_jobs_as_the_limit_carries(style, limits):
    durations_s = []
    for parallel in (None, 30):
        crowd, agents = Crowd(Limiter(style, **limits)), growing(200, 15)
        run_batch(crowd, agents, parallel)
        durations_s.append(crowd.now_s)
        assert not crowd.recomputed_tokens
        assert sorted(waits(agents))[-30] < 60
    assert durations_s[0] < 1.1 * durations_s[1]


@pytest.mark.parametrize(
    ("limits", "tokens", "within_s"),
    [({"tokens": 10**8}, 2_000, 15), ({}, 50, 15), ({}, 2_000, 15)],
)
def test_batch_without_contention_starts_all_of_its_jobs(limits, tokens, within_s):
    crowd = Crowd(Limiter("openai", **limits))
    run_batch(crowd, endless(200, tokens), until_s=within_s)
    assert len(crowd.running) == 200


@pytest.mark.parametrize("limits", [{"tokens": 10**8}, {}])
def test_first_reply_without_a_shortage_starts_many_jobs(limits):
    crowd = Crowd(Limiter("openai", **limits))
    run_batch(crowd, endless(150, 5_000), until_s=3)
    assert len(crowd.running) == 150


def test_batch_without_a_dollar_limit_is_paced_from_its_first_call():
    crowd = Crowd(Limiter("openai", requests=10))
    node = crowd.node()
    assert node.starts("b", 500, crowd.now_ns, expects_calls=False) is None
    crowd.start(endless(20, batch="b"))
    crowd.run(5)
    assert node.starts("b", 20, crowd.now_ns, expects_calls=False) == 0


@pytest.mark.parametrize("limits", [{"tokens": 10**8}, {}])
def test_short_jobs_with_little_load_start_almost_as_fast_as_without_pacing(limits):
    durations_s = []
    for parallel in (None, 500):
        crowd = Crowd(Limiter("openai", **limits))
        run_batch(crowd, [Agent([(10, 50)], tool_s=0) for _ in range(500)], parallel)
        durations_s.append(crowd.now_s)
    assert durations_s[0] <= 4 * durations_s[1]


def test_scheduler_forgets_jobs_that_have_ended():
    crowd = Crowd(Limiter("openai", requests=60))
    node = crowd.node(power_mw=500_000)
    crowd.start(growing(30, 4, timeout_s=5) + growing(30, 4, payers=("a", "g"), timeout_s=5))
    crowd.run()
    (limit,) = node._limits.values()
    assert not (node.jobs)
    assert not (limit.queue.calls)
    assert not (limit.room.in_flight)
    assert not (limit.queue.bidders._root.children)
    assert not (node.power.queue.bidders._root.children)


def test_pace_recovers_from_a_refusal_that_another_program_caused():
    crowd = Crowd(Limiter("gemini", tokens=2_000_000, headers=False, algorithm="fixed"))
    crowd.start([Agent([(200, 1)] * 4)])
    crowd.run(3)
    crowd.limiter.admit(UNIX_S + 3, input_tokens=1_999_700, output_max=None)
    crowd.run(60)
    agents = crowd.start(endless(10, 40_000))
    crowd.run(360)
    assert calls(agents) > 60


def test_stated_limit_lasts_as_long_as_its_job_and_one_call_uses_at_most_a_minute():
    crowd = Crowd(Limiter("openai"), output_max=10**7)
    others = crowd.start(endless(3))
    crowd.start([Agent([(1, 1)] * 2, demand={"stated": StatedLimits((0, 1_000, 0, 0))})])
    crowd.run(400)
    assert 50 < max(waits(others)) < 250
    assert all(agent.waits_s[-1] < 0.1 for agent in others)


def test_place_that_is_kept_does_not_refuse_a_call_that_cannot_wait():
    crowd = Crowd(Limiter("openai"))
    slot = {"stated": StatedLimits(concurrent_calls=1)}
    crowd.start([Agent([(1, 300)], demand=slot, tool_s=100)])
    crowd.run(1)
    crowd.start([Agent([(1, 1)], timeout_s=4)])
    crowd.run(8)
    (agent,) = crowd.start([Agent([(1, 1)], demand={"may_wait": False})])
    crowd.run(11)
    assert agent.has_finished


def test_call_that_no_longer_fits_when_resumed_ends_the_round():
    crowd = Crowd(Limiter("openai", requests=1))
    (agent,) = crowd.start(endless(1))
    crowd.run(5)
    crowd.nodes[0].run(crowd.now_ns + 10**11)  # The agent's job reads another time.
    assert agent.limit_text


def test_half_used_daily_limit_does_not_hold_a_batch_back():
    crowd = Crowd(Limiter("openai", requests=10_000, window_s=86_400))
    for _ in range(6_000):
        crowd.limiter.admit(UNIX_S, input_tokens=1, output_max=None)
    run_batch(crowd, endless(50), until_s=10)
    assert len(crowd.running) == 50


def test_headers_that_hide_a_shorter_window_do_not_cause_constant_refusals():
    class PerSecond(Limiter):
        def _headers(self, now_s):
            stated = {"x-ratelimit-limit-requests": "240", "x-ratelimit-reset-requests": "1s"}
            return super()._headers(now_s) | stated

    crowd = Crowd(PerSecond("openai", requests=4, window_s=1))
    agents = crowd.start(endless(20))
    crowd.run(30)
    assert calls(agents) > 90
    assert crowd.refused_share(since_s=5) < 0.15


def test_impatient_client_is_told_when_the_limit_has_room():
    crowd = Crowd(Limiter("openai", requests=1))
    (agent,) = crowd.start([Agent([(1, 1)] * 3, timeout_s=3)])
    crowd.run()
    assert agent.has_finished
    assert crowd.now_s < 130
