"""Trials that contend for one limit."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from support.gateway.harness import wait_until
from support.gateway.session import session
from support.program import HANG_S
from support.provider import directive

MODELS = {"chat": "gpt-5", "responses": "gpt-5", "messages": "claude-sonnet-4-6", "gemini": None}
LONG = directive(output_tokens=30_000)


@contextmanager
def contended(microusd=1_400_000, **options):
    """A call holds 1.28 USD until the provider is released."""
    with ThreadPoolExecutor(40) as pool, session(microusd, wait_max_s=HANG_S, **options) as s:
        hold = directive(hold=True, omit_usage=False)
        pool.submit(s.call, "chat", hold, model="gpt-5", service_tier="default")
        wait_until(lambda: s.invoice.lines)
        try:
            yield s, pool
        finally:
            s.provider.release.set()
            pool.shutdown()
