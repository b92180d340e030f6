"""Reads the error with which a command or a judge has failed, from the end of its output.

A failed assertion and a test runner's report are rejections, and not crashes. One error cannot show
who is to blame, because a judge that runs an answer may crash on a wrong one. So
`batch.core.crash_checks` compares the errors of several tasks.

An error's *kind* names its likely cause: `setup` (the program cannot run as it stands), `variable`
(one is not set), `work` (a judge lacks a file that its job was to write), `outage` (of a provider),
`answer` (typical of reading or running an answer) or any other `crash`.

`error_of` finds the error's line (`_last_crash`), and gives it the kind of the first rule that fits
(`_kind`). For a judge that crashed in its own code, `_judges_kind` may then override that kind.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.exit_status import ErrorKind

ERROR_LENGTH_MAX: Final = 300
_NAME: Final = r"([A-Za-z_][\w.:$]{0,78}\w)"
_CRASHES: Final = tuple(
    (re.compile(pattern, re.MULTILINE | re.ASCII), phrase)
    for pattern, phrase in (
        (rf'^  File "[^"\n]*", line \d.*\n(?:  .*\n)*{_NAME}(?::|$)', "{}"),  # Python
        # Node.js: `TypeError: ...`, then frames such as `    at f`, then `Node.js v22`.
        (rf"^{_NAME}(?: \[\w+\])?: .*\n(?=(?:.*\n){{0,60}}Node\.js v\d)(?:.*\n)*?    at ", "{}"),
        (rf'^Exception in thread "[^"\n]*" {_NAME}', "{}"),  # Java
        (rf"^\S+:\d+:in .* \({_NAME}\)$", "{}"),  # Ruby
        (r"^panic: (runtime error)", "a {}"),  # Go
        (r"^thread '[^'\n]*' (?:\(\d+\) )?(panic)ked at (?!(?:.*\n)?.*assertion)", "a {}"),  # Rust
        (r"^\S*python[\d.]*: (?:can't open file|No module named) ()", "a missing script or module"),
        (r"^\S+: (?:line )?\d+: ([\w./-]{1,80}): (?:command )?not found$", "a missing command, {}"),
    )
)
"""Pairs of a pattern and a phrase. Group 1 lies on the error's line, and fills the phrase's {}."""
_FUNCTION_ERROR: Final = re.compile(r"^maxwell: the function raised (\w{1,80}): ", re.MULTILINE)
"""Follows the traceback of a Python function, whose every exception is counted."""
_TEST_REPORT: Final = re.compile(r" in \d+\.\d+s\b|^FAIL\s", re.MULTILINE)
"""How pytest, unittest, Cargo and Go end a report, which may quote the errors that they caught."""
_UNLOADED_TESTS: Final = re.compile(r"errors? during collection|Failed to import test module")
_QUOTED_ERROR: Final = re.compile(r"^(?:E +)?([\w.]{1,80}(?:Error|Exception): .*)", re.MULTILINE)
"""Why pytest or unittest ran no test. It is a `crash`, as the tests may have imported an answer."""
_FAULTS: Final = {132: "SIGILL", 135: "SIGBUS", 136: "SIGFPE", 139: "SIGSEGV"}
"""A shell's codes for these signals. SIGABRT is missing, because a failed assertion raises it."""
_DECORATION: Final = re.compile(
    r"\x1b\[[\d;]*m|^ +\| |^Exception ignored .*\nTraceback .*\n(?:  .*\n)*.*\n", re.MULTILINE
)
"""Colours, the margin of an exception group, and the errors of Python's shutdown."""
_TRACEBACK: Final = "Traceback (most recent call last)"
_FRAME: Final = re.compile(r'^  File "([^"\n]*)", line .*(?:\n    (.*))?', re.MULTILINE)
"""A frame's file and its line of source."""
_CODE_ERROR: Final = re.compile(r"(?:Name|Syntax|Indentation)Error")
_ARGUMENT_ERROR: Final = re.compile(r"IndexError: list|ValueError: .* values to unpack")
_READS_ARGUMENT: Final = re.compile("argv|environ")
_UNQUOTED_PARSE_ERROR: Final = re.compile(r"ValueError: .*(?:to unpack|substring not found|empty)")
_QUOTED: Final = re.compile(r"""(?<!\w)(?:'([^']*)'?|"([^"]*)"?)""")
_QUOTED_LENGTH_MAX: Final = 40
_ESCAPE: Final = re.compile(r"\\[nrt]")
_ENVIRON_LOOKUP: Final = re.compile(
    r'^  File "(?:<frozen os>|[^"\n]*/os\.py)", line \d+, in __getitem__\n(?:    .*\n)*KeyError',
    re.MULTILINE,
)
_MISSING_VARIABLE: Final = re.compile(
    r": (?:parameter (?:null or )?not set|unbound variable)$"
    r"|(?=.*\b(?:set|missing|required)\b)(?=.*\benv(?:ironment)? var)"
    r"|(?-i:[A-Z]_[A-Z\d]+) (?:is )?not set",
    re.IGNORECASE,
)
"""Such as `KEY: unbound variable`, `Missing environment variable KEY` or `API_KEY is not set`."""
_ADVICE: Final = re.compile(r"warn|consider|explicitly|disabl|default|fall\w* ?back", re.IGNORECASE)
"""A library's remark on an optional variable may be the last line before an unrelated failure."""
_KINDS: Final[tuple[tuple[re.Pattern[str], ErrorKind], ...]] = (
    (
        re.compile(
            r"^\S*(?:Assertion|Value|Index|Decode|Pars|Validation|Behavio|LimitExceeded|MaxTurns"
            r"|Recursion|StopIteration|FinishReason|Refusal)|'NoneType'|of (?:null|undefined)"
        ),
        "answer",
    ),
    (re.compile(r"^AttributeError: '(?:str|int|float|bool|list|dict)' object"), "crash"),
    (re.compile(r"^\S*(?:APIConnection|APITimeout|RateLimit|InternalServer)Error"), "outage"),
    (
        re.compile(
            r"^(?:ModuleNotFound|Import|Name|Syntax|Indentation|Attribute|Reference)Error"
            r"|^TypeError: .* argument|No module named|Cannot find module|can't open file"
            r"|\d: \S+: (?:command )?not found$"
        ),
        "setup",
    ),
    (re.compile(r"^[\w.]+(?:Error|Exception)\b"), "crash"),
)
"""The kind of an error by its line. The first match applies."""
_UNUSABLE: Final = re.compile(
    r"no such file|not found|cannot open|can't open|permission denied|usage:|error:|no tests ran",
    re.IGNORECASE,
)
"""How programs explain an exit code above 1, if it is for something other than a failed test."""
_MISSING_WORK: Final = re.compile(r"(?!\S*sh:)\S+: (?!/|\.\./)[^:]+: No such file or directory$")
"""A tool such as `grep` lacks a file of the job's directory, which the job was to write."""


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
    found = _last_crash(_DECORATION.sub("", output))
    if found is None:
        return ""
    match, phrase = found
    return "" if "assertion" in match[1].lower() else phrase.format(match[1])


