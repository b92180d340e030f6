"""An OpenAI and Anthropic provider that reasons in real time, and notices cancelled streams."""

from __future__ import annotations

import json
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from maxwell.util.fdio import wait_readable
from support.program import HANG_S

PRICES = {"gpt-5": (1.25, 10), "claude-sonnet-4-6": (3, 15), "next-model": (5, 25)}
"""List prices in micro-dollars per input and output token."""
CACHED_TOKENS = 50_000
REASONING_TOKENS_PER_S = 100


class Handler(BaseHTTPRequestHandler):
    """The prompt is the number of output tokens, optionally followed by `stall`."""

    def log_message(self, *args):
        pass

    def do_POST(self):
        data = self.rfile.read(int(self.headers["content-length"]))
        self.body, self.input_tokens = json.loads(data), len(data) // 4
        if self.path.endswith("_tokens"):
            return self._json({"input_tokens": self.input_tokens})
        words = self.body["messages"][-1]["content"].split()
        maximum = self.body.get("max_completion_tokens") or self.body.get("max_tokens") or 128_000
        tokens = min(int(words[0]), maximum)
        self.server.maxima.append(maximum)
        if "stall" in words:
            return self._stall(tokens)
        with self.server.changed:
            self.server.waiting += 1
            wave = self.server.wave
            self.server.changed.wait_for(lambda: self.server.wave != wave or not wave, HANG_S)
        self._bill(tokens)
        reason = "length" if tokens == maximum else "stop"
        choice = {"message": {"role": "assistant", "content": "x"}, "finish_reason": reason}
        usage = {"prompt_tokens": self.input_tokens, "completion_tokens": tokens}
        reply = {"model": self.body["model"], "service_tier": "default", "usage": usage}
        return self._json(reply | {"choices": [choice]})

    def _stall(self, tokens):
        """Streams one word, then reasons silently until the client disconnects."""
        started = time.monotonic()
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.end_headers()
        if self.path.endswith("/messages"):
            usage = {"input_tokens": 10, "cache_read_input_tokens": CACHED_TOKENS}
            self.input_tokens = 10 + CACHED_TOKENS // 10
            message = {"model": self.body["model"], "usage": usage | {"output_tokens": 1}}
            self._event(type="message_start", message=message)
        else:
            self._event(choices=[{"delta": {"content": "word"}}])
        if self.server.keeps_billing:
            self._bill(tokens)
            self._event(choices=[{"delta": {}, "finish_reason": "stop"}])
            usage = {"prompt_tokens": self.input_tokens, "completion_tokens": tokens}
            self._event(choices=[], usage=usage, service_tier="default")
        else:
            wait_readable(self.connection, timeout_s=HANG_S)
            # Capped, so that a stalled test thread does not inflate the invoice.
            elapsed_s = min(1, time.monotonic() - started)
            self._bill(min(tokens, 1 + int(elapsed_s * REASONING_TOKENS_PER_S)))

    def _bill(self, tokens):
        read, written = PRICES[self.body["model"]]
        self.server.invoice.append(self.input_tokens * read + tokens * written)

    def _event(self, **fields):
        self.wfile.write(f"data: {json.dumps(fields)}\n\n".encode())

    def _json(self, value):
        data = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


class ReasoningProvider(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, keeps_billing):
        super().__init__(("127.0.0.1", 0), Handler)
        self.keeps_billing = keeps_billing
        self.invoice, self.maxima = [], []
        self.changed = threading.Condition()
        self.wave = 0
        """While positive, complete responses wait for `release`."""
        self.waiting = 0

    def release(self, *, holds_more):
        with self.changed:
            self.wave, self.waiting = self.wave + 1 if holds_more else 0, 0
            self.changed.notify_all()

    @property
    def environ(self):
        url = f"http://127.0.0.1:{self.server_port}"
        return {
            "OPENAI_BASE_URL": f"{url}/v1",
            "OPENAI_API_KEY": "sk-fake",
            "ANTHROPIC_BASE_URL": url,
            "ANTHROPIC_API_KEY": "sk-fake",
            "MAXWELL_TARIFF": "/nonexistent",
            "MAXWELL_GATEWAY_CANCEL": "" if self.keeps_billing else "openai,anthropic",
        }

    def handle_error(self, request, client_address):
        """Clients disconnect deliberately."""


@contextmanager
def serving(*, keeps_billing=False):
    with ReasoningProvider(keeps_billing) as provider:
        threading.Thread(target=provider.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield provider
        finally:
            provider.release(holds_more=False)
            provider.shutdown()
