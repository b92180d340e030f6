"""A local model server that uses real CPU time. A prompt is the number of seconds to compute.

Like llama.cpp, it stops when the client disconnects. With `in_subprocess` it computes in a child
process, like Ollama. The prompt `exit` makes it exit during the call; `!COMMAND` runs a command.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

MODEL = "house-model"
STEP_S = 0.02


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = body.get("prompt") or body["messages"][0]["content"]
        is_stream = body.get("stream")
        if prompt == "exit":
            os._exit(1)
        if is_stream:
            self.start("text/event-stream")
        if prompt.startswith("!"):
            subprocess.run(prompt[1:], shell=True, check=True)
        elif self.server.uses_subprocess:
            code = f"import time\nwhile time.process_time() < {float(prompt)}: pass"
            subprocess.run([sys.executable, "-IS", "-c", code], check=True)
        elif not self.compute(float(prompt), is_stream):
            return
        usage = {"prompt_tokens": 20, "completion_tokens": 2}
        result = json.dumps({"model": body["model"], "choices": [], "usage": usage})
        if not is_stream:
            self.start("application/json")
        self.wfile.write((f"data: {result}\n\ndata: [DONE]\n\n" if is_stream else result).encode())

    def compute(self, cpu_s, is_stream):
        """Returns False if the client disconnected."""
        for _ in range(round(cpu_s / STEP_S)):
            end = time.thread_time() + STEP_S
            while time.thread_time() < end:
                pass
            poll = select.poll()
            poll.register(self.connection, select.POLLIN)
            if poll.poll(0):
                return False
            if is_stream:
                self.wfile.write(b'data: {"choices": [{"delta": {"content": "a"}}]}\n\n')
        return True

    def start(self, content_type):
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()


def tree_cpu_ns(pid):
    """Returns the kernel's account of a process and its reaped children, accurate to 40 ms."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) * 1_000_000_000 // os.sysconf("SC_CLK_TCK")


class ModelServer:
    def __init__(self, process):
        self.process = process
        self.port, self.pid = map(int, process.stdout.readline().split())
        self.address = f"127.0.0.1:{self.port}"
        self.environ = {"OPENAI_BASE_URL": f"http://{self.address}/v1", "OPENAI_API_KEY": "fake"}
        self._start_ns = tree_cpu_ns(self.pid)

    def cpu_ns(self):
        """Returns the CPU time since the server started to listen."""
        return tree_cpu_ns(self.pid) - self._start_ns


@contextmanager
def model_server(
    *, host="127.0.0.1", port=0, in_subprocess=False, uid=None, launcher=(), environ=None
):
    options = json.dumps([host, port, in_subprocess, uid])
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    argv = [*launcher, sys.executable, "-IS", __file__, options]
    with subprocess.Popen(argv, env=environ or {}, **pipes) as process:
        try:
            yield ModelServer(process)
        finally:
            process.send_signal(signal.SIGTERM if launcher else signal.SIGKILL)


def main(host, port, in_subprocess, uid):
    socket.getfqdn = str  # Avoids a DNS query.
    if uid is not None:
        os.setuid(uid)
    ThreadingHTTPServer.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
    server = ThreadingHTTPServer((host, port), Handler)
    server.uses_subprocess = in_subprocess
    os.write(1, b"%d %d\n" % (server.server_port, os.getpid()))
    server.serve_forever()


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
