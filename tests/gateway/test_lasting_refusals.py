"""Refusals and headers that can mean two things, against the scheduler in virtual time."""

from math import ceil

import pytest

from support.gateway.crowds import calls, endless, growing, waits
from support.provider import Limiter
from support.provider.rate_limits import failure
from support.virtual_crowd import UNIX_S, Agent, Crowd


class Terse(Limiter):
    """A limit that always refuses in the same words."""

    def __init__(self, kind, **options):
        super().__init__("openai", headers=False, **options)
        self.kind = kind

    def admit(self, now_s, **call):
        verdict = super().admit(now_s, **call)
        return verdict if verdict.status == 200 else failure("openai", self.kind)


def run_without_errors(crowd, agents):
    while crowd.running:
        crowd.run(crowd.now_s + 0.5)
        assert not any(agent.timeouts for agent in agents)


@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("start_s", [0, 10])
def test_lasting_lack_of_quota_fails_calls_after_a_minute_and_leaves_no_pace(count, start_s):
    crowd = Crowd(Limiter("openai"))
    crowd.outage = start_s, start_s + 66, "allocation"
    agents = crowd.start(endless(count, batch="b"))
    crowd.run(start_s + 59)
    assert not any(agent.timeouts for agent in agents)
    assert crowd.nodes[0].refused_batches(crowd.now_ns) == ["b"]
    crowd.run(start_s + 66)
    assert not crowd.running
    crowd.outage = 0, 0, ""
    agents = crowd.start(growing(10))
    crowd.run()
    assert max(waits(agents)) < 0.1


@pytest.mark.parametrize(("kind", "for_s"), [("allocation", 59), ("no-figures", 200)])
def test_refusal_that_ends_in_time_fails_no_call(kind, for_s):
    crowd = Crowd(Limiter("openai"))
    crowd.outage = 10, 10 + for_s, kind
    run_without_errors(crowd, crowd.start(growing(20, batch="b")))
    assert not crowd.nodes[0].refused_batches(crowd.now_ns)
    assert crowd.now_s < for_s + 150


@pytest.mark.parametrize("kind", ["allocation", "no-figures"])
@pytest.mark.parametrize(
    "algorithm",
    [
        "bucket",
        pytest.param("fixed", marks=pytest.mark.slow),
        pytest.param("sliding", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("tokens_per_s", [60, 1])
def test_saturated_limit_is_waited_out_whatever_its_words(kind, algorithm, tokens_per_s):
    limiter = Terse(kind, tokens=50_000, algorithm=algorithm)
    crowd = Crowd(limiter, is_stream=False, tokens_per_s=tokens_per_s)
    run_without_errors(crowd, crowd.start([*growing(40, 3), Agent([(100, 1), (30_000, 1)])]))
    assert crowd.now_s > 300


@pytest.mark.parametrize("others", [0, 3])
@pytest.mark.parametrize(("sizes", "within_s"), [([900_000], 90), ([490_000, 510_000], 480)])
def test_call_that_never_fits_fails_although_the_refusal_has_no_figures(others, sizes, within_s):
    crowd = Crowd(Terse("no-figures", tokens=500_000))
    crowd.random.uniform = lambda low, high: (low + high) / 2
    small = crowd.start(endless(others, 100))
    (large,) = crowd.start([Agent([(size, 1) for size in sizes], batch="b")])
    crowd.run(within_s)
    assert crowd.running == set(small)
    assert large.step == len(sizes) - 1
    assert not crowd.nodes[0].refused_batches(crowd.now_ns)


@pytest.mark.parametrize("period_s", ["60", "", "86400"])
@pytest.mark.parametrize("tokens", [9_000, 50_000])
def test_period_that_was_learned_wrongly_corrects_itself(period_s, tokens):
    class Milliseconds(Limiter):
        def _headers(self, now_s):
            reset_ms = ceil(self._meters["tokens"].wait_s(120_000) * 1_000)
            return super()._headers(now_s) | {
                "x-ratelimit-reset-tokens": str(reset_ms),
                "x-ratelimit-renewalperiod-tokens": period_s,
            }

    crowd = Crowd(Milliseconds("openai", tokens=120_000))
    agents = crowd.start(endless(1, tokens))
    crowd.run(300)
    assert calls(agents) * tokens > 0.9 * 6 * 120_000
    assert crowd.nodes[0].statuses(crowd.now_ns)[0].capacity >= 120_000


def test_limit_that_is_no_longer_reported_is_forgotten():
    crowd = Crowd(Limiter("openai", requests=2, window_s=86_400))
    agents = crowd.start(endless(1))
    crowd.run(5)
    crowd.limiter = Limiter("openai")
    crowd.run(60)
    assert calls(agents) > 30


def test_true_daily_limit_is_probed_about_once_a_minute():
    crowd = Crowd(Limiter("openai", requests=50, window_s=86_400))
    for _ in range(30):
        crowd.limiter.admit(UNIX_S, input_tokens=1, output_max=None)
    crowd.start(endless(15))
    crowd.run(600)
    assert sum(status != 200 for _, status, _ in crowd.log) <= 10
