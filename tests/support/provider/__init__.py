"""A local model provider that keeps its own invoice: the oracle for Maxwell's bill.

It imports nothing from Maxwell or genai-prices.

    with serving() as provider:
        subprocess.run(command, env=provider.environ("openai", "anthropic"))
        assert provider.invoice.total_microusd == ...

`provider.behavior` controls every reply. A prompt overrides it for one call with a directive such
as `[[output_tokens=900 omit_usage=1]]`. A request that offers tools and contains no tool result is
answered with a call of its first tool.

`provider.traffic` controls and records the provider under load:

    traffic.limiter = Limiter("openai", requests=60, tokens=30_000)
    traffic.cache = PromptCache()       # Reports an earlier prompt that is a prefix as cached.
    traffic.flex.refused_percent = 10   # See `FlexCapacity`. Each tier has its own cache.
    traffic.marked_cache = MarkedCache()    # Caches only what a request marks, as Claude does.
    traffic.queue_interval_s = 0.1      # Queues calls in order of arrival.
    traffic.fail("overload", after_s=1, for_s=5)    # Or "error", "quota", "credit", "spend", None.
    traffic.log                         # A `Call` for each request, named by `<<name>>` in it.
    traffic.concurrent_max              # The most accepted calls in progress at once.

`Behavior.latency_ms` delays replies. `with provider.refusing_connections():` closes the port.
`provider.llama_slots = 2` identifies the server as llama.cpp, with `total_slots` in `GET /props`.
Otherwise that path is a 404. `provider.requests` never includes it.
"""

from support.provider.billing import MODELS, Invoice, InvoiceLine, Usage
from support.provider.marked_cache import MarkedCache
from support.provider.rate_limits import Limiter, PromptCache, Verdict
from support.provider.request import ANSWER, Behavior, directive
from support.provider.server import KEYS, Provider, serving
from support.provider.traffic import Call

__all__ = [
    "ANSWER",
    "KEYS",
    "MODELS",
    "Behavior",
    "Call",
    "Invoice",
    "InvoiceLine",
    "Limiter",
    "MarkedCache",
    "PromptCache",
    "Provider",
    "Usage",
    "Verdict",
    "directive",
    "serving",
]
