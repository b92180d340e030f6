"""Finds the processes that listen on a loopback address, and reads their CPU time from `/proc`.

`find_server` goes from the address to the listening sockets, and from those to the topmost
processes that have one open. These are the server's roots, whose descendants count as well.
"""

from __future__ import annotations

import ipaddress
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.energy import ProcessCpuClock
from maxwell.energy.gpu.variables import HELD_GPUS_VARIABLE
from maxwell.errors import ConfigError
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.util.loopback_address import LoopbackAddress

_TICK_NS: Final = NS_PER_S // os.sysconf("SC_CLK_TCK")
_TCP_LISTEN: Final = "0A"
_HAS_CHILDREN_FILES: Final = os.path.exists("/proc/thread-self/children")
_SUPERVISOR_COMM: Final = b"maxwell-supervi\n"
"""The name of the process above every job, which the kernel cuts to 15 bytes."""
_CACHED_SERVERS: Final = 64
"""Each restart of a server adds an entry of about 200 bytes."""


class _Listener(NamedTuple):
    inode: int
    uid: int


class _Stat(NamedTuple):
    parent: int
    start_ticks: int
    reaped_ns: int


class ProcessRoot(NamedTuple):
    """One of a server's top-level processes.

    Attributes:
        start_ticks: the start time, which distinguishes processes that reuse a PID.
        includes_children: false if the process started Maxwell, whose jobs pay for themselves.
    """

    pid: int
    start_ticks: int
    includes_children: bool

    @property
    def is_alive(self) -> bool:
        """Whether the process has not been reaped."""
        stat = _read_stat(self.pid)
        return stat is not None and stat.start_ticks == self.start_ticks


class ServerProcesses(NamedTuple):
    """The processes of one run of a server."""

    roots: tuple[ProcessRoot, ...]
    is_job: bool = False
    """Whether the server runs in a job, of any run or node, which pays for its CPU time."""
    holds_gpus: bool = False
    """Whether that job has assigned cards, and so pays for their energy too."""

    def cpu_ns(self) -> int:
        """Returns the CPU time of the server and its descendants, including reaped ones.

        Parents are read before their children, so a child that exits during the scan may be missing
        from the result, but is never counted twice. The result drops when the server exits.
        """
        roots = [root for root in self.roots if root.is_alive]
        total_ns = sum(ProcessCpuClock(r.pid).read() for r in roots if not r.includes_children)
        for pid, stat in _walk([root.pid for root in roots if root.includes_children]):
            total_ns += ProcessCpuClock(pid).read() + stat.reaped_ns
        return total_ns

    def pids(self) -> set[int]:
        """Returns the IDs of the processes that are metered."""
        roots = [root for root in self.roots if root.is_alive]
        tree = _walk([root.pid for root in roots if root.includes_children])
        return {root.pid for root in roots} | {pid for pid, _ in tree}


def _walk(queue: list[int]) -> Iterator[tuple[int, _Stat]]:
    """Yields processes and their descendants, parents first."""
    children = _children if _HAS_CHILDREN_FILES else _scan_children()
    for pid in queue:
        if (stat := _read_stat(pid)) is not None:
            yield pid, stat
            queue += children(pid).difference(queue)


_cache: Final[dict[frozenset[_Listener], ServerProcesses]] = {}


def find_server(address: LoopbackAddress) -> ServerProcesses:
    """Returns the processes that currently serve an address, without connecting to it.

    Raises:
        ConfigError: MX1062 if nothing listens there, or the process cannot be identified.
    """
    listeners = _find_listeners(address)
    if not listeners:
        raise ConfigError(
            f"cannot meter model server {address}: nothing listens on that address",
            code="MX1062",
            hint="start the server first, on the machine that runs the command",
        )
    server = _cache.get(listeners)
    if server is None or not all(root.is_alive for root in server.roots):
        if len(_cache) >= _CACHED_SERVERS:
            _cache.clear()
        server = _cache[listeners] = _identify(address, listeners)
    return server


def process_tree(pid: int) -> ServerProcesses:
    """Returns a server that consists of an unreaped child process and its descendants."""
    stat = _read_stat(pid)
    return ServerProcesses((ProcessRoot(pid, stat.start_ticks if stat else 0, True),))


def _find_listeners(address: LoopbackAddress) -> frozenset[_Listener]:
    bound: dict[str, set[_Listener]] = {}
    for ip, listener in _listeners_on(address.endpoint.port):
        bound.setdefault(ip, set()).add(listener)
    found: set[_Listener] = set()
    for ip in address.ips:
        # The kernel prefers a specific address to a wildcard, and IPv4 to a dual-stack socket.
        candidates = (ip, "::") if ":" in ip else (ip, "0.0.0.0", "::")  # noqa: S104 - nothing is bound
        found.update(next((bound[name] for name in candidates if name in bound), ()))
    return frozenset(found)