def error_of(
    output: str,
    exit_code: int,
    answer: str | None = None,
    keys: Sequence[str] = (),
    *,
    is_cut: bool = False,
) -> tuple[str, ErrorKind]:
    """Returns the printable line that states an error, which is usually the last, and its kind.

    `answer` is the input of a judge, which may have run it. If it `is_cut`, it is only the start.
    `keys` are the values of the task that only the judge has.

    >>> error_of('  File "a.py", line 1, in <module>\\nImportError: x\\nSee the manual.\\n', 1)
    ('ImportError: x', 'setup')
    """  # noqa: D301 - the example needs a non-raw string
    output = _DECORATION.sub("", output)
    if _UNLOADED_TESTS.search(output) and (errors := _QUOTED_ERROR.findall(output)):
        return _printable(errors[-1]), "crash"
    if (found := _last_crash(output)) is None:
        line = output.rstrip().rpartition("\n")[2]
    else:
        start = output.rfind("\n", 0, found[0].start(1)) + 1
        line = output[start:].partition("\n")[0]
    line = _printable(line)
    kind = _kind(line, output, exit_code, answer or "", is_crash=found is not None)
    if answer is None or found is None or _has_run_answer(output, answer):
        return line, kind
    return line, _judges_kind(line, answer, keys, is_cut=is_cut) or kind


