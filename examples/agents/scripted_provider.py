"""Runs a command against a scripted stand-in for the OpenAI API: `scripted_provider.py COMMAND…`.

There is no model. The replies are fixed, the token counts are made up, and nothing is paid.
"""

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

READING_LIST = ("collections", "bisect", "sched", "heapq")


def next_message(request: dict[str, Any]) -> dict[str, Any]:
    """Reads four pages and answers, or alternates between two tools forever."""
    tools = [tool["function"]["name"] for tool in request["tools"]]
    step = len(request["messages"]) // 2
    if tools != ["read_docs"]:
        name = "web"
    elif step < len(READING_LIST):
        name = READING_LIST[step]
    else:
        return {"role": "assistant", "content": "heapq implements a priority queue."}
    function = {"name": tools[step % len(tools)], "arguments": json.dumps({"name": name})}
    call = {"id": f"call_{step}", "type": "function", "function": function}
    return {"role": "assistant", "content": None, "tool_calls": [call]}


class Handler(BaseHTTPRequestHandler):
    """Serves chat completions."""

    def do_POST(self) -> None:
        """Replies with the next scripted message."""
        data = self.rfile.read(int(self.headers["Content-Length"]))
        if not self.path.endswith("/chat/completions"):
            self.send_error(404)
            return
        request = json.loads(data)
        choice = {"index": 0, "message": next_message(request), "finish_reason": "stop"}
        usage = {"prompt_tokens": len(data) // 4, "completion_tokens": 150}
        reply = json.dumps({"model": request["model"], "choices": [choice], "usage": usage})
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(reply.encode())

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Logs nothing."""


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print("scripted provider: fixed replies, no model, nothing is paid", file=sys.stderr)
    variables = {
        "OPENAI_BASE_URL": f"http://127.0.0.1:{server.server_port}/v1",
        "OPENAI_API_KEY": "none",
        "no_proxy": "127.0.0.1",
    }
    sys.exit(subprocess.call(sys.argv[1:], env=os.environ | variables))  # noqa: S603
