"""Connects the processes of `program.py` to a scenario's `Programs`."""

import json
import select
import sys
import threading
from contextlib import contextmanager
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer

from support.conformance.steps import one_cent_call
from support.scores.programs import ERROR_STATUSES

POLL_INTERVAL_S = 0.02


class _Handler(StreamRequestHandler):
    def handle(self):
        name, environ, directory, stdin = json.loads(self.rfile.readline())
        with self.server.lock:
            run = self.server.programs.start(name, environ, Path(directory), stdin)
        if run.error == "cut":  # Only a simulated gateway cuts a reply on request.
            run = run._replace(error="outage")
        call = one_cent_call(status=ERROR_STATUSES.get(run.error, 0))
        self._send(call[-1] if run.calls_model else None)
        has_call_failed = json.loads(self.rfile.readline())
        task = environ["MAXWELL_TASK_ID"]
        hangup = select.poll()
        hangup.register(self.connection, select.POLLIN)
        while not self._try_finish(task, run, has_call_failed):
            if hangup.poll(POLL_INTERVAL_S * 1_000):
                self.server.held_tasks.discard(task)
                return

    def _try_finish(self, task, run, has_call_failed):
        server = self.server
        with server.lock:
            if server.programs.are_held:
                server.held_tasks.add(task)
                return False
            server.held_tasks.discard(task)
            self._send(server.programs.finish(run, has_call_failed=has_call_failed))
            return True

    def _send(self, message):
        self.wfile.write(f"{json.dumps(message)}\n".encode())


class ProgramServer(ThreadingTCPServer):
    """`command` starts a program, and `held_tasks` have one that waits for a fault."""

    daemon_threads = True

    def __init__(self, programs):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.programs = programs
        self.lock = threading.Lock()
        self.held_tasks = set()
        script = Path(__file__).with_name("program.py")
        self.command = (sys.executable, "-IS", str(script), str(self.server_address[1]))


@contextmanager
def serving_programs(programs):
    with ProgramServer(programs) as server:
        threading.Thread(target=server.serve_forever, args=(POLL_INTERVAL_S,)).start()
        try:
            yield server
        finally:
            server.shutdown()
