"""A local model provider that keeps its own invoice: the oracle for Maxwell's bill.

It imports nothing from Maxwell or genai-prices.

    with serving() as provider:
        subprocess.run(command, env=provider.environ("openai", "anthropic"))
        assert provider.invoice.total_microusd == ...

`provider.behavior` controls every reply. A prompt overrides it for one call with a directive such
as `[[output_tokens=900 omit_usage=1]]`. A request that offers tools and contains no tool result is
answered with a call of its first tool.
"""

from support.provider.billing import MODELS, Invoice, InvoiceLine, Usage
from support.provider.request import ANSWER, Behavior, directive
from support.provider.server import KEYS, Provider, serving

__all__ = [
    "ANSWER",
    "KEYS",
    "MODELS",
    "Behavior",
    "Invoice",
    "InvoiceLine",
    "Provider",
    "Usage",
    "directive",
    "serving",
]
