"""`maxwell.run`: like `subprocess.run`, with an energy budget."""

from __future__ import annotations

import asyncio
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, Literal

from maxwell.config.job_options import options_of
from maxwell.config.job_rules import conflicts, process_table
from maxwell.config.schema import ENTRY_POINT
from maxwell.engine.runner.command import launch
from maxwell.errors import ConfigError
from maxwell.records.run_directory import RunDirectory
from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.views.report import Report

type Stream = int | IO[Any] | None
"""A `subprocess` stream: None, a descriptor, a file, `PIPE`, `DEVNULL` or `STDOUT`."""


class CompletedCommand(subprocess.CompletedProcess[Any]):
    """A `subprocess.CompletedProcess` with usage and billing details.

    Attributes:
        bill: the command's usage, charges and exit reason.
        report: the full run report.
    """

    def __init__(
        self, args: Sequence[str], returncode: int, stdout: object, stderr: object, report: Report
    ) -> None:
        super().__init__(args, returncode, stdout, stderr)
        self.report: Final = report
        self.bill: Final[ProcessRecord] = report.record.processes[0]


def run(
    args: Sequence[str | os.PathLike[str]] = (),
    *,
    budget: str | None = None,
    power: str | None = None,
    model_power: str | None = None,
    duration: str | None = None,
    cores: int | Literal["all"] | None = None,
    cells: int | None = None,
    gpus: int | None = None,
    memory_max: str | None = None,
    spend_max: str | None = None,
    energy_max: str | None = None,
    conversation_spend_max: str | None = None,
    soft_limit: bool = False,
    on_loop: Literal["warn", "refuse", "stop", "ignore"] | None = None,
    discount: str | Sequence[str] = (),
    transcripts: bool = False,
    urgency: float | None = None,
    fallback_price: str | None = None,
    model_wait_max: str | Literal[0] | None = None,
    erasure_tax: bool = False,
    confine: bool = False,
    vm: bool = False,
    image: str | None = None,
    emulate: bool = False,
    disk_max: str | None = None,
    user: str | None = None,
    exclude: Sequence[str] = (),
    dirs: Sequence[str] | Mapping[str, str] = (),
    allow_hosts: Sequence[str] = (),
    publish: Sequence[int | str] = (),
    model_servers: Sequence[str] = (),
    models: Sequence[str] = (),
    name: str | None = None,
    out: str | os.PathLike[str] | None = None,
    stdin: Stream = None,
    stdout: Stream = None,
    stderr: Stream = None,
    input: str | bytes | None = None,  # noqa: A002 - matches subprocess.run
    capture_output: bool = False,
    text: bool | None = None,
    encoding: str | None = None,
    errors: str | None = None,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    check: bool = False,
    _cancelled: threading.Event | None = None,
) -> CompletedCommand:
    """Runs a command and charges its whole process tree to a budget.

        done = maxwell.run(["python", "agent.py"], energy_max="50 J", capture_output=True)
        done.stdout, done.returncode, done.bill.energy_uj

    Args:
        args: the program and its arguments. No shell is used. With `image`, the default is the
            image's entry point.
        budget: the run's budget, such as `"50 J"`. Without `power` it defaults to `energy_max`,
            else to 10 kJ of CPU time and memory.
        power: a power cap to use instead of a budget, such as `"10 W"`.
        model_power: a cap on the estimated average power of model calls, such as `"2 kW"`.
        duration: the time limit, such as `"75 s"`.
        cores: the number of CPU cores to use, or `"all"` (the default).
        cells: an alias for a numeric `cores`.
        gpus: the number of whole NVIDIA GPUs to assign. The call waits until they are free.
        memory_max: the memory limit for the whole process tree.
        spend_max: the cost limit for model calls, such as `"0.50 USD"`; unlimited by default. Their
            energy is charged to `budget` if one is given.
        energy_max: the limit on all energy charges, including model calls, also under `power`.
        conversation_spend_max: the cost limit for each conversation with a model.
        soft_limit: whether the cost limits only stop new model calls. Requests are then sent
            unchanged, and the calls in flight can exceed a limit.
        on_loop: what to do when model calls repeat without new information. The default is
            `"refuse"`, or `"warn"` if the command's stdin and stdout are the caller's terminal.
        discount: `"cache"` to add prompt cache markers to conversations, `"flex"` to use the
            provider's cheaper and slower tier, or both.
        transcripts: whether to keep the requests and replies of model calls; requires `out`.
        urgency: from 0 to 1; 0.5 by default. A higher one waits less for a flex tier.
        fallback_price: the price of a million input and output tokens of a model that has no known
            price, such as `"15USD,75USD"`.
        model_wait_max: the longest time to hold a model call for a rate limit or an overloaded
            provider; `"1 h"` by default. 0 passes the provider's refusals through.
        erasure_tax: whether to tax the memory that the command releases, at 4 µJ per KiB.
        confine: whether to sandbox untrusted code. It can then access only its working directory
            and system files, and has no network except for model calls. It receives all of `env`,
            so `{**os.environ}` exposes your secrets. Without `env`, it receives PATH, LANG and
            TERM. HOME defaults to a private, temporary directory.
        vm: whether to run the command in a microVM, with the restrictions of `confine`. The
            program must exist in the image. `cores` defaults to 1 and `memory_max` to 512 MiB.
        image: the name or digest of the VM's image; implies `vm`. The default is Debian with
            Python, which is built on first use.
        emulate: whether to use emulation even if KVM works; implies `vm`.
        disk_max: the size of the VM's disk; 10 GiB by default.
        user: the user in the VM, as `"NAME|UID[:GROUP|GID]"`.
        exclude: gitignore patterns for paths in `cwd` that are not copied to or from the VM.
        dirs: additional directories for the sandbox, each as `"HOST[:GUEST][:ro]"`, or a mapping
            from guest to host paths. Host paths are relative to the caller's working directory.
        allow_hosts: hosts that the sandbox may connect to, each as `"NAME[:PORT]"`.
        publish: ports of the sandbox to publish on 127.0.0.1, each as `"[HOST_PORT:]PORT"`.
        model_servers: model servers on this machine, each as `"HOST:PORT"`. The command pays for
            their CPU time and GPU energy during its calls.
        models: transformers to serve through the OpenAI API, each as `"[NAME=]MODEL"`. MODEL is
            `hf:OWNER/NAME`, a checkpoint directory, or a registered model's name or digest.
        name: the process name in the report.
        out: the directory for the run's report, events and receipts.
        stdin: as in `subprocess.run`.
        stdout: as in `subprocess.run`.
        stderr: as in `subprocess.run`.
        input: as in `subprocess.run`.
        capture_output: as in `subprocess.run`.
        text: as in `subprocess.run`.
        encoding: as in `subprocess.run`.
        errors: as in `subprocess.run`.
        cwd: as in `subprocess.run`.
        env: as in `subprocess.run`.
        check: as in `subprocess.run`.

    Returns:
        The result. The return code is the command's own (negative for a signal), or 120 if the
            budget ran out, 124 on timeout, or 137 if the memory limit was exceeded.

    Raises:
        ConfigError: an argument is invalid, or the command cannot be executed.
        VmError: the VM cannot be prepared, for example because QEMU or the image is missing.
        subprocess.CalledProcessError: `check` is set and the return code is not 0.
    """
    # The sandbox gets `env` from the command's environment, and an empty image is the default one.
    job = {**locals(), "env": None, "vm": vm or image is not None, "image": image or None}
    process = process_table(job, options_of("run"))
    argv = tuple(os.fspath(word) for word in ([args] if isinstance(args, str) else args))
    if image and not argv:
        argv = ENTRY_POINT
    if not argv:
        raise ConfigError(
            "no command specified",
            hint='pass a program and its arguments, such as maxwell.run(["python", "agent.py"])',
        )
    for conflict in conflicts(process, is_command=True, syntax="python"):
        raise ConfigError(f"{conflict.key} {conflict.text}")
    if capture_output:
        if stdout is not None or stderr is not None:
            raise ConfigError("capture_output cannot be used with stdout or stderr")
        stdout = stderr = subprocess.PIPE
    if input is not None:
        if stdin is not None:
            raise ConfigError("input cannot be used with stdin")
        stdin = subprocess.PIPE
    if cores is not None and cells is not None:
        raise ConfigError("cores cannot be used with cells")
    node_settings = {
        "budget": budget,
        "power": power,
        "model_power": model_power,
        "duration": duration,
        "cells": cells,
        "command_erasure_tax": erasure_tax or None,
    }
    codec = (encoding or "utf-8", errors or "strict") if text or encoding or errors else None
    with ExitStack() as stack:
        run_dir = None
        if out is not None:
            run_dir = stack.enter_context(RunDirectory(Path(out)))
        result = launch.run_command(
            launch.Command(
                argv=argv,
                node={key: value for key, value in node_settings.items() if value is not None},
                process=process,
                models=[models] if isinstance(models, str) else models,
                environ=None if env is None else dict(env),
                exposed_variables=tuple(env or ()),
                cwd=None if cwd is None else os.fspath(cwd),
                out=None if run_dir is None else run_dir.path,
            ),
            streams=(stdin, stdout, stderr),
            stdin_data=_encoded(input, codec),
            cancelled=_cancelled,
            on_start=None if run_dir is None else run_dir.clear,
        )
        if run_dir is not None:
            result.report.save(run_dir.path)
    stdout_data, stderr_data = (_decoded(data, codec) for data in result.output)
    done = CompletedCommand(argv, result.returncode, stdout_data, stderr_data, result.report)
    if check:
        done.check_returncode()
    return done


def _encoded(data: str | bytes | None, codec: tuple[str, str] | None) -> bytes | None:
    return data.encode(*(codec or ("utf-8", "strict"))) if isinstance(data, str) else data


def _decoded(data: bytes | None, codec: tuple[str, str] | None) -> str | bytes | None:
    """Decodes output as `subprocess` does, with universal newlines in text mode."""
    if data is None or codec is None:
        return data
    return data.decode(*codec).replace("\r\n", "\n").replace("\r", "\n")


async def run_async(args: Sequence[str | os.PathLike[str]], **options: Any) -> CompletedCommand:  # noqa: ANN401
    """Asynchronous version of `run`, with the same options. Cancelling kills the command."""
    cancelled = threading.Event()
    # Use a dedicated thread, so that concurrent runs do not queue for a shared pool.
    pool = ThreadPoolExecutor(1, thread_name_prefix="maxwell-run")
    call = partial(run, args, _cancelled=cancelled, **options)
    running = asyncio.get_running_loop().run_in_executor(pool, call)
    pool.shutdown(wait=False)
    try:
        return await result_of(running)
    except asyncio.CancelledError:
        cancelled.set()
        await asyncio.wait({running})
        running.exception()
        raise
