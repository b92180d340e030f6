"""Forks a task and its supervisor; see `crates/supervisor/src/shared_process.rs`.

A task gets the same ancestors as an ordinary job, so that it can outlive the shared process:

1. The fork server sends the supervisor's arguments, and the job's channel, directory and stdin.
2. This process clones itself into a child of the fork server. The reply is the clone's PID, or 0
   after a failure, for which the fork server starts the job the ordinary way.
3. The clone forks the task, and then executes the supervisor's program.
4. The task gets its settings from that supervisor over `link`, and waits to be started.
"""

from __future__ import annotations

import os
import resource
from _socket import AF_UNIX, SOCK_SEQPACKET, socket, socketpair
from contextlib import closing, suppress

from . import system
from .messages import Task, read_task


def fork_task(fork_server: socket, engine: socket) -> Task | None:
    """Handles a request of the fork server. Returns the task in its process, once it may run."""
    arguments, descriptors = system.receive_request(fork_server)
    pid = system.clone_sibling()
    if pid != 0:
        if pid < 0:  # Otherwise the clone replies.
            fork_server.send(b"0")
        for descriptor in descriptors:
            os.close(descriptor)
        return None
    try:
        channel, directory, stdin = descriptors
        engine.close()
        os.fchdir(directory)
        os.close(directory)
        system.move_descriptor(stdin, 0)
        link, supervisor_link = socketpair(AF_UNIX, SOCK_SEQPACKET)
        fork_server.send(b"%d" % os.getpid())
        fork_server.close()
    except OSError:
        with suppress(OSError):
            fork_server.send(b"0")
        os._exit(0)
    _fork_under_supervisor(arguments, channel, supervisor_link)
    with closing(link):
        return _await_start(link)


def _fork_under_supervisor(arguments: list[bytes], channel: int, link: socket) -> None:
    """Returns in a new child. This process becomes its supervisor."""
    try:
        pid = os.fork()
    except OSError:
        pid = -1  # The supervisor tries an ordinary start.
    if pid == 0:
        os.close(channel)
        link.close()
        return
    os.set_inheritable(link.fileno(), True)
    program, *rest = arguments
    numbers = [b"%d" % number for number in (channel, pid, link.fileno())]
    os.execv(program, [program, b"forked", *numbers, *rest])  # noqa: S606 - runs Maxwell itself


def _await_start(link: socket) -> Task:
    """Takes the setup steps that the supervisor cannot take from outside, and waits to start.

    `Launch::set_up_fork` is the other end, and `+` and `-` mean yes and no. The reply says whether
    this process is in the job's cgroups, and how many page faults the erasure tax must ignore.
    """
    system.die_with_parent()
    os.setpgid(0, 0)
    (huge_pages, *cgroup_files), (stdout, stderr, spec) = system.receive_request(link)
    system.move_descriptor(stdout, 1)
    system.move_descriptor(stderr, 2)
    task = read_task(spec)
    if huge_pages == b"-":
        system.disable_huge_pages()
    outcome = b"+" if cgroup_files and _enter_cgroups(cgroup_files) else b"-"
    faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    link.send(outcome + faults.to_bytes(8, "little"))
    if not link.recv(1):  # Any byte starts the task.
        os._exit(127)
    return task


def _enter_cgroups(paths: list[bytes]) -> bool:
    try:
        for path in paths:
            with open(path, "wb", buffering=0) as file:
                file.write(b"0")  # PID 0 means the writer.
    except OSError:
        return False
    return True
