"""Parses `[[process]]` tables and expands `count` into copies."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, NamedTuple, cast, get_args

import msgspec

from maxwell.config.batches import BATCH_COUNT_MAX, COUNT_MAX, member_config
from maxwell.config.model_servers import read_model_servers
from maxwell.config.mounts import read_dirs, read_stdin
from maxwell.config.node import CELLS_MAX
from maxwell.config.sandbox import read_allow_hosts
from maxwell.config.schema import (
    ALL_CORES,
    COMMAND_MEMORY_MAX_BYTES,
    CONFINED_MEMORY_MAX_BYTES,
    CPU_BUDGET_UJ_DEFAULT,
    MEMORY_MAX_BYTES_DEFAULT,
    RETRIES_DEFAULT,
    URGENCY_MILLIS_DEFAULT,
    OnBroke,
    ProcessConfig,
    Restart,
)
from maxwell.config.umask import read_umask
from maxwell.config.vm_options import VM_KEYS, read_vm_memory_max, read_vm_options

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.config.table_reader import Table

PROCESS_KEYS: Final = (
    "name",
    "account",
    "module",
    "command",
    "confine",
    "folder",
    "env_only",
    "spend_max",
    "energy_max",
    "args",
    "env",
    "env_file",
    "dirs",
    "stdin",
    "funds",
    "urgency",
    "bid_ppm",
    "horizon",
    "rewards",
    "requests",
    "models",
    "memory_max",
    "count",
    "parallel",
    "start_after",
    "deadline",
    "top_up",
    "restart",
    "retries",
    "cores",
    "on_broke",
    "pause_reserve",
    "umask",
    "allow_hosts",
    "tty",
    "model_servers",
    *VM_KEYS,
)
_COMMAND_KEYS: Final = (
    "confine", "folder", "env_only", "spend_max", "cores", "umask", "tty", "model_servers",
    *VM_KEYS,
)  # fmt: skip
RESTARTS: Final = get_args(Restart)
RETRIES_MAX: Final = 1_000


class ProcessDraft(NamedTuple):
    """A process whose account and funds may still be unresolved."""

    config: ProcessConfig
    table: Table
    has_explicit_funds: bool


def read_process(
    table: Table, base_dir: Path, *, funds_uj_default: int, keep_template: bool = False
) -> list[ProcessDraft]:
    """Parses one `[[process]]` table into `count` process drafts.

    With `keep_template`, a table that sets `parallel` yields one batch template instead.

    Raises:
        ConfigError: MX1001 to MX1009, MX1015.
    """
    name = table.name()
    if table.has("command"):
        _check_command(table)
    else:
        _check_module(table)
    table.exclusive(
        "urgency",
        "bid_ppm",
        hint="set either urgency for automatic bidding or bid_ppm for a fixed bid",
    )
    module = table.text("module", default="")
    if table.has("module") and table.raw("module") == "":
        table.report_error(
            "module",
            "module: must not be empty",
            code="MX1003",
            hint='specify a module, such as "x.wasm"',
        )
    funds = table.energy_uj("funds", default=funds_uj_default)
    start_after = table.duration_ns("start_after", default=0)
    assert funds is not None
    assert start_after is not None
    vm, image, emulate = read_vm_options(table)
    confine = vm or table.boolean("confine", default=False)
    env_files, env = _read_environment(table, base_dir)
    config = ProcessConfig(
        name=name,
        account=table.name("account") if table.has("account") else name,
        module=module,
        command=table.texts("command"),
        confine=confine,
        vm=vm,
        image=image,
        emulate=emulate,
        folder=_read_working_directory(table, base_dir),
        env_only=table.boolean("env_only", default=False),
        spend_max_microusd=table.cost_microusd("spend_max"),
        energy_max_uj=table.energy_uj("energy_max", default=None, minimum=1),
        restart=cast("Restart", table.choice("restart", RESTARTS, default="never")),
        args=table.texts("args"),
        env=env,
        env_files=env_files,
        funds_uj=funds,
        urgency_millis=table.ratio("urgency", default=URGENCY_MILLIS_DEFAULT, scale=1_000),
        bid_ppm=table.integer("bid_ppm", default=0, minimum=1, maximum=2**53)
        if table.has("bid_ppm")
        else None,
        horizon_uj=table.energy_uj("horizon", default=None, minimum=1),
        rewards=table.texts("rewards"),
        requests=table.texts("requests"),
        models=table.texts("models"),
        memory_max_bytes=_read_memory_max(table, confine=confine, vm=vm),
        start_after_ns=start_after,
        deadline_ns=table.duration_ns("deadline", default=None, minimum=1),
        top_up=table.boolean("top_up", default=False),
        retries=table.integer("retries", default=RETRIES_DEFAULT, minimum=0, maximum=RETRIES_MAX),
        cores=_read_cores(table),
        on_broke=cast("OnBroke", table.choice("on_broke", get_args(OnBroke), default="kill")),
        pause_reserve_uj=table.energy_uj("pause_reserve", default=None, minimum=1),
        umask=read_umask(table),
        allow_hosts=read_allow_hosts(table),
        tty=table.boolean("tty", default=False),
        model_servers=read_model_servers(table),
    )
    _check_prerequisites(table, config)
    if vm and config.tty:
        hint = "remove tty; for Python, set PYTHONUNBUFFERED=1 in env"
        table.report_error("tty", "tty: not supported in a VM", code="MX1009", hint=hint)
    is_template = keep_template and table.has("parallel")
    config = _read_batch(table, config, BATCH_COUNT_MAX if is_template else COUNT_MAX)
    with table.collecting():
        dirs = read_dirs(table, base_dir, is_command=bool(config.command))
        config = msgspec.structs.replace(config, dirs=dirs)
    with table.collecting():
        stdin = read_stdin(table, base_dir)
        key = "stdin_data" if isinstance(stdin, bytes) else "stdin"
        config = msgspec.structs.replace(config, **{key: stdin})
    has_explicit_funds = table.has("funds")
    if not (has_explicit_funds or config.top_up):
        config = _with_default_budget(config)
    is_single = config.count == 1 and config.parallel is None
    if is_single and config.command and table.has("count"):
        config = msgspec.structs.replace(config, env=member_config(config, 1).env)
    if is_template or is_single:
        return [ProcessDraft(config, table, has_explicit_funds)]
    copies = (member_config(config, index) for index in range(1, config.count + 1))
    return [
        ProcessDraft(
            copy if table.has("account") else msgspec.structs.replace(copy, account=copy.name),
            table,
            has_explicit_funds,
        )
        for copy in copies
    ]


def _read_batch(table: Table, config: ProcessConfig, count_max: int) -> ProcessConfig:
    count = table.integer("count", default=1, minimum=1, maximum=count_max)
    parallel = None
    if table.has("parallel"):
        parallel = table.integer("parallel", default=1, minimum=1, maximum=COUNT_MAX)
        if parallel < count and config.restart == "always":
            table.report_error(
                "parallel",
                'parallel: queued jobs would never start with restart = "always"',
                code="MX1009",
                hint='use restart = "on-failure"',
            )
    return msgspec.structs.replace(config, count=count, parallel=parallel)


def _read_cores(table: Table) -> int:
    if table.has("cores") and table.raw("cores") == "all":
        return ALL_CORES
    return table.integer("cores", default=1, minimum=1, maximum=CELLS_MAX)


def _check_prerequisites(table: Table, config: ProcessConfig) -> None:
    """Rejects keys that have no effect without another setting."""
    for key, prerequisite, is_met in (
        ("parallel", "count", table.has("count")),
        ("retries", 'restart = "on-failure"', config.restart == "on-failure"),
        ("pause_reserve", 'on_broke = "pause"', config.on_broke == "pause"),
        ("allow_hosts", "confine = true", config.confine),
        ("dirs", "confine = true", config.confine or not config.command),
    ):
        if table.has(key) and not is_met:
            table.report_error(key, f"{key}: requires {prerequisite}", code="MX1009")


def _check_module(table: Table) -> None:
    """Requires `module` and rejects keys that apply only to commands."""
    table.required("module", example='"x.wasm"')
    for key in _COMMAND_KEYS:
        if table.has(key):
            table.report_error(
                key,
                f"{key}: applies only to commands",
                code="MX1009",
                hint=f"remove {key}; a module is always sandboxed and can access only the "
                "directories in dirs",
            )


def _check_command(table: Table) -> None:
    """Rejects an empty command and keys that apply only to modules."""
    for key in ("module", "args", "requests"):
        if table.has(key):
            table.report_error(
                key,
                f"{key}: applies only to modules",
                code="MX1009",
                hint=f'remove {key}; pass arguments as command = ["program", "argument"] and set '
                "the working directory with folder",
            )
    if not table.texts("command"):
        table.report_error(
            "command",
            "command: must not be empty",
            code="MX1003",
            hint='list the program and its arguments, such as ["gzip", "-k", "x"]',
        )


def _with_default_budget(config: ProcessConfig) -> ProcessConfig:
    """Gives a process a default budget if it sets `energy_max` or `spend_max`.

    Call only for a process that sets neither `funds` nor `top_up`.
    """
    budget_uj = config.energy_max_uj
    if budget_uj is None and config.spend_max_microusd is not None:
        budget_uj = CPU_BUDGET_UJ_DEFAULT
    if budget_uj is None:
        return config
    funds_uj = min(config.funds_uj, budget_uj)
    return msgspec.structs.replace(config, default_budget_uj=budget_uj, funds_uj=funds_uj)


def _read_environment(
    table: Table, base_dir: Path
) -> tuple[tuple[str, ...], tuple[tuple[str, str], ...]]:
    """Returns a process's `env_file` paths and its merged environment variables.

    Later files override earlier ones, and `env` overrides all files.
    """
    if not table.has("env_file"):
        return (), table.pairs("env")
    from maxwell.config.env_file import read_env_file

    is_single = isinstance(table.raw("env_file"), str)
    names = (table.text("env_file", default=""),) if is_single else table.texts("env_file")
    paths = [(base_dir / os.path.expanduser(name)).absolute() for name in names]
    variables: dict[str, str] = {}
    for path in paths:
        if not os.path.isfile(path):
            table.report_error("env_file", f"env_file: no such file: {path}", code="MX1015")
            continue
        with table.collecting_at("env_file"):
            variables |= read_env_file(path)
    variables.update(table.pairs("env"))
    return tuple(map(str, paths)), tuple(sorted(variables.items()))


def _read_memory_max(table: Table, *, confine: bool, vm: bool) -> int:
    if vm:
        return read_vm_memory_max(table)
    if table.has("command"):
        maximum = COMMAND_MEMORY_MAX_BYTES
        default = CONFINED_MEMORY_MAX_BYTES if confine else maximum
        return table.memory_bytes("memory_max", default=default, minimum=1 << 20, maximum=maximum)
    default = MEMORY_MAX_BYTES_DEFAULT
    return table.memory_bytes("memory_max", default=default, minimum=64 << 10, maximum=4 << 30)


def _read_working_directory(table: Table, base_dir: Path) -> Path | None:
    if not table.has("folder"):
        # Set explicitly, because a daemon accepts fleets from many directories.
        return base_dir if table.has("command") else None
    directory = base_dir / os.path.expanduser(table.text("folder", default=""))
    if not directory.is_dir():
        table.report_error("folder", f"folder: no such directory: {directory}", code="MX1015")
    return directory
