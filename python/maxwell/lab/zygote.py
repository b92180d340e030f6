"""`python -m maxwell.lab.zygote FD PARENT`: loads Wasmtime once and forks each guest.

PR_SET_PDEATHSIG kills the guests when this fork server exits, and kills the server when the
server's parent exits. The server and the guests share a process group, so one signal terminates
them all.
"""

from __future__ import annotations

import os
import socket
import sys
from typing import Final

import msgspec

from maxwell.lab.baseline_wasm_runner import BaselineEngine, GuestLaunchSpec
from maxwell.util.parent_death import die_with_parent

REQUEST_BYTES_MAX: Final = 1 << 22
"""Launch request size limit. A request for 512 guests with long paths is about 0.5 MB."""


class LaunchRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to the fork server (zygote) to start one process per workload."""

    metered: bool
    guests: tuple[GuestLaunchSpec, ...]


class LaunchResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The fork server's response: one PID per guest, in request order."""

    pids: tuple[int, ...]


def _run_guest(engine: BaselineEngine, order: GuestLaunchSpec, parent: int) -> None:
    """Entry point of a forked guest process. Never returns."""
    code = 1
    try:
        if not die_with_parent(parent):
            os._exit(code)
        os.sched_setaffinity(0, {order.core})
        engine.run(order)
        code = 0
    except BaseException as error:
        # Never unwind into the zygote's code. The experiment detects the exit and reports this
        # message.
        sys.stderr.write(f"guest {order.name}: {type(error).__name__}: {error}\n")
        sys.stderr.flush()
    os._exit(code)


def main(arguments: list[str]) -> int:
    """Reads a launch request, forks the guests and waits for the control socket to close."""
    descriptor, parent = (int(argument) for argument in arguments)
    if not die_with_parent(parent):
        return 1
    control = socket.socket(fileno=descriptor)
    size = int.from_bytes(_read(control, 4), "big")
    order = msgspec.json.decode(_read(control, min(size, REQUEST_BYTES_MAX)), type=LaunchRequest)
    engine = BaselineEngine(metered=order.metered)
    for guest in order.guests:
        engine.compile(guest.module)
    # Discard the guests' standard output.
    devnull = os.open(os.devnull, os.O_RDWR)
    os.dup2(devnull, 0)
    os.dup2(devnull, 1)
    own = os.getpid()
    pids: list[int] = []
    for guest in order.guests:
        pid = os.fork()
        if pid == 0:
            _run_guest(engine, guest, own)
        pids.append(pid)
    control.sendall(msgspec.json.encode(LaunchResponse(pids=tuple(pids))) + b"\n")
    # Do not reap exited guests, so that their CPU time remains readable.
    while control.recv(1):
        pass
    return 0


def _read(control: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        piece = control.recv(size - len(data))
        if not piece:
            os._exit(1)
        data += piece
    return data


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
