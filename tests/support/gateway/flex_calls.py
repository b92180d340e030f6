"""Makes calls through a gateway that uses the flex tier."""

import json
import socket
from contextlib import contextmanager
from urllib.parse import urlsplit

from support.gateway.session import session
from support.program import HANG_S


@contextmanager
def flex_session(microusd=5_000_000, urgency_millis=500, **behavior):
    gateway = {"discounts": ("flex",), "urgency_millis": urgency_millis}
    with session(microusd, wait_max_s=600, gateway=gateway, **behavior) as s:
        yield s
    assert s.billed_microusd == s.invoice.total_microusd


def saved(s):
    return sum(record.flex_saved_microusd for record in s.records())


@contextmanager
def raw_call(s, timeout_header, *, stream, agent="test"):
    """Yields the lines that a client with a short timeout receives."""
    url = urlsplit(s.run.variables["OPENAI_BASE_URL"])
    messages = [{"role": "user", "content": "hi"}]
    body = json.dumps({"model": "gpt-5", "stream": stream, "messages": messages})
    request = (
        f"POST {url.path}/chat/completions HTTP/1.1\r\nHost: {url.netloc}\r\n"
        f"Authorization: Bearer {s.run.variables['OPENAI_API_KEY']}\r\n{timeout_header}: 0.1\r\n"
        f"User-Agent: {agent}\r\n"
        f"Connection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    )
    with socket.create_connection((url.hostname, url.port), HANG_S) as client:
        client.sendall(request.encode())
        with client.makefile("rb") as lines:
            yield lines