def _printable(line: str) -> str:
    line = " ".join("".join(c if c.isprintable() else " " for c in line).split())
    return line if len(line) <= ERROR_LENGTH_MAX else line[: ERROR_LENGTH_MAX - 1] + "…"


def _last_crash(output: str) -> tuple[re.Match[str], str] | None:
    """Returns the last match of one of `_CRASHES` and its phrase, unless a test has caught it."""
    for pattern, phrase in _CRASHES:
        if matches := list(pattern.finditer(output)):
            last = matches[-1]
            return None if _TEST_REPORT.search(output, last.end()) else (last, phrase)
    return None


def _kind(line: str, output: str, exit_code: int, answer: str, *, is_crash: bool) -> ErrorKind:
    _, heading, traceback = output.rpartition(_TRACEBACK)
    frames: list[tuple[str, str]] = _FRAME.findall(traceback)
    was_caught = not (is_crash or heading)  # The program printed the error, without a traceback.
    if _has_run_answer(output, answer) or (was_caught and _CODE_ERROR.match(line)):
        return "answer"
    if _MISSING_WORK.match(line):
        return "work"
    if frames and _READS_ARGUMENT.search(frames[-1][1]) and _ARGUMENT_ERROR.match(line):
        return "setup"
    names_variable = _MISSING_VARIABLE.search(line) and (is_crash or not _ADVICE.search(line))
    if names_variable or _ENVIRON_LOOKUP.search(traceback):
        return "setup" if "MAXWELL_TASK_" in line else "variable"  # It may be a judge-only column.
    for pattern, kind in _KINDS:
        if pattern.search(line):
            return kind
    return "crash" if is_crash or (exit_code > 1 and _UNUSABLE.search(line)) else ""


def _judges_kind(line: str, answer: str, keys: Sequence[str], *, is_cut: bool) -> ErrorKind:
    """Tells a judge's failure to read the answer from one to read its key. Empty if unclear.

    Python quotes the value, as in `ValueError: could not convert string to float: 'abc'`. If that
    is from the answer, the kind is `answer`. If it is a key or from elsewhere, it is `setup`.
    """
    name, _, message = line.partition(": ")
    if name.endswith("JSONDecodeError"):
        return "crash" if _is_json(answer) else ""
    if name not in {"ValueError", "KeyError"} or _UNQUOTED_PARSE_ERROR.match(line):
        return ""
    quoted = [_ESCAPE.sub(" ", "".join(found)).strip() for found in _QUOTED.findall(message)]
    if len(quoted) == 1 and quoted[0] and quoted[0] in (key.strip() for key in keys):
        return "setup"
    text = _words(answer)
    if name == "KeyError":
        return "answer" if [*map(_words, quoted)] == [text] else ""
    if quoted:
        is_of_answer = is_cut or any(_words(one[:_QUOTED_LENGTH_MAX]) in text for one in quoted)
        return "answer" if is_of_answer else "setup"
    return "answer" if text[:_QUOTED_LENGTH_MAX] in _words(message) else "crash"


def _words(text: str) -> str:
    """Keeps only letters and digits, because a judge often edits an answer before it parses it."""
    return "".join(filter(str.isalnum, text.casefold()))


def _is_json(text: str) -> bool:
    try:
        msgspec.json.decode(text)
    except msgspec.DecodeError, RecursionError:
        return False
    return True


def _has_run_answer(output: str, answer: str) -> bool:
    """Returns whether the traceback shows that a judge was executing the answer as code.

    The signs are a frame of `<stdin>`, a frame of `<string>` other than the first (which is the
    judge's own `python -c`), and a failing line that is in the answer or is a Markdown fence.
    """
    frames: list[tuple[str, str]] = _FRAME.findall(output.rpartition(_TRACEBACK)[2])
    files = [file for file, _ in frames]
    if "<stdin>" in files or "<string>" in files[1:]:
        return True
    source = _first_statement(frames[-1][1]) if frames else ""
    is_quoted = bool(source) and source in map(_first_statement, answer.splitlines())
    return is_quoted or source.startswith("```")


def _first_statement(line: str) -> str:
    return line.partition(";")[0].strip()
