"""Identifies what a race creates on a shared node."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import msgspec

from maxwell.config.account_names import split_account

if TYPE_CHECKING:
    from maxwell.records.api.models import Process


class Footprint(msgspec.Struct, frozen=True, kw_only=True):
    """The account and the job names of a race."""

    account: str
    owns_account: bool
    """Whether the race opened the account, and so must close it."""
    prefix: str
    """Jobs are named `PREFIX-N` and `PREFIX-N-judge`."""
    number_max: int
    """The highest trial number."""

    def includes(self, job: Process) -> bool:
        """Returns whether a job is one of the race's trials or judges."""
        match = re.fullmatch(rf"{re.escape(self.prefix)}-([1-9][0-9]*)(-judge)?", job.name)
        is_named = match is not None and int(match[1]) <= self.number_max
        return is_named and split_account(job.account).name == split_account(self.account).name
