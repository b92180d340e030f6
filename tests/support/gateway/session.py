"""A gateway in front of the invoicing provider, with one way to call each API."""

from __future__ import annotations

from contextlib import contextmanager

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
from maxwell.records.energy_cost_pair import NOTHING
from support.gateway.harness import GatewayHarness, ThreadGateway
from support.provider import Behavior, serving
from support.virtual_crowd import TERMS

SERVICES = ("openai", "anthropic", "azure", "gemini", "openrouter", "ollama")
APIS = {
    # Variable with the base URL, path, default model, and key of the output maximum.
    "chat": ("OPENAI_BASE_URL", "/chat/completions", "gpt-4o", "max_completion_tokens"),
    "responses": ("OPENAI_BASE_URL", "/responses", "gpt-4o", "max_output_tokens"),
    "embeddings": ("OPENAI_BASE_URL", "/embeddings", "text-embedding-3-large", ""),
    "messages": ("ANTHROPIC_BASE_URL", "/v1/messages", "claude-sonnet-4-6", "max_tokens"),
    "azure": (
        "AZURE_OPENAI_ENDPOINT",
        "/openai/deployments/{}/chat/completions?api-version=1",
        "gpt-4o",
        "max_tokens",
    ),
    "openrouter": ("OPENROUTER_API_BASE", "/chat/completions", "openai/gpt-4o", "max_tokens"),
    "gemini": (
        "GEMINI_API_BASE",
        "/models/{}:generateContent",
        "gemini-2.5-flash",
        "max_output_tokens",
    ),
    "interactions": ("GEMINI_API_BASE", "/interactions", "gemini-2.5-flash", "max_output_tokens"),
    "ollama": ("OLLAMA_HOST", "/api/chat", "llama3.2", "num_predict"),
    "ollama-v1": ("OLLAMA_BASE_URL", "/chat/completions", "llama3.2", "max_completion_tokens"),
}


class Session:
    def __init__(self, provider, purse, environ, wait_max_s=None, power_mw=None, **options):
        self.provider = provider
        self.invoice = provider.invoice
        self.steps = []
        gateway = ThreadGateway(
            purse, on_step=self.steps.append, wait_max_s=wait_max_s or 0, **options
        )
        rates = None if wait_max_s is None else RateScheduler(TERMS, power_mw)
        self.run = GatewayHarness(gateway, environ, rates)
        self.http = self.run.http()
        self.http.headers["anthropic-version"] = "2023-06-01"

    def call(self, api, text="hi", maximum=None, *, model=None, stream=False, **more):
        variable, path, default_model, limit_key = APIS[api]
        body = {"model": model or default_model, "stream": stream}
        path = path.format(body["model"])
        limit = {} if maximum is None else {limit_key: maximum}
        if api == "gemini":
            body = {"contents": [{"parts": [{"text": text}]}], "generation_config": limit}
            if stream:
                path = path.replace("generateContent", "streamGenerateContent?alt=sse")
        elif api == "interactions":
            body |= {"input": text, "generation_config": limit}
        elif api in {"responses", "embeddings"}:
            body |= {"input": text, **limit}
        else:
            body["messages"] = [{"role": "user", "content": text}]
            body |= {"options": limit} if api == "ollama" else limit
        return self.http.post(self.run.variables[variable] + path, json=body | more)

    @property
    def last_body(self):
        return self.provider.requests[-1].body

    @property
    def token_counts(self):
        return sum(request.path.endswith("okens") for request in self.provider.requests)

    def records(self, step="settled"):
        return [entry.call for entry in self.steps if entry.step == step]

    @property
    def billed_microusd(self):
        return sum(record.used.cost_microusd for record in self.records())


@contextmanager
def session(
    microusd=500_000,
    energy_uj=None,
    *,
    tariff="/nonexistent",
    wait_max_s=None,
    power_mw=None,
    gateway=None,
    **behavior,
):
    """Afterwards, checks that no reservation is left and that the invoice is within the limit.

    With `wait_max_s`, calls go through the scheduler. `gateway` holds further options of `Gateway`.
    """
    purse = Purse(energy_uj, microusd)
    with serving(Behavior(**behavior)) as provider:
        environ = provider.environ(*SERVICES) | {"MAXWELL_TARIFF": str(tariff)}
        opened = Session(provider, purse, environ, wait_max_s, power_mw, **gateway or {})
        try:
            yield opened
        finally:
            opened.run.close()
    assert purse.reserved == purse.overrun == NOTHING
    assert microusd is None or provider.invoice.total_microusd <= microusd
