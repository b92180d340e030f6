"""Converts stored process states, outcomes, exit reasons and warnings into text for display.

The stored values are part of the report, event and API formats and never change. Only output that
people read goes through this module. The daemon inserts `WORDING` into the web UI when it serves
the page.
"""

from __future__ import annotations

import re
from typing import Final, Protocol

_LABELS: Final = {
    "born": "starting",
    # A runnable process alternates between `ready` and `running` many times per second.
    "ready": "running",
    "blocked": "sleeping",
    "broke": "outbid",
    "dead": "exited",
    "trapped": "crashed",
    "out_of_memory": "out of memory",
    "deadline": "stopped",
}
"""Labels for states and outcomes. Values that are not listed are displayed as stored."""

_START_FAILURES: Final = ("could not start: ", "its input could not be opened: ")
"""Prefixes of the `trapped` reasons that mean that the process never ran."""

_BUDGET_USED: Final = "used {1:90%} {2} of its {1} {2} budget (the rest is reserved for shutdown)"
_SIGNALLED: Final = {r"it was ended by (SIG\w+|signal \d+)": "received {1}"}


def _shutdown(stored: str, text: str) -> dict[str, str]:
    """Maps a stored shutdown reason to its display text.

    Returns two entries: for a process that was running, and for a process that had not started.
    """
    return {stored: text, f"it had not started: {stored}": f"never started because {text}"}


_INTERRUPTED: Final = {
    **_shutdown("the run was interrupted", "the run was interrupted"),
    **_shutdown("its node was stopped", "the node was shut down"),
}
_NO_WORKERS: Final = _shutdown("no cell is left", "all worker processes failed")

_REASONS: Final[dict[str, dict[str, str]]] = {
    # The label already says everything that these reasons do.
    "finished": {"it ended by itself": "", r"it exited with code \d+": ""},
    "bankrupt": {
        r"a tenth of its budget of (\d+(?:\.\d+)?) (\S+) was left": _BUDGET_USED,
        r"a tenth of the (\d+(?:\.\d+)?) (\S+) that it was given was left": _BUDGET_USED,
        "its budget of (.+) is spent": "used all of its {1} budget",
        "its budget of (.+) is spent, but for (.+) of its helpers": (
            "used all of its {1} budget except {2} reserved for sub-budgets"
        ),
        "account (.+) could not refill its purse": "account {1} ran out of credits",
        "the purse could not pay its rent": "ran out of credits for memory rent",
        "the purse could not pay its rent: (.+) short at (.+) credits per second for (.+)": (
            "ran out of credits for memory rent ({3} costs {2} credits/s; {1} short)"
        ),
        "the purse could not pay its erasure tax: (.+) short at (.+) for (.+)": (
            "ran out of credits for the erasure tax ({3} at {2}; {1} short)"
        ),
        "it gave up after its purse could not bond more memory: (.+)": (
            "aborted because it could not afford the deposit for more memory ({1})"
        ),
        r"it could not be placed: account (.+) holds (\d+) credits, process .+ asks for (\d+)": (
            "could not start: requires {3} credits, but account {1} has {2}"
        ),
        r"it could not be placed: admission of .+ costs (\d+) credits, its funds are (\d+)": (
            "could not start: the admission fee is {1} credits, but its budget is {2}"
        ),
        "it could not be placed: (.+)": "could not start: {1}",
    },
    "trapped": {
        **_SIGNALLED,
        "could not start: nothing here can hold it": (
            "could not start: this host provides no way to pause and resume the command"
        ),
        "(could not start: cannot meter model server .+ environment points to it)": (
            "{1}; pass the URL with --env OPENAI_BASE_URL, or --env OLLAMA_HOST for Ollama"
        ),
        "its input could not be opened: (.+)": "could not open standard input: {1}",
        "it could not run: (.+)": "failed to execute the module: {1}",
    },
    "out_of_memory": {
        "it held (.+), its limit is (.+)": "used {1} of memory (the limit is {2})",
        "it had (.+) bytes of memory": "used {1} bytes of memory, which exceeds its limit",
        "it gave up after its memory limit refused it: (.+)": (
            "aborted after reaching its memory limit ({1})"
        ),
    },
    "deadline": {
        "its deadline passed": "reached its deadline",
        **_shutdown("the run's duration is over", "the run reached its time limit"),
        **_shutdown("every process has ended", "all other processes exited"),
        **_shutdown("what it was run for is done", "the run reached its stop condition"),
        **_INTERRUPTED,
        **_NO_WORKERS,
    },
    "killed": {
        **_SIGNALLED,
        **_INTERRUPTED,
        "(?:ended|killed) by its owner": "requested by the user",
        "interrupted by its owner": "interrupted by the user",
        "nobody reads its output any more": "its output pipe was closed",
        "it was cancelled": "cancelled by the caller",
        "it never started": "never started",
        "ended by the cell": "terminated by the scheduler",
        r"it had ([\d,]+) processes": "exceeded the process limit with {1} processes",
        "its job is another node's by now": "the job was reassigned to another node",
        r"it moves to node (\S+)": "migrating to node {1}",
    },
    "lost": {
        **_NO_WORKERS,
        "it could not be executed": "failed to execute the command",
        "its keeper was ended from outside": "its supervisor process was killed",
        r"its cell (\d+) ended: (.+)": "its worker process (cell {1}) failed: {2}",
        r"its cell (\d+) is given up: (.+)": (
            "its worker process (cell {1}) failed and will not be restarted: {2}"
        ),
        "its cell did not report its end": "its worker process did not report an exit status",
        "its node ended without settling": "the node shut down unexpectedly",
        "its node is gone": "the node is unreachable",
        "the run was ended from outside before it wrote its report": (
            "the run has no report; it was killed or is still in progress"
        ),
    },
}
"""For each outcome, maps regular expressions for stored reasons to templates.

The first expression that matches the whole reason applies. `{N}` inserts group N. `{N:90%}` inserts
90 % of the number in group N, which is the share of its budget at which a command is stopped.
Expressions must be valid in both Python and JavaScript. Reasons that are already clear have no
rule. Only `killed` reasons can come from a user, so those expressions must stay narrow.
"""

