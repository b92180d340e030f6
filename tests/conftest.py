"""Global test setup: signal handlers, isolated directories and Hypothesis profiles."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from hypothesis import HealthCheck, Phase, settings

REPOSITORY = Path(__file__).resolve().parents[1]

# Shells start background jobs with SIGINT ignored, which children would inherit.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# `nohup` does the same with SIGHUP.
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# As the Makefile does: what a run caches stays inside the clone.
os.environ.setdefault("MAXWELL_CACHE_DIR", str(REPOSITORY / ".cache/maxwell"))
# Receipts of tests are signed with a key of their own.
os.environ.setdefault("MAXWELL_DATA_DIR", str(REPOSITORY / ".cache/maxwell-data"))
# Prevent tests from connecting to a real daemon on this host.
os.environ["MAXWELL_NODE"] = str(REPOSITORY / ".cache/no-node")

# Disable deadlines so that host speed does not matter. The "runs" profile also skips shrinking: its
# examples share a directory and take up to a second each.
settings.register_profile("maxwell", deadline=None)
settings.load_profile("maxwell")
settings.register_profile(
    "runs",
    deadline=None,
    derandomize=True,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
