"""Maxwell's end of the two pipes to a command's keeper."""

from __future__ import annotations

import os
import resource
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, TypeAlias, cast

from maxwell.command.groups import METERS, Group
from maxwell.command.killing import kill_all
from maxwell.command.tree import HAS_CHILDREN, TICK_NS
from maxwell.command.wire import Inbox, send
from maxwell.errors import ConfigError, choices_hint

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.command.wire import Message

_BOOT: Final = (
    "import sys; sys.path.insert(0, sys.argv[1]); from maxwell.command.keeper import main; main()"
)
_FILES_MAX: Final = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
"""What commands may open: a node that runs many raises that for itself, later."""
Streams: TypeAlias = "tuple[int | IO[Any] | None, int | IO[Any] | None, int | IO[Any] | None]"
"""Standard input, output and error, as `subprocess.Popen` takes them."""
PROCESSES_MAX: Final = 4_096
"""Processes of one command at a time: a loop of forks ends here."""


class Keeping:
    """A command under a keeper, whose process starts at once.

    Args:
        environ: the command's environment; this process's when None.
        cwd: its folder; this process's when None.
        streams: its standard streams, as `subprocess.Popen` takes them.
        inherits: whether it gets this process's other inheritable files too.

    Attributes:
        words: what the keeper was started with.
        process: the keeper.

    Raises:
        OSError: the keeper cannot be started, or `cwd` is no folder.
    """

    def __init__(
        self,
        *,
        environ: Mapping[str, str] | None = None,
        cwd: str | None = None,
        streams: Streams = (None, None, None),
        inherits: bool = False,
    ) -> None:
        orders, self._orders = os.pipe()
        reports, told = os.pipe()
        self._inbox = Inbox(reports)
        self.cpu_ns = 0
        self._is_gone = False
        try:
            for descriptor in (orders, told):
                os.set_inheritable(descriptor, True)
            self._group: Group | None = None
            root = str(Path(__file__).resolve().parents[2])
            self.words = [sys.executable, "-I", "-S", "-c", _BOOT, root, str(orders), str(told)]
            self.process = subprocess.Popen(  # noqa: S603 - ourselves
                self.words,
                stdin=streams[0],
                stdout=streams[1],
                stderr=streams[2],
                env=environ,
                cwd=cwd,
                close_fds=not inherits,
                pass_fds=() if inherits else (orders, told),
                process_group=0,
            )
        except OSError:
            os.close(self._orders)
            os.close(reports)
            raise
        finally:
            os.close(orders)
            os.close(told)

    def begin(
        self,
        argv: Sequence[str],
        *,
        environ: Mapping[str, str] | None = None,
        cores: int | None = None,
        memory_max: int | None = None,
        processes_max: int = PROCESSES_MAX,
        meter: str = "",
        cell_core: int | None = None,
        is_held: bool = False,
    ) -> None:
        """Prepares the command; it waits for the first `allow`.

        Args:
            argv: the command.
            environ: its environment; None is the one that the keeper was started with.
            cores: how many cores it may use; None is all that this process may.
            memory_max: bytes that its tree may hold.
            processes_max: processes that may live in it.
            meter: one of `groups.METERS` to use no other.
            cell_core: the core of the cell that it is a guest of.
            is_held: whether a cell decides when it runs, and no keeper.
        """
        order = {
            "argv": list(argv),
            "environ": None if environ is None else dict(environ),
            # The terminal's signals are for who has it to himself.
            "group": 0 if is_held else os.getpgrp(),
            "cores": _choose_cores(cores) if cell_core is None else [cell_core],
            "is_held": is_held,
            "memory_max": memory_max,
            "processes_max": processes_max,
            "files_max": _FILES_MAX,
            "meter": meter,
        }
        self._send(order)

    def fileno(self) -> int:
        """Returns the descriptor that reports come from, for `select`."""
        return self._inbox.fileno()

    @property
    def closed(self) -> bool:
        """Whether the keeper is gone."""
        return self._inbox.closed

    def read(self) -> list[Message]:
        """Waits for reports."""
        reports: list[Message] = []
        for report in self._inbox.read():
            match report:
                case ("group", int(version), str(account), freezer, limits):
                    others = cast("tuple[str | None, str | None]", (freezer, limits))
                    self._group = Group(version, account, *others)
                case ("used", int(cpu_ns), *_) | ("gone", int(), int(cpu_ns), *_):
                    # A guard whose keeper was killed may have seen less than that.
                    self.cpu_ns = max(self.cpu_ns, cpu_ns)
                    reports.append(report)
                case _:
                    reports.append(report)
        if self.closed and self._group is not None and self._may_have_been_killed():
            # Somebody has killed the guard, and maybe the keeper with it.
            kill_all(self._group)
            self._group.remove()
            self._group = None
        return reports

    def _may_have_been_killed(self) -> bool:
        """Waits for the watchdog; its exit status is lost if this process ignores SIGCHLD."""
        return self.process.wait() < 0 or signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN

    def tree_terms(self, main: int, *, core_pj_per_ns: int) -> dict[str, object] | None:
        """Returns how a cell holds the tree and reads its CPU time; None where none can.

        Args:
            main: the command's process.
            core_pj_per_ns: energy of a busy core.
        """
        hold = _signals(main) if self._group is None else _freezer(self._group)
        return None if hold is None else {"hold": hold, "core_pj_per_ns": core_pj_per_ns}

    def allow(self, ceiling_ns: int, notice_ns: int) -> None:
        """Lets the tree use CPU time up to a ceiling since its start, where it is frozen.

        Args:
            ceiling_ns: of CPU time.
            notice_ns: where the keeper asks the tree to end, and reports at once; 0 or the ceiling
                is nowhere.
        """
        self._send("allow", ceiling_ns, notice_ns)

    def signal(self, number: int, *, everybody: bool = False) -> None:
        """Sends a signal to the command, or to its whole tree."""
        self._send("signal", int(number), everybody)

    def kill(self) -> None:
        """Kills the whole tree."""
        self._send("kill")

    def close(self, patience_s: float | None = None) -> bool:
        """Lets go of the keeper, which ends whatever still runs, and waits for it.

        Args:
            patience_s: how long; None is until it has ended.

        Returns:
            Whether it has; otherwise this is to be called again.
        """
        if self._is_gone:
            return True
        if self._orders >= 0:
            os.close(self._orders)
            self._orders = -1
        end = None if patience_s is None else time.monotonic() + patience_s
        while not self.closed:
            if end is not None:
                poller = select.poll()
                poller.register(self._inbox, select.POLLIN)
                if not poller.poll(max(0, end - time.monotonic()) * 1_000):
                    return False
            self.read()
        os.close(self._inbox.fileno())
        self.process.wait()
        self._is_gone = True
        return True

    def _send(self, *message: object) -> None:
        with suppress(BrokenPipeError):  # its last report says what became of it
            send(self._orders, *message)


