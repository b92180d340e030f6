"""Runs a command against a scripted stand-in for the OpenAI API: `scripted_provider.py COMMAND…`.

There is no model. The replies are fixed, the token counts are made up, and nothing is paid.
`--requests-per-minute N` before the command sets a rate limit.
"""

import json
import os
import re
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

READING_LIST = ("collections", "bisect", "sched", "heapq")
DIGITS = {"gpt-4.1-nano": 2, "gpt-4.1-mini": 4}
"""In the script, the cheaper models keep only this many digits of a sum."""


def next_message(request: dict[str, Any]) -> dict[str, Any]:
    """Returns the reply that the script has for the request's tools and question."""
    tools = [tool["function"]["name"] for tool in request.get("tools", ())]
    step = len(request["messages"]) // 2
    if terms := re.fullmatch(r"Add (\d+) and (\d+)\.", str(request["messages"][0]["content"])):
        answer = str(int(terms[1]) + int(terms[2]))
        return {"role": "assistant", "content": answer[: DIGITS.get(request["model"])]}
    if not tools:
        return {"role": "assistant", "content": "42"}
    if tools == ["bash"]:
        arguments = {"command": "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"}
    elif tools != ["read_docs"]:
        arguments = {"name": "web"}  # Alternates between the tools forever.
    elif step < len(READING_LIST):
        arguments = {"name": READING_LIST[step]}
    else:
        return {"role": "assistant", "content": "heapq implements a priority queue."}
    function = {"name": tools[step % len(tools)], "arguments": json.dumps(arguments)}
    call = {"id": f"call_{step}", "type": "function", "function": function}
    return {"role": "assistant", "content": None, "tool_calls": [call]}


class RateLimit:
    """A token bucket for a minute of requests. It starts nearly empty, as on a busy key."""

    def __init__(self, per_minute: int) -> None:
        self._per_minute, self._left = per_minute, 10.0
        self._updated_s: float | None = None
        self._lock = threading.Lock()

    def admit(self) -> tuple[bool, dict[str, str]]:
        """Returns whether a request is within the limit, and OpenAI's headers for the reply."""
        with self._lock:
            rate, now_s = self._per_minute, time.monotonic()
            self._left = min(rate, self._left + (now_s - (self._updated_s or now_s)) * rate / 60)
            self._updated_s, is_allowed = now_s, self._left >= 1
            self._left -= is_allowed
            return is_allowed, {
                "x-ratelimit-limit-requests": str(rate),
                "x-ratelimit-remaining-requests": str(int(self._left)),
                "x-ratelimit-reset-requests": f"{60 - 60 * self._left / rate:.3f}s",
            }


class Handler(BaseHTTPRequestHandler):
    """Serves chat completions."""

    limit: RateLimit | None = None

    def do_POST(self) -> None:
        """Replies with the next scripted message."""
        data = self.rfile.read(int(self.headers["Content-Length"]))
        if not self.path.endswith("/chat/completions"):
            self.send_response(404)  # Without a body: the gateway's probe would not read it.
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        is_allowed, headers = self.limit.admit() if self.limit else (True, {})
        if not is_allowed:
            error = {"type": "requests", "code": "rate_limit_exceeded", "message": "Slow down."}
            self._reply(429, headers, {"error": error})
            return
        request = json.loads(data)
        choice = {"index": 0, "message": next_message(request), "finish_reason": "stop"}
        usage = {"prompt_tokens": len(data) // 4, "completion_tokens": 150}
        usage["total_tokens"] = sum(usage.values())
        self._reply(200, headers, {"model": request["model"], "choices": [choice], "usage": usage})

    def _reply(self, status: int, headers: dict[str, str], body: dict[str, Any]) -> None:
        self.send_response(status)
        for name, value in {"Content-Type": "application/json", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Logs nothing."""


if __name__ == "__main__":
    command = sys.argv[1:]
    if command[:1] == ["--requests-per-minute"] and command[1:]:
        Handler.limit, command = RateLimit(int(command[1])), command[2:]
    if not command:
        sys.exit(__doc__)
    ThreadingHTTPServer.request_queue_size = 64
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print("scripted provider: fixed replies, no model, nothing is paid", file=sys.stderr)
    variables = {
        "OPENAI_BASE_URL": f"http://127.0.0.1:{server.server_port}/v1",
        "OPENAI_API_KEY": "none",
        "no_proxy": "127.0.0.1",
    }
    sys.exit(subprocess.call(command, env=os.environ | variables))  # noqa: S603
