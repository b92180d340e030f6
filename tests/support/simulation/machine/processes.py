"""Processes that share one event loop, and can be paused and killed separately."""

import asyncio
import heapq
import itertools
from contextlib import nullcontext
from contextvars import Context, ContextVar

from support.simulation.virtual_loop import VirtualLoop

CURRENT = ContextVar("process", default=None)
"""The process that owns a callback. Tasks and callbacks inherit it from their creator."""


class Process:
    """A group of callbacks. While it is paused, they wait; once it is dead, they never run.

    `surroundings` returns the context manager in which each callback runs.
    """

    def __init__(self, loop, name, surroundings=nullcontext):
        self.name, self.surroundings = name, surroundings
        self.is_running = self.is_alive = True
        self.parked = []
        self.on_exit = []
        self._loop = loop
        self._context = Context()
        self._context.run(CURRENT.set, self)
        loop.processes.append(self)

    def call_later(self, delay_s, callback, *args):
        return self._loop.call_at(
            self._loop.time() + delay_s, callback, *args, context=self._context
        )

    def spawn(self, coroutine):
        return self._loop.create_task(coroutine, context=self._context.copy())

    def pause(self):
        self.is_running = False

    def resume(self):
        if self.is_alive:
            self.release()

    def release(self):
        """Lets the parked callbacks run, even those of a dead process."""
        self.is_running = True
        self._loop.run_again(self.parked)
        self.parked.clear()

    def kill(self):
        """Stops the process as SIGKILL does, without running any `finally` block."""
        if self.is_alive:
            self.is_alive = self.is_running = False
            for callback in self.on_exit:
                callback()


class _Task(asyncio.Task):
    """A set of these tasks has the same order in every run, because no address decides it."""

    def __init__(self, coroutine, number, **options):
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self):
        return self._number


class ProcessLoop(VirtualLoop):
    """Runs each callback only while its process runs, and watches `MemorySocket`s."""

    def __init__(self):
        super().__init__()
        self.processes = []
        self.sockets = []
        self._task_numbers = itertools.count()

    def create_task(self, coro, **options):
        return _Task(coro, next(self._task_numbers), loop=self, **options)

    def run_again(self, handles):
        self._ready.extend(handles)

    def add_reader(self, fd, callback):
        process = CURRENT.get()
        self.sockets[fd].on_readable = lambda: process.call_later(0, callback)

    def remove_reader(self, fd):
        self.sockets[fd].on_readable = None

    def remove_writer(self, fd):
        """Does nothing, because a `MemorySocket` is always writable."""

    def _run_once(self):
        ready, timers = self._ready, self._timers
        if not ready and not self._stopping:
            self._advance()
        while timers and timers[0][0] <= self._now:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle._context.get(CURRENT)
            if process is None:
                handle._run()
            elif process.is_running:
                with process.surroundings():
                    handle._run()
            else:
                process.parked.append(handle)

    def unwind(self):
        """Cancels all tasks, including those of dead processes, and runs them to their end."""
        self.set_exception_handler(lambda *_: None)
        for process in self.processes:
            process.surroundings = nullcontext
            process.release()
        while tasks := asyncio.all_tasks(self):
            for task in tasks:
                task.cancel()
            self.run_until_complete(asyncio.wait(tasks, timeout=1))
        self.run_until_complete(self.shutdown_asyncgens())


class MemorySocket:
    """One end of a socket pair with an unlimited buffer. Its descriptor is valid only in `loop`."""

    def __init__(self, loop):
        self.peer = self.on_readable = None
        self._received = bytearray()
        self._is_closed = False
        self._number = len(loop.sockets)
        loop.sockets.append(self)

    @classmethod
    def pair(cls, loop):
        one, other = cls(loop), cls(loop)
        one.peer, other.peer = other, one
        return one, other

    def fileno(self):
        return self._number

    def setblocking(self, flag):
        assert not flag

    def send(self, data):
        if self.peer._is_closed or self._is_closed:
            raise BrokenPipeError
        self.peer._received += data
        self.peer._notify()
        return len(data)

    def recv(self, size):
        if not self._received and not self.peer._is_closed:
            raise BlockingIOError
        data = bytes(self._received[:size])
        del self._received[:size]
        if data and (self._received or self.peer._is_closed):
            self._notify()
        return data

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            self.peer._notify()

    def _notify(self):
        if self.on_readable is not None and not self._is_closed:
            self.on_readable()