def chosen_meter() -> str:
    """Returns what `MAXWELL_METER` names.

    Raises:
        ConfigError: MX1001 when there is no such meter.
    """
    meter = os.environ.get("MAXWELL_METER", "")
    if meter and meter not in METERS:
        raise ConfigError(
            f"MAXWELL_METER: no such meter: {meter!r}",
            code="MX1001",
            hint=choices_hint(meter, METERS),
        )
    return meter


def _freezer(group: Group) -> dict[str, object] | None:
    """Returns how a control group is frozen and read."""
    version, account, freezer, _ = group.address
    if freezer is None:
        return None
    first = version == 1
    return {
        "by": "group",
        "freezer": f"{freezer}/{'freezer.state' if first else 'cgroup.freeze'}",
        "frozen": "FROZEN" if first else "1",
        "thawed": "THAWED" if first else "0",
        "usage": f"{account}/{'cpuacct.usage' if first else 'cpu.stat'}",
        "usage_key": "" if first else "usage_usec",
        "threads": f"{account}/{'tasks' if first else 'cgroup.threads'}",
    }


def _signals(main: int) -> dict[str, object] | None:
    """Returns how the descendants of a keeper are stopped one by one, if the kernel names them."""
    if not HAS_CHILDREN:
        return None
    return {"by": "signals", "main": main, "tick_ns": TICK_NS}


def _choose_cores(count: int | None) -> list[int]:
    """Returns so many cores, beginning anywhere, so that several runs do not share the first."""
    cores = sorted(os.sched_getaffinity(0))
    if count is None or count >= len(cores):
        return []
    first = os.getpid() % len(cores)
    return [cores[(first + offset) % len(cores)] for offset in range(count)]