_WARNINGS: Final = {
    "some of what it printed is lost: (.+)": "failed to write process output to the log: {1}",
    r"(\S+) does not go on: (.+)": "failed to restart {1}: {2}",
    r"--funds \(--budget\) is the opening purse and (.+)": (
        "--funds (--budget) sets the initial balance and {1}"
    ),
    "its (stdout|stderr) could not be written: (.+)": "failed to write to {1}: {2}",
    r"(\S+ \S+) of its output were not read": "discarded {1} of unread process output",
    "its standard input could not be read to its end: (.+)": (
        "failed to read all of standard input: {1}"
    ),
    r"(\d+) (process|processes) that it had left running ended with it": (
        "killed {1} remaining child {2} when the command exited"
    ),
    r"(a process|\d+ processes) of another user could not be ended": (
        "failed to kill {1} owned by another user"
    ),
    r"cell (\d+) ended \((.+)\); its processes are lost": (
        "a worker process (cell {1}) failed ({2}); the processes on it were lost"
    ),
    r"cell (\d+) is given up": "a worker process (cell {1}) failed and will not be restarted",
    r"(\d+) of (\d+) cells: this machine offers no more processors": (
        "using {1} of the {2} requested cells because no more CPUs are available"
    ),
    "power mints nothing: no account has an income_share; opening funds and escrows of (.+)"
    " are minted whatever the power is": (
        "the power cap mints no credits because no account has an income_share; initial funds "
        "and escrows of {1} are minted regardless of the cap"
    ),
    "no sensor was read, and (.+) at full power is what the fleet file says": (
        "no sensor was read; the fleet file specifies {1} at full power"
    ),
    "idle power was (.+) when others worked on this machine: a cap of (.+) mints nothing "
    "until it falls": (
        "idle power was measured at {1} while the host was busy; no credits are minted until it"
        " falls below the cap of {2}"
    ),
    "[-−]?(.+) was charged beyond what the meter saw: slices are timed .+": (
        "charges exceed the metered energy by {1}: slices use wall-clock time, which includes "
        "interruptions of less than 1 ms by other programs"
    ),
    "the counter covers the whole machine, other programs included, or the calibration no "
    "longer fits": (
        "the hardware counter includes other programs on this host, or the calibration is out "
        "of date"
    ),
    r"CPU time of the cells outside slices \(decisions, settlement, messages\) and the tick "
    "of the operating system's accounting": (
        "the causes are scheduler overhead (auctions, billing and messaging) and the limited "
        "resolution of the kernel's CPU accounting"
    ),
    "the temperature sensor says nothing usable: power cap and prices go to the safe side": (
        "the temperature sensor has no valid reading; using the fail-safe power cap and prices"
    ),
    "power cap and prices go to the safe side": "using the fail-safe power cap and prices",
    "a process's meter was not used: (.+)": (
        "ignored a process's usage counters because they conflict with the ledger: {1}"
    ),
    "there was no time to judge all results: lines of (.+) were refused unread; .+": (
        "result verification ran out of time and dropped lines from {1}; use a simpler pattern "
        "or submit fewer lines"
    ),
    "sponsor (.+) lacks (.+) of its escrow: the account (.+) holds no more. The rest comes "
    "when the node starts again": (
        "the escrow of sponsor {1} is {2} short because account {3} is empty; funding is "
        "retried when the node restarts, so fund the account first, or start a new node with a "
        "--budget above the escrow"
    ),
    "each run compiles anew; (.+)": "modules will be recompiled on every run; {1}",
    "this run's receipts have a key of their own; (.+)": (
        "this run's receipts are signed with a temporary key; {1}"
    ),
    "(.+) was removed while the run wrote to it: its events, .+": (
        "{1} was removed during the run; its events, receipts and process output were lost"
    ),
    "the node's records cannot be written: (.+); they wait in its database": (
        "failed to write the audit log: {1}; records are buffered in the state database"
    ),
    "the node's records are written again; nothing of them is lost": (
        "the audit log is writable again; no records were lost"
    ),
    "the node's records have a gap: (.+)": "the audit log has a gap: {1}",
    "not seen by guests of this deterministic run, since it cannot be copied: .+": (
        "hidden from guests in this deterministic run: only readable files, directories and "
        "links can be copied"
    ),
    "changed during the run, so kept, though (.+) removed it": (
        "deleted by {1}, but kept because the original changed during the run"
    ),
    "not removed, though (.+) removed it: (.+)": "failed to apply the deletion by {1}: {2}",
    "written by somebody else and by (.+), whose version is beside it": (
        "write conflict with another program; the version from {1} was saved under the name in "
        "parentheses"
    ),
    "written by (.+) and by (.+), whose version is beside it": (
        "write conflict with {1}; the version from {2} was saved under the name in parentheses"
    ),
    r"not written \((.+)\); what (.+) made of it is in (.+)": (
        "write-back failed ({1}); the version from {2} was saved in {3}"
    ),
    r"not written \((.+)\); what (.+) made of it is lost": (
        "write-back failed ({1}); the version from {2} was lost"
    ),
}
"""Maps regular expressions for stored warnings to templates, in the same format as `_REASONS`.

An expression matches the whole warning, or everything after a prefix such as `NAME: `.
"""

