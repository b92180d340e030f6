"""Builds the steps of a job. A step is a method name of `workload.Workload` and its arguments.

The call builders take the request's fields as keyword arguments; `None` omits a field.
"""

from support.provider import directive

TARIFF_MODEL = "gpt-4.1-mini"
"""The suite's tariff gives this model 1 J per output token, so the invoice also yields joules."""
PREVIOUS_ID = "$PREVIOUS_ID"
"""Replaced with the ID of the last response or conversation."""

PAUSE = ("pause",)
INSPECT = ("inspect",)
LOAD_DOTENV = ("load_dotenv",)


def prompt(tokens=10, **behavior):
    """Returns a prompt of this length that sets the provider's `Behavior` for one call."""
    return directive(**behavior).ljust(4 * tokens, ".")


def call(service, path, body):
    return ("call", service, path, {key: value for key, value in body.items() if value is not None})


def user(text):
    return [{"role": "user", "content": text}]


def chat(text="hi", *, service="openai", path="/chat/completions", **fields):
    return call(service, path, {"model": "gpt-4o", "messages": user(text), **fields})


def azure(text="hi", **fields):
    path = "/openai/deployments/gpt-4o/chat/completions?api-version=2024-10-21"
    return chat(text, service="azure", path=path, **fields)


def openrouter(text="hi", **fields):
    return chat(text, service="openrouter", **{"model": "openai/gpt-4o", **fields})


def ollama(text="hi", *, stream=False):
    return chat(text, service="ollama", path="/api/chat", model="llama3.2", stream=stream)


def gemini(text="hi", *, stream=False):
    method = "streamGenerateContent?alt=sse" if stream else "generateContent"
    body = {"contents": [{"role": "user", "parts": [{"text": text}]}]}
    return call("gemini", f"/v1beta/models/gemini-2.5-flash:{method}", body)


def interaction(text="hi", **fields):
    return call(
        "gemini", "/v1/interactions", {"model": "gemini-2.5-flash", "input": text, **fields}
    )


def response(text="hi", **fields):
    return call("openai", "/responses", {"model": "gpt-4.1", "input": text, **fields})


def message(text="hi", **fields):
    body = {"model": "claude-sonnet-4-5", "max_tokens": 1_024, "messages": user(text)}
    return call("anthropic", "/v1/messages", body | fields)


def embedding(inputs):
    return call("openai", "/embeddings", {"model": "text-embedding-3-large", "input": inputs})


def one_cent_call(**behavior):
    """400 input tokens at 2.50 USD and 900 output tokens at 10 USD per million."""
    return chat(prompt(399, output_tokens=900, **behavior), max_tokens=900)


def call_drawing(joules):
    return chat(prompt(output_tokens=joules), model=TARIFF_MODEL, max_tokens=joules)


def parallel(*branches):
    return ("parallel", branches)


def ignore_refusal(step):
    return ("ignore_refusal", step)


def spin(cpu_s):
    return ("spin", cpu_s)


def sleep(seconds):
    return ("sleep", seconds)


def on_sigterm(action):
    return ("on_sigterm", action)


def echo(text):
    return ("echo", text)


def exit_with(code):
    return ("exit", code)
