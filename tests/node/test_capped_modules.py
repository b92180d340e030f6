"""A module that lives on its account's income waits for credits, and keeps some for its memory."""

import pytest

import maxwell
from support.guests import SPIN_FOREVER, wasm, write
from support.program import await_true

pytestmark = [pytest.mark.slow, pytest.mark.native]

GROW = "(if (i32.lt_s (memory.grow (i32.const 2048)) (i32.const 0)) (then unreachable))"
"""Adds 128 MiB, whose bond is 0.5 J."""
FREE = "(call $free (i32.const 64) (i32.const 134217728) (i32.const 1))"
"""The tax is 0.5 J too."""


def count_to(number):
    return f"""(local.set $left (i32.const {number}))
      (loop $on (br_if $on (local.tee $left (i32.sub (local.get $left) (i32.const 1)))))"""


SPEND = count_to(4_000_000_000)
"""Uses up the first balance."""
GO_ON = count_to(100_000_000)
"""A module that ends in the same slice is forgiven its tax."""


def module_of(*steps):
    return wasm(f"""(module
      (memory (export "memory") 1 2049)
      (func $free (export "__rust_dealloc") (param i32 i32 i32))
      (func (export "_start") (local $left i32) {" ".join(steps)}))""")


@pytest.fixture
def node():
    """Returns a node whose account `lab` has no savings, and the income for a third of a core."""
    with maxwell.local_node(cells=1, power="16 W") as node:
        node.open_account("lab", share="10 %")
        yield node


@pytest.mark.parametrize("steps", [(SPEND, GROW), (GROW, SPEND, FREE, GO_ON)], ids=["grow", "free"])
def test_module_that_waits_for_income_can_pay_for_its_memory(node, tmp_path, steps):
    module = write(tmp_path, "busy", module_of(*steps))
    status = node.submit(module, account="lab", top_up=True).wait()
    assert (status.outcome, status.exit_code) == ("finished", 0), status.reason


def test_module_that_waits_for_income_is_paused_only_by_its_user(node, tmp_path):
    module = write(tmp_path, "spin", module_of(SPIN_FOREVER))
    node.open_account("poor", share="1 %")  # Even on a busy machine, the module outspends this.
    job = node.submit(module, account="poor", top_up=True)

    def is_waiting():
        status = job.info()
        assert not status.paused
        return status.state == "broke"

    await_true("the module waits for credits", is_waiting)
    assert job.pause().paused
    assert not job.resume().paused