WORDING: Final = {"labels": _LABELS, "startFailures": _START_FAILURES, "reasons": _REASONS}
"""The tables that the web UI needs to produce the same text."""


class ExitInfo(Protocol):
    """The exit fields of a process record or snapshot. All are None until the process exits."""

    @property
    def outcome(self) -> str | None: ...
    @property
    def reason(self) -> str | None: ...
    @property
    def exit_code(self) -> int | None: ...


def state_label(state: str, *, paused: bool = False) -> str:
    """Returns the label for a stored process state.

    >>> state_label("ready"), state_label("blocked"), state_label("broke")
    ('running', 'sleeping', 'outbid')
    """
    return "paused" if paused and state == "broke" else _LABELS.get(state, state)


def outcome_label(process: ExitInfo) -> str:
    """Returns a label such as `failed (exit 1)`, or an empty string if the process is active."""
    outcome, code = process.outcome or "", process.exit_code
    never_ran = outcome == "trapped" and (process.reason or "").startswith(_START_FAILURES)
    if never_ran or (outcome == "finished" and code):
        return f"failed (exit {code})" if code else "failed"
    return _LABELS.get(outcome, outcome)


def reason_text(outcome: str | None, reason: str | None) -> str:
    """Rewords a stored exit reason. Unknown reasons are returned unchanged.

    Returns an empty string for a process that exited on its own.

    >>> reason_text("bankrupt", "a tenth of its budget of 5 J was left")
    'used 4.5 J of its 5 J budget (the rest is reserved for shutdown)'
    """
    if not reason:
        return ""
    for pattern, template in _REASONS.get(outcome or "", {}).items():
        if match := re.fullmatch(pattern, reason, re.DOTALL):
            return _expand(template, match)
    return reason


def warning_text(warning: str) -> str:
    """Rewords a stored warning, keeping any prefix. Unknown warnings are returned unchanged.

    >>> warning_text("job: its stdout could not be written: File too large")
    'job: failed to write to stdout: File too large'
    """
    for pattern, template in _WARNINGS.items():
        if match := re.search(rf"(?:^|(?<=: ))(?:{pattern})\Z", warning, re.DOTALL):
            return warning[: match.start()] + _expand(template, match)
    return warning


def _expand(template: str, match: re.Match[str]) -> str:
    def value(field: re.Match[str]) -> str:
        text = match[int(field[1])]
        return f"{float(text) * 0.9:g}" if field[2] else text

    return re.sub(r"\{(\d)(:90%)?\}", value, template)


def exit_text(process: ExitInfo, *, after: str = "") -> str:
    """Describes an exit in one line, such as `killed after 2 s: received SIGTERM`.

    A bankrupt process is described as `stopped`, because the reason names the exhausted budget.

    Args:
        after: the formatted run time, if it should be included.
    """
    reason = reason_text(process.outcome, process.reason)
    label = "stopped" if process.outcome == "bankrupt" and reason else outcome_label(process)
    return label + (f" after {after}" if after else "") + (f": {reason}" if reason else "")
