"""Fixtures that run the real gateway against a local mock provider.

The gateway runs in a thread. `test_process_lifecycle.py` covers the subprocess.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from maxwell.gateway.engine.funds.budget import Purse
from support.gateway.harness import GatewayHarness, StartRun, ThreadGateway
from support.scripted.constant_usage import ConstantUsage


@pytest.fixture
def provider() -> Iterator[ConstantUsage]:
    with ConstantUsage() as server:
        yield server


@pytest.fixture
def start(provider: ConstantUsage) -> StartRun:
    """Returns a run factory: `with start(Purse(...)) as run`."""

    @contextmanager
    def started(purse: Purse, environ: dict[str, str] | None = None, **options: Any) -> Any:
        run = GatewayHarness(ThreadGateway(purse, **options), provider.environ | (environ or {}))
        try:
            yield run
        finally:
            run.close()

    return started
