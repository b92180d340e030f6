"""Moves a fork into a task's sandbox; see `crates/supervisor/src/sandbox/fork.rs`.

The shared process has its own sandbox, whose seccomp filter and `no_new_privs` its forks inherit.
A clone joins the task's cgroups and namespaces. Only its children are in the new PID namespace, and
the task must be a child of the sandbox's init, so a second clone forks the task and exits.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import time
from _socket import socket
from typing import Final

from . import system
from .messages import Task, read_task

_NAMESPACES: Final = ("user", "mnt", "pid", "net", "ipc", "uts", "cgroup")
_NS_GET_USERNS: Final = 0xB701
_PR_CAPBSET_DROP: Final = 24
_CAPABILITY_VERSION_3: Final = 0x20080522
_SYS_LANDLOCK_CREATE_RULESET: Final = 444
_SYS_LANDLOCK_RESTRICT_SELF: Final = 446
_LANDLOCK_SCOPE_SIGNAL: Final = 2
_INIT: Final = 1
_ADOPTION_STEP_S: Final = 0.001


def give_up_other_processes() -> None:
    """Keeps this process from signalling or tracing any but its own, on Linux 6.12 or later.

    It must stay in the host's PID namespace, because only there can it join those of its tasks.
    """
    scopes = (ctypes.c_uint64 * 3)(0, 0, _LANDLOCK_SCOPE_SIGNAL)
    size, none = ctypes.c_long(ctypes.sizeof(scopes)), ctypes.c_long(0)
    ruleset = system.LIBC.syscall(ctypes.c_long(_SYS_LANDLOCK_CREATE_RULESET), scopes, size, none)
    if ruleset >= 0:
        system.LIBC.syscall(*map(ctypes.c_long, (_SYS_LANDLOCK_RESTRICT_SELF, ruleset, 0)))
        os.close(ruleset)


def fork_into_sandbox(listener: socket, engine: socket) -> Task | None:
    """Handles a signal proxy's request. Returns the task in its process, once it may run."""
    try:
        link = socket(fileno=listener._accept()[0])  # type: ignore
    except OSError:
        return None
    if system.clone_sibling() != 0:
        link.close()
        return None
    try:
        listener.close()
        engine.close()
        return _become_task(link)
    except BaseException:
        os._exit(0)  # Init executes the command instead.


def _become_task(link: socket) -> Task:
    """Talks first to the signal proxy, which then builds the sandbox, and then to its init.

    Each gets a PID. The proxy sends `-` to forbid huge pages, the task and the cgroups' files.
    Init sends the directory, streams and namespaces, and finally a byte that starts the task.
    """
    own = [os.stat(f"/proc/self/ns/{name}").st_ino for name in _NAMESPACES]
    user_namespace = os.open("/proc/self/ns/user", os.O_RDONLY)
    system.send_descriptor(link, b"%d" % os.getpid(), user_namespace)
    os.close(user_namespace)
    (huge_pages,), (spec, *cgroup_files) = system.receive_request(link)
    for file in cgroup_files:
        os.write(file, b"0")
        os.close(file)
    if huge_pages == b"-":
        system.disable_huge_pages()
    (directory,), descriptors = system.receive_request(link)
    streams, namespaces = descriptors[:3], descriptors[3:]
    _join(namespaces, own)
    _drop_capabilities()
    if system.clone_sibling() != 0:
        os._exit(0)
    os.setsid()
    if os.fork() != 0:
        os._exit(0)
    os.setpgid(0, 0)
    os.chdir(directory)
    for number, stream in enumerate(streams):
        system.move_descriptor(stream, number)
    task = read_task(spec)
    task.environ[b"PWD"] = directory  # As bubblewrap sets it.
    while os.getppid() != _INIT:
        time.sleep(_ADOPTION_STEP_S)
    link.send(b"%d" % os.getpid())
    if not link.recv(1):
        os._exit(0)
    link.close()
    return task


def _join(namespaces: tuple[int, ...], own: list[int]) -> None:
    """Joins the namespaces from their owner, whose child is init's own user namespace."""
    user, mounts = namespaces[:2]
    owner = fcntl.ioctl(mounts, _NS_GET_USERNS)
    joined = set(own)
    for namespace in (owner, *namespaces[1:], user):
        identity = os.fstat(namespace).st_ino
        if identity not in joined and system.LIBC.setns(namespace, 0) != 0:
            raise OSError
        joined.add(identity)
        os.close(namespace)


def _drop_capabilities() -> None:
    """Gives up those that came with the user namespace, and the means to regain them."""
    dropped = 0
    while system.prctl(_PR_CAPBSET_DROP, dropped) == 0:
        dropped += 1
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    if not dropped or system.LIBC.capset(header, sets) != 0:
        raise OSError
