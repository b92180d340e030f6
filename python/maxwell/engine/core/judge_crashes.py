"""Recognises a judge that has crashed instead of rejecting an answer.

A failed assertion and a test runner's report are rejections. The result only names a cause, and
never changes a verdict: a judge that runs the answer as code may crash because the answer is wrong.
"""

from __future__ import annotations

import re
from typing import Final

_NAME: Final = r"([A-Za-z_][\w.:$]{0,78}\w)"
_CRASHES: Final = tuple(
    (re.compile(pattern, re.MULTILINE | re.ASCII), words)
    for pattern, words in (
        (rf'^  File "[^"\n]*", line \d+.*\n(?:  .*\n)*{_NAME}(?::|$)', "{}"),  # Python
        (rf"^{_NAME}(?: \[\w+\])?: .*\n(?=(?:.*\n){{0,60}}Node\.js v\d)(?:.*\n)*?    at ", "{}"),
        (rf'^Exception in thread "[^"\n]*" {_NAME}', "{}"),  # Java
        (rf"^\S+:\d+:in .* \({_NAME}\)$", "{}"),  # Ruby
        (r"^panic: (runtime error)", "a {}"),  # Go
        (r"^thread '[^'\n]*' (?:\(\d+\) )?(panic)ked at (?!.*\n?.*assertion)", "a {}"),  # Rust
        (r"^\S*python[\d.]*: (?:can't open file|No module named) ()", "a missing script or module"),
        (r"^\S+: (?:line )?\d+: ([\w./-]{1,80}): (?:command )?not found$", "a missing command, {}"),
    )
)
"""Each pattern's group fills its words."""
_FUNCTION_ERROR: Final = re.compile(r"^maxwell: the function raised (\w{1,80}): ", re.MULTILINE)
"""Follows the traceback of a Python function, whose every exception is counted."""
_TEST_REPORT: Final = re.compile(r" in \d+\.\d+s\b|^FAIL\s", re.MULTILINE)
"""How pytest, unittest, Cargo and Go end a report, which may quote the errors that they caught."""
_FAULTS: Final = {132: "SIGILL", 135: "SIGBUS", 136: "SIGFPE", 139: "SIGSEGV"}
"""A shell's codes for these signals. SIGABRT is missing, because a failed assertion raises it."""


def function_error(output: str) -> str:
    """Returns the type of the exception that a job's function has raised; empty without one."""
    names = _FUNCTION_ERROR.findall(output)
    return names[-1] if names else ""


def crash_of(output: str, exit_code: int) -> str:
    """Names what a judge has crashed with, given the end of its output; empty if it has not.

    >>> crash_of('  File "judge.py", line 1, in <module>\\nKeyError: 7\\n', 1)
    'KeyError'
    """  # noqa: D301 - the example needs a non-raw string
    if exit_code in _FAULTS:
        return _FAULTS[exit_code]
    if name := function_error(output):
        return name
    for pattern, words in _CRASHES:
        if not (matches := list(pattern.finditer(output))):
            continue
        last = matches[-1]
        if "assertion" in last[1].lower() or _TEST_REPORT.search(output, last.end()):
            return ""
        return words.format(last[1])
    return ""
