"""A counting VM in a real cluster, and the events that move it."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable
from pathlib import Path

from maxwell.client.sync import SyncProcess
from maxwell.cluster.node_api_models import drain
from maxwell.records.api.log_reader import LogFormat, LogReader
from maxwell.records.api.models import Process
from support.cluster.nodes import Member
from support.program import await_true

NAME = "counter"


class Counter:
    """A job that runs `vm_counter.py`. It starts on `home`, which must be idle."""

    def __init__(self, members: list[Member], directory: Path, restart: str = "never") -> None:
        self.members, self.home, self.directory = members, members[0], directory / "work"
        self.directory.mkdir()
        shutil.copy(Path(__file__).with_name("vm_counter.py"), self.directory)
        (self.directory / "seed").write_bytes(b"seed")
        self.home.client.submit(
            ["python3", str(self.directory / "vm_counter.py")],
            name=NAME,
            cwd=self.directory,
            vm=True,
            funds="2 kJ",
            restart=restart,
        )
        self.await_progress(self.home)

    def via(self, member: Member) -> SyncProcess:
        return member.client.process(NAME)

    def steps_on(self, member: Member) -> list[tuple[str, int]]:
        """Returns the run ID and number of each step in a node's log files."""
        text = b""
        for path in (member.state / "logs").glob("*.log*"):
            reader = LogReader(path, LogFormat(1, as_text=True))
            text += b"".join(iter(reader.read, None))
            reader.close()
        lines = (line.split() for line in text.decode().splitlines())
        return [(fields[0], int(fields[1])) for fields in lines if len(fields) == 3]

    def await_progress(self, *members: Member) -> None:
        def count() -> int:
            return sum(len(self.steps_on(member)) for member in members)

        before = count()
        await_true("the counter advances", lambda: count() >= before + 3)

    def await_explanation(self, text: str, member: Member) -> None:
        await_true(f"why says {text!r}", lambda: text in self.via(member).why())

    def finish(self) -> Process:
        """Lets the job exit, and checks its result, its log and the removal of its checkpoints."""
        job = self.via(self.home)
        job.fund("5 kJ")
        status = job.wait()
        assert (status.outcome, status.exit_code) == ("finished", 0), job.why()
        run, steps, result = (self.directory / "result").read_text().split()
        value = b"seed"
        for _ in range(int(steps)):
            value = hashlib.sha256(value).digest()
        assert result == value.hex()
        assert (self.directory / "started").read_text() == run
        assert {path.name for path in self.directory.iterdir()} == {
            *("vm_counter.py", "started", "result")
        }
        logged = [line.split()[:2] for line in job.logs()]
        assert logged == [[run, str(step + 1)] for step in range(int(steps))]
        self.check_cleanup()
        return status

    def check_cleanup(self) -> None:
        steps = [step for member in self.members for step in self.steps_on(member)]
        assert len(steps) == len(set(steps)), "a checkpoint was resumed twice"
        await_true(
            "all checkpoints are deleted",
            lambda: not any(any(m.state.glob("*checkpoints/*")) for m in self.members),
        )

    @property
    def runs(self) -> int:
        """How often the command has started from the beginning."""
        return len({run for member in self.members for run, _ in self.steps_on(member)})


def set_drained(member: Member, *, on: bool = True) -> None:
    member.client.ask(drain(member.name, on=on))


def crash(member: Member) -> None:
    """Kills all of a node's processes, so that it cannot announce that it is leaving."""
    member.lose_power()
    member.kill()


STAGES: dict[str, Callable[[Member, Member], object]] = {
    "fetching the image": lambda _, to: any(to.state.parent.glob(f"{to.name}-vm/staging/*/image")),
    "suspending": lambda source, _: any(source.state.glob("checkpoints/*/*")),
    "sending": lambda _, to: any(to.state.glob("cluster.checkpoints/*.part/*")),
    "handing over": lambda source, _: any(source.state.glob("cluster.checkpoints/*[0-9a-f]")),
    "restoring": lambda _, to: any(to.state.glob("checkpoints/incoming-*")),
}
"""Detects each stage of a move from the files of the source and the target."""