def _listeners_on(port: int) -> Iterator[tuple[str, _Listener]]:
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError), open(table, encoding="ascii") as lines:
            lines.readline()
            for fields in map(str.split, lines):
                if fields[3] != _TCP_LISTEN:
                    break  # Listening sockets come first.
                host, _, hex_port = fields[1].partition(":")
                if int(hex_port, 16) == port:
                    yield _decode_ip(host), _Listener(int(fields[9]), int(fields[7]))


def _decode_ip(text: str) -> str:
    """Decodes an address that the kernel prints as 32-bit words in host byte order."""
    words = [int(text[start : start + 8], 16) for start in range(0, len(text), 8)]
    ip = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
    return str(ip.ipv4_mapped or ip if isinstance(ip, ipaddress.IPv6Address) else ip)


def _identify(address: LoopbackAddress, listeners: frozenset[_Listener]) -> ServerProcesses:
    stats = _read_all_stats()
    ancestors = {os.getpid(), *_ancestors(os.getpid(), stats)}
    links = {f"socket:[{listener.inode}]" for listener in listeners}
    holders = {pid for pid in stats if _has_open(pid, links)}
    # A holder that started Maxwell is metered without its children, so it hides no other holder.
    pids = _topmost(holders - ancestors, stats) | (holders & ancestors)
    if not pids:
        # Another user's descriptors are unreadable. A service account, such as `ollama`, runs only
        # one process tree, so the socket's owner identifies the server.
        uids = {listener.uid for listener in listeners}
        pids = _topmost({pid for pid in stats if _read_uid(pid) in uids}, stats)
        if len(pids) != 1 or pids & ancestors or 0 in uids:
            raise ConfigError(
                f"cannot meter model server {address}: cannot identify which process of user "
                f"{min(uids)} listens on that address",
                code="MX1062",
                hint="run the server as your own user or under a dedicated account, outside a "
                "container, or add its models to the tariff file",
            )
    roots = (ProcessRoot(pid, stats[pid].start_ticks, pid not in ancestors) for pid in sorted(pids))
    # A job that also encloses this run pays for all of it, and the run has its own books.
    is_job = all(any(map(_is_supervisor, _ancestors(pid, stats) - ancestors)) for pid in pids)
    return ServerProcesses(tuple(roots), is_job, is_job and all(map(_holds_gpus, pids)))


def _is_supervisor(pid: int) -> bool:
    return _read(f"/proc/{pid}/comm") == _SUPERVISOR_COMM


def _holds_gpus(pid: int) -> bool:
    prefix = f"{HELD_GPUS_VARIABLE}=".encode()
    variables = _read(f"/proc/{pid}/environ").split(b"\0")
    return any(variable.startswith(prefix) and variable != prefix for variable in variables)


def _topmost(pids: set[int], stats: dict[int, _Stat]) -> set[int]:
    return {pid for pid in pids if pids.isdisjoint(_ancestors(pid, stats))}


def _ancestors(pid: int, stats: dict[int, _Stat]) -> set[int]:
    found: set[int] = set()
    while pid in stats and (pid := stats[pid].parent) not in found:
        found.add(pid)
    return found


def _has_open(pid: int, links: set[str]) -> bool:
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with suppress(FileNotFoundError):
                if os.readlink(f"/proc/{pid}/fd/{descriptor}") in links:
                    return True
    return False


def _read_uid(pid: int) -> int | None:
    """Returns a process's effective user ID, or None if it has exited."""
    fields = _read(f"/proc/{pid}/status").partition(b"\nUid:")[2].split()
    return int(fields[1]) if fields else None


def _read_stat(pid: int) -> _Stat | None:
    """Returns None for a process that has been reaped, whose time now belongs to its parent."""
    fields = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    if not fields or fields[0] == b"X":
        return None
    return _Stat(int(fields[1]), int(fields[19]), (int(fields[13]) + int(fields[14])) * _TICK_NS)


def _read_all_stats() -> dict[int, _Stat]:
    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    return {pid: stat for pid in pids if (stat := _read_stat(pid)) is not None}


def _children(pid: int) -> set[int]:
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return set()
    lists = (_read(f"/proc/{pid}/task/{thread}/children") for thread in threads)
    return {int(child) for text in lists for child in text.split()}


def _scan_children() -> Callable[[int], set[int]]:
    """Returns a replacement for `_children` on kernels without `CONFIG_PROC_CHILDREN`."""
    stats = _read_all_stats()
    return lambda parent: {pid for pid, stat in stats.items() if stat.parent == parent}


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:
        return b""
