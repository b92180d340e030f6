"""The wait after which a client gives up limits the waits of its batch's calls."""

from maxwell.engine.core.batch_weights import BatchPatience
from maxwell.units import NS_PER_S


def give_up(patience, *, began_s, at_s):
    patience.on_given_up("batch", (at_s - began_s) * NS_PER_S, at_s * NS_PER_S)
    return patience.limit_ms("batch")


def test_calls_wait_a_quarter_of_the_shortest_timeout():
    patience = BatchPatience()
    assert give_up(patience, began_s=0, at_s=12) == 3_000
    assert give_up(patience, began_s=5, at_s=13) == 2_000
    assert give_up(patience, began_s=4, at_s=20) == 2_000
    assert patience.limit_ms("other") is None


def test_calls_wait_no_longer_once_the_limit_has_not_helped():
    patience = BatchPatience()
    give_up(patience, began_s=0, at_s=12)
    assert give_up(patience, began_s=13, at_s=25) == 0
    assert give_up(patience, began_s=10, at_s=26) == 0
    patience.forget("batch")
    assert patience.limit_ms("batch") is None
