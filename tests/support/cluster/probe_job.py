"""A probe job that detects concurrent attempts."""

from __future__ import annotations

from itertools import groupby
from pathlib import Path

from support.cluster.nodes import URGENT, Member

LOOP = """
exec 3<> <(:); id=$(cat /proc/sys/kernel/random/uuid)
while :; do echo "$id" >> "$0"; read -t 0.1 -u 3; done"""
"""Waits by reading an empty pipe, which costs far less than ten `sleep` processes a second."""


class ProbeJob:
    """A job whose attempts each append a unique ID to one shared file."""

    def __init__(self, member: Member, directory: Path, name: str, *, restart: str) -> None:
        self.name = name
        self._file = directory / f"{name}.lives"
        self._file.touch()
        work = directory / f"{name}.work"
        work.mkdir()
        member.client.submit(
            ["bash", "-c", LOOP, str(self._file)],
            name=name,
            cwd=work,
            carry=True,
            funds="1 kJ",
            restart=restart,
            urgency=URGENT,
        )

    @property
    def attempts(self) -> list[str]:
        """Attempt IDs in write order. An ID repeats if attempts were interleaved."""
        return [attempt for attempt, _ in groupby(self._file.read_text().split())]

    @property
    def length(self) -> int:
        """The number of bytes that the job has written."""
        return self._file.stat().st_size

    def check(self) -> None:
        """Asserts that no two attempts overlapped."""
        attempts = self.attempts
        assert len(attempts) == len(set(attempts)), f"{self.name} ran at two places: {attempts}"
