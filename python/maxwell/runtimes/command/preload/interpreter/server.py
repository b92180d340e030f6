"""The main loop of a shared process, which imports libraries and forks tasks.

Python cannot undo an import, so refusing one *spoils* this process, which then retires. Its
successor leaves those modules out, and first *rehearses* each new import in a child. `serve` waits
for imports from the engine and for requests to fork. Only a fork returns from it, to run its task.
"""

from __future__ import annotations

import gc
import json
import os
import select
import site
import sys
from _socket import socket
from functools import partial
from typing import Any, NoReturn

from . import shutdown, system
from .certificates import Certificates
from .forking import fork_task
from .known_libraries import fill_caches
from .learning import TaskImports
from .libraries import STANDARD_LIBRARY, LibraryFiles, file_of
from .messages import Import, Settings, Task
from .recording.identity import Arguments
from .recording.importer import Importer
from .recording.loggers import LogHandlers
from .recording.outside import install_audit_hook
from .recording.process_state import has_threads
from .recording.record import Recording
from .sandbox_entry import fork_into_sandbox, give_up_other_processes
from .shared_imports import SharedImports
from .snapshot import ModuleSnapshot
from .task import FreshInterpreter


def main(startup_modules: frozenset[str]) -> NoReturn:
    gc.disable()  # Imports leave little garbage, and freeing it would scatter holes over the heap.
    interpreter = FreshInterpreter(startup_modules)
    engine, fork_server = (socket(fileno=int(number)) for number in sys.argv[1:])
    server = Server(engine, fork_server)
    task = server.serve()
    code = interpreter.run(task, server.task_imports())
    try:
        shutdown.shut_down(code, has_shared_finalizers=server.has_finalizers)
    finally:
        server.snapshot.clear()  # It would keep objects alive through a full shutdown.


class Server:
    """Answers the engine, and the fork server or the signal proxies.

    Attributes:
        snapshot: the libraries' attributes after the latest import.
        has_finalizers: whether the libraries need a full shutdown.
    """

    def __init__(self, engine: socket, fork_server: socket) -> None:
        self._engine = engine
        self._fork_server = fork_server
        self._send("started", os.getpid())
        settings, listeners = system.receive_packet(engine)
        self._settings = Settings(*json.loads(settings))
        self._fork = fork_task
        for listener in listeners:  # Only a confined batch sends one; see `messages`.
            fork_server.close()
            self._fork_server, self._fork = socket(fileno=listener), fork_into_sandbox
            give_up_other_processes()
        self._left_out = set(self._settings.left_out)
        self._shared = SharedImports()
        self.snapshot = ModuleSnapshot()
        self._files = LibraryFiles()
        self._log_handlers = LogHandlers()
        self._certificates = Certificates()
        self.has_finalizers = False

    def _send(self, *message: object) -> None:
        self._engine.send(json.dumps(message).encode())

    def _receive(self) -> list[Any]:
        return json.loads(system.receive_packet(self._engine)[0])

    def _retire(self, *message: object) -> NoReturn:
        """Sends a last message, and waits while the engine reads this process's usage."""
        self._send(*message)
        self._fork_server.close()
        while True:
            self._receive()

    def serve(self) -> Task:
        """Returns only in a task's process."""
        if obstacle := self._startup_obstacle():
            self._retire("refused", obstacle)
        _capture_streams()
        sys.argv = sys.orig_argv = Arguments([""])
        install_audit_hook()
        gc.freeze()
        self._load([])
        poller = select.poll()
        for link in (self._engine, self._fork_server):
            os.set_inheritable(link.fileno(), False)
            poller.register(link, select.POLLIN)
        while True:
            if self._fork_server.fileno() not in dict(poller.poll()):
                self._load([Import(*fields) for fields in self._receive()])
            elif self._files.have_changed():
                self._retire("outdated")
            elif (task := self._fork(self._fork_server, self._engine)) is not None:
                return task

    def task_imports(self) -> TaskImports:
        return TaskImports(self._shared, self.snapshot, self._settings)

    def _startup_obstacle(self) -> str:
        """Returns why the interpreter's own start, which was not recorded, cannot be shared."""
        for name in ("sitecustomize", "usercustomize"):
            path = file_of(sys.modules.get(name))
            if path and os.path.dirname(path) != STANDARD_LIBRARY:
                return f"its interpreter runs {path} at each start"
        links = {0, 1, 2, self._engine.fileno(), self._fork_server.fileno()}
        if has_threads() or system.open_descriptors() != links or sys.gettrace():
            return "a .pth file starts a thread or a tracer, or opens a file"
        if site.ENABLE_USER_SITE and "HOME" in self._settings.withheld:
            return "its libraries depend on HOME, which differs between tasks"
        return ""

    def _load(self, requests: list[Import]) -> None:
        self._shared.show_all()
        self._log_handlers.attach()
        with system.on_cores(self._settings.cores):
            for request in requests:
                self._shared.tried.add(request.name)
                self._load_one(request)
        self._certificates.prepare()
        fill_caches()
        self.snapshot.update(with_contents=True)
        self._log_handlers.detach()
        self._shared.hide_all()
        self.has_finalizers |= shutdown.has_finalizers()
        if system.has_shared_memory():
            self._retire("refused", "a library keeps memory that all of its forks could write")
        gc.freeze()
        self._send("ready")

    def _load_one(self, request: Import) -> None:
        if request.name in sys.modules:
            return
        # A rehearsal doubles the time, so it is skipped until some import has been refused.
        if not self._left_out or self._passes_rehearsal(request):
            recording = Recording(request, self._settings, partial(self._retire, "spoiled"))
            shared = Importer(recording, self._shared, self._left_out).run()
            self._shared.add(shared)
            self._files.add(shared.modules.values())
            return
        for package in request.packages:  # Its dependencies may still be shared.
            if package not in sys.stdlib_module_names:
                self._load_one(request._replace(name=package, packages=[], is_lazy=True))

    def _passes_rehearsal(self, request: Import) -> bool:
        """Tries an import in a child, so that a second refusal spoils no further shared process."""
        if request.name in self._left_out:
            return False
        reader, writer = os.pipe()

        def give_up(reason: str, modules: list[str]) -> NoReturn:
            os.write(writer, json.dumps([reason, modules]).encode())
            os._exit(1)

        if (pid := os.fork()) == 0:
            try:
                system.die_with_parent()
                _capture_streams()
                recording = Recording(request, self._settings, give_up)
                Importer(recording, self._shared, self._left_out).run()
                os._exit(0)
            finally:
                os._exit(1)
        os.close(writer)
        with open(reader, "rb") as pipe:
            refusal = pipe.read()
        if os.waitpid(pid, 0)[1] == 0:
            return True
        reason, modules = f"the import of {request.name} crashes outside a task", [request.name]
        if refusal:
            reason, modules = json.loads(refusal)
        self._left_out.update(modules)
        self._send("left_out", reason, modules)
        return False


def _capture_streams() -> None:
    """Replaces the standard streams with the files that `ProcessWatcher` needs."""
    for descriptor in range(3):
        system.move_descriptor(system.LIBC.memfd_create(b"stream", 0), descriptor)
    os.pwrite(0, b"\n", 0)
