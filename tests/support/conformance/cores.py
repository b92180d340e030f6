"""The cores that scenarios may use."""

import os

import pytest

CPUS = len(os.sched_getaffinity(0))
needs_two_cores = pytest.mark.skipif(CPUS < 2, reason="requires two CPU cores")
