"""The measurement behind the tests of memory growth."""

import itertools
import sys
import tracemalloc

import pytest

from support.traced_memory import retained_bytes, tracing


@pytest.mark.slow
def test_leak_counts_but_a_rebuilt_table_of_interned_strings_does_not() -> None:
    with tracing():
        for number in itertools.count():
            sys.intern(f"part {number}")
            if tracemalloc.get_traced_memory()[0] > 200_000:
                break
        leak = sys.intern(str(number).ljust(1_000_000))
        assert len(leak) <= retained_bytes() < len(leak) + 200_000
