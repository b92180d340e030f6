"""The manual's table of exit causes, and the status with which tests stop a process."""

import re
from pathlib import Path

from maxwell.records.exit_status import ExitStatus

KILLED = ExitStatus("killed", "kill_requested", "requested")

_PAGE = (Path(__file__).resolve().parents[2] / "docs/reference/errors.md").read_text()
_TABLE = _PAGE.partition("| `cause` | `outcome` |")[2].partition("\n\n")[0]

DOCUMENTED = {
    cause: re.findall(r"`(\w+)`", outcomes)
    for cause, outcomes in re.findall(r"^\| `(\w+)` \| ([^|]+) \|", _TABLE, re.MULTILINE)
}
"""The outcomes that each cause can have."""
