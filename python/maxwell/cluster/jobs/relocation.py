"""Makes the paths of a `--carry` job refer to the copy of its directory."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from maxwell.config.exclusions import requested_patterns
from maxwell.config.job_rules import requests_vm
from maxwell.config.shell_quoting import quoted_after
from maxwell.config.tasks import make_directory
from maxwell.errors import NodeError
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules, patterns_below

if TYPE_CHECKING:
    from maxwell.records.api.models import Submission

_SCRIPT_BYTES_MAX: Final = 1 << 20


def relocated(work: Submission, original: str, copy: Path) -> Submission:
    """Returns a job as it runs in `copy`, and creates its working directory there.

    Raises:
        MaxwellError: MX1015 as for `make_directory`, MX2035 if this node lacks the interpreter.
    """
    process, paths = dict(work.process or {}), work.carried
    if paths is None:
        return replace(work, process=process | {"folder": str(copy)})
    rules = IgnoreRules(patterns := requested_patterns(process))
    roots = "|".join(map(re.escape, sorted({paths.root, original} - {""}, reverse=True)))
    ends = r"""\s'"`:;,|&<>()"""
    # Matches the root `/a` in `x=/a/b` and `cd /a;`, but not in `/ab`, `/x/a` or `${X}/a`.
    mention = re.compile(rf"(?<![\w./~}}-])(?:{roots})(?=/([^{ends}]*)|[{ends}]|$)")

    def move(text: str, *, is_script: bool = False) -> str:
        def convert(found: re.Match[str]) -> str:
            path = os.path.normpath(f"./{found[1] or ''}")
            is_absent = path.split("/")[0] == ".." or rules.find(path, is_directory=True)
            new = quoted_after(text[: found.start()], str(copy)) if is_script else str(copy)
            return found[0] if is_absent and path != "." else new

        return mention.sub(convert, text)

    process["folder"] = str(make_directory(copy, paths.workdir))
    if "judge" in process:
        process["judge"] = move(str(process["judge"]), is_script=True)
        process["judge_folder"] = str(copy)
    if hidden := cast("list[str]", process.get("judge_only_files")):
        inside = (Path(name) for name in hidden if Path(name).is_relative_to(original))
        copies = (str(copy / path.relative_to(original)) for path in inside)
        process["judge_only_files"] = [*hidden, *copies]
    if requests_vm(process):  # The guest has its directory at the original path.
        if patterns and paths.workdir != ".":
            process["exclude"] = [*patterns_below(patterns, paths.workdir)]
        masks = [str(copy / name) for name in work.masked_files]
    else:
        env = cast("dict[str, object]", process.get("env", {}))
        process["env"] = {k: move(v) if isinstance(v, str) else v for k, v in env.items()}
        process["command"] = [*map(move, cast("list[str]", process["command"]))]
        masks = [*map(move, work.masked_files)]
    python = copy / paths.venv / "bin/python"
    if paths.venv and python.is_symlink() and not python.exists():
        text = f"this node lacks {os.path.realpath(python)}, the interpreter of {paths.venv}"
        raise NodeError(text, code="MX2035", hint="install it at the same path on every node")
    return replace(
        work, process=process, masked_files=masks, carried=replace(paths, root=str(copy))
    )


def portable_environment(root: Path, alias: str, venv: str) -> dict[str, bytes]:
    """Returns versions of an environment's scripts and editable installs that work in any copy."""
    roots = b"(?:%b|%b)" % (re.escape(bytes(root)), re.escape(os.fsencode(alias)))
    python = rb"%b/%b/bin/(python[\d.]*)" % (roots, re.escape(os.fsencode(venv)))
    up = os.fsencode(os.path.relpath(root, root / venv))
    in_code = rb"""(['"])%b(?=[/'"])""" % roots, rb"__import__('sys').prefix + \1/" + up
    # Shebangs such as `#!ROOT/.venv/bin/python3` look for `python3` on `PATH` instead, and editable
    # installs name the root relative to the environment.
    edits = {
        "bin/*": [
            (rb"\A#!%b$" % python, rb"#!/usr/bin/env \1"),
            (rb"\A#!%b " % python, rb"#!/usr/bin/env -S \1 "),
            (rb"""^('''exec' ['"]?)%b""" % python, rb"\1\2"),
        ],
        "lib/*/site-packages/*.pth": [(rb"^%b(?=/|$)" % roots, b"../../../" + up)],
        "lib/*/site-packages/_*editable*.py": [in_code],
    }
    replaced: dict[str, bytes] = {}
    for glob, substitutions in edits.items():
        for path in (root / venv).glob(glob):
            with suppress(OSError):  # Packing reports it.
                if path.is_symlink() or not 0 < path.stat().st_size <= _SCRIPT_BYTES_MAX:
                    continue
                content = before = path.read_bytes()
                for pattern, replacement in substitutions:
                    content = re.sub(pattern, replacement, content, flags=re.MULTILINE)
                if content != before:
                    replaced[str(path.relative_to(root))] = content
    return replaced
