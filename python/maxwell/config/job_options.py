"""The table of job options: the keys of `[[process]]`, their flags and their rules.

Every interface takes its options from `JOB_OPTIONS`, builds a `[[process]]` table and passes it to
`maxwell.config.processes.read_process`. `--help` imports this module, so it must stay light.

To add an option, add a row with its key, parser, flag and prerequisites, whether a grant holder may
set it (by default, no), whether it pins a job to its node, and its row schema in a cluster. Set
`schema` above the last released one, so that older nodes skip such jobs. The flag, the keyword of
`run_batch`, the fleet key and the history follow from the row.

Then add the public types: a `JobRequest` field with a default, a key of `Terms` (of
`ChangeableTerms` if `retry` has the flag) and, if `run` has the flag, an argument of `maxwell.run`.
The daemon stores the request, so raise `DATABASE_VERSION` if it has been released.
`tests/config/test_job_options.py` and `tests/conformance/test_options.py` name anything that is
missing.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.config.discounts import read_discounts
from maxwell.config.model_servers import read_model_servers
from maxwell.config.sandbox import read_allow_hosts
from maxwell.units import parse_cost_microusd

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.config.table_reader import Table

SCHEMA_MIN: Final = 9
"""The row schema of the previous release, which every running node of a cluster must support."""
SCORES_SCHEMA: Final = 10
"""The first row schema whose nodes tell whether an attempt had a fair chance."""
RESTARTS: Final = ("never", "lost", "on-failure", "always")
ON_BROKE: Final = ("kill", "pause")
ON_LOOP: Final = ("warn", "refuse", "pause", "stop", "ignore")
ON_SPEND_MAX: Final = ("refuse", "pause")
RETRIES_MAX: Final = 1_000
GPUS_MAX: Final = 64
DISK_BYTES_MIN: Final = 16 << 20
DISK_BYTES_MAX: Final = 1 << 40
_USER_OR_GROUP: Final = r"[A-Za-z0-9_][A-Za-z0-9_.@$-]{0,63}"
_ID_MAX: Final = 2**31 - 1
_GRADE_MAX: Final = 2**53
"""Grades are floats, which are exact up to this."""

LIMITS: Final = "Limits"
ENVIRONMENT: Final = "Environment"
ISOLATION: Final = "Isolation"
MODELS: Final = "Models and rewards"
FUNDING: Final = "Funds and bids"
BATCHES: Final = "Batches and restarts"
HEADINGS: Final = (LIMITS, ENVIRONMENT, ISOLATION, MODELS, FUNDING, BATCHES)


class Flag(NamedTuple):
    """The command-line form of a job option."""

    name: str
    metavar: str | None
    """The placeholder for its value; None for a switch."""
    heading: str
    subcommands: str
    """The subcommands that accept it."""
    help: str
    repeats: bool = False
    values: tuple[str, ...] | Literal["text", "count", "index", "fraction", "number"] = "text"
    """The type of its value, or its choices. A count starts at 1 and an index at 0."""
    negation: str = ""
    """The flag that turns off a switch that a batch has by default, or from its last run."""
    short: str = ""
    """Its name of one letter, such as `-p`."""


@dataclass(frozen=True)
class JobOption:
    """One key of `[[process]]`."""

    key: str
    schema: int = SCHEMA_MIN
    """The lowest version of a cluster's job rows that can hold it. Older nodes skip such jobs."""
    read: Callable[[Table, str], object] | None = None
    """Parses the key if it is set. None if `read_process` has to combine it with other keys."""
    field: str = ""
    """The field of `ProcessConfig` that `read` fills, if it is not named like the key."""
    keyword: str = ""
    """Its name in the Python API, if that differs from the key."""
    flag: Flag | None = None
    workload: Literal["command", "module"] | None = None
    """The only type of workload that it applies to."""
    requires: tuple[str, str | bool | None] | None = None
    """Another key and the value that it must have; None stands for any value."""
    or_requires: tuple[str, ...] = ()
    """Further keys, any of which meets `requires` by having that value."""
    applies_to_carry: bool = False
    """Whether `--carry`, which is not a key, also meets `requires`."""
    implies: str = ""
    """A key that it sets to true."""
    excludes: str = ""
    hint: str | None = None
    """Advice for a fleet file that also sets the excluded key."""
    is_grantable: bool = False
    """Whether a client with only a grant may set it. It must not reach the host's resources."""
    pins: Literal["never", "unless_carried", "always"] = "never"
    """When it refers to resources of the submitter's node, so that no other can run the job."""
    needs_shared_node: bool = False
    """Whether a private node lacks the configuration that it names, or has no use for it."""
    is_file: bool = False
    """Whether it names a file that is uploaded for a remote node."""

    @property
    def term(self) -> str:
        """Its name as a keyword argument, in the Python API and in subcommands."""
        return self.keyword or self.key

    @property
    def is_switch(self) -> bool:
        return self.read is _switch or (self.flag is not None and self.flag.metavar is None)


def _switch(table: Table, key: str) -> bool:
    return table.boolean(key, default=False)


def _texts(table: Table, key: str) -> tuple[str, ...]:
    return table.texts(key)


def _absolute_path(table: Table, key: str) -> Path:
    from pathlib import Path

    if not (path := table.text(key, default="")).startswith("/") or "\0" in path:
        table.reject(key, f"expected an absolute path, found {path[:80]!r}")
    return Path(path)


def _absolute_paths(table: Table, key: str) -> tuple[str, ...]:
    paths = table.texts(key)
    for path in paths:
        if not path.startswith("/"):
            table.reject(key, f"expected an absolute path, found {path[:80]!r}")
    return paths


def _positive_energy(table: Table, key: str) -> int | None:
    return table.energy_uj(key, default=None, minimum=1)


def is_bare_zero(value: object) -> bool:
    return value == "0" or (type(value) is int and value == 0)


def _duration_or_zero(table: Table, key: str) -> int | None:
    return 0 if is_bare_zero(table.raw(key)) else table.duration_ns(key, default=None)


def _cost_or_zero(table: Table, key: str) -> int | None:
    return 0 if is_bare_zero(table.raw(key)) else table.cost_microusd(key)


def _fallback_price(table: Table, key: str) -> tuple[int, int] | None:
    """Returns the micro-dollars per million input and output tokens; None after an error."""
    parts = table.text(key, default="").split(",")
    if len(parts) != 2:
        table.reject(
            key,
            "expected two prices, for a million input and a million output tokens",
            code="MX1004",
            hint='use a value such as "15USD,75USD"',
        )
        return None
    with table.collecting_at(key):
        input_price, output_price = (parse_cost_microusd(part.strip(), what=key) for part in parts)
        return input_price, output_price
    return None


def _replay(table: Table, key: str) -> object:
    from maxwell.config.replay_source import read_replay

    return read_replay(table, key)


def _disk_size(table: Table, key: str) -> int:
    return table.memory_bytes(
        key, default=DISK_BYTES_MIN, minimum=DISK_BYTES_MIN, maximum=DISK_BYTES_MAX
    )


def _patterns(table: Table, key: str) -> tuple[str, ...]:
    from maxwell.config.exclusions import read_exclude

    return read_exclude(table, key)


def _ports(table: Table, key: str) -> object:
    from maxwell.config.published_ports import read_publish

    return read_publish(table, key)


def _shell_command(table: Table, key: str) -> str:
    if not (text := table.text(key, default="")).strip():
        table.reject(key, "must not be empty", code="MX1003")
    return text


def _grade_pattern(table: Table, key: str) -> str:
    from maxwell.config.patterns import compile_capturing_pattern

    text = table.text(key, default="")
    hint = r"capture the number in exactly one group, such as 'grade: (\S+)'"
    with table.collecting_at(key):
        compile_capturing_pattern(text, what=key, code="MX1006", hint=hint)
    return text


def _user(table: Table, key: str) -> str:
    value = table.raw(key)
    user = str(value) if type(value) is int else table.text(key, default="root")
    if not re.fullmatch(f"{_USER_OR_GROUP}(:{_USER_OR_GROUP})?", user) or any(
        part.isdecimal() and int(part) > _ID_MAX for part in user.split(":")
    ):
        hint = "use NAME or UID, optionally followed by :GROUP or :GID, such as 1000:1000"
        table.reject(key, f"invalid user {user[:80]!r}", hint=hint)
    return user


JOB_OPTIONS: Final = (
    JobOption(
        "name", is_grantable=True,
        flag=Flag("--name", "NAME", ENVIRONMENT, "run submit",
            "Name of the process.  [default: derived from the program name]"),
    ),
    JobOption("module", workload="module", is_grantable=True, is_file=True),
    JobOption("args", read=_texts, workload="module", is_grantable=True),
    JobOption("command", read=_texts, is_grantable=True, pins="unless_carried"),
    JobOption(
        "energy_max", read=_positive_energy, field="energy_max_uj", is_grantable=True,
        flag=Flag("--energy-max", "ENERGY", LIMITS, "run submit race retry",
            "Lifetime limit on everything one job pays for, model calls included, such as 100kJ."),
    ),
    JobOption(
        "spend_max", read=lambda table, key: table.cost_microusd(key),
        field="spend_max_microusd", workload="command", is_grantable=True,
        flag=Flag("--spend-max", "COST", LIMITS, "run submit retry",
            "Lifetime limit on the cost of a command's model calls, such as 0.50USD."),
    ),
    JobOption(
        "conversation_spend_max", read=lambda table, key: table.cost_microusd(key),
        field="conversation_spend_max_microusd", workload="command", is_grantable=True,
        flag=Flag("--conversation-spend-max", "COST", LIMITS, "run submit",
            "Limit on the cost of each conversation that a command has with a model."),
    ),
    JobOption(
        "soft_limit", read=_switch, field="has_soft_limit", workload="command",
        requires=("spend_max", None), or_requires=("total_spend_max", "conversation_spend_max"),
        excludes="energy_max", hint="an energy limit is never soft; remove one of the two",
        flag=Flag("--soft-limit", None, LIMITS, "run submit retry",
            "Send model calls unchanged, and only stop new ones at a dollar limit. The calls in "
            "flight can exceed it."),
    ),
    JobOption(
        "on_spend_max", workload="command", requires=("spend_max", None),
        or_requires=("total_spend_max",),
        read=lambda table, key: table.choice(key, ON_SPEND_MAX, default="refuse"),
        flag=Flag("--on-spend-max", "ACTION", LIMITS, "submit",
            "Refuse a model call that does not fit in --spend-max, or pause the job until "
            "`maxwell fund --spend-max` raises the limit.  [default: refuse]", values=ON_SPEND_MAX),
    ),
    JobOption(
        "on_loop", workload="command", is_grantable=True,
        read=lambda table, key: table.choice(key, ON_LOOP, default="refuse"),
        flag=Flag("--on-loop", "ACTION", LIMITS, "run submit race",
            "What to do when a command's model calls repeat without new information: warn, refuse "
            "that conversation and stop a job that has no other, pause (on a node), stop the job "
            "at once, or ignore.  [default: refuse, or warn if the job's input is your terminal]",
            values=ON_LOOP),
    ),
    JobOption(
        "deadline", field="deadline_ns", is_grantable=True,
        read=lambda table, key: table.duration_ns(key, default=None, minimum=1),
        flag=Flag("--timeout", "TIME", LIMITS, "submit retry",
            "Time limit for the process, such as 75s. It does not include the judge."),
    ),
    JobOption(
        "memory_max", is_grantable=True,
        flag=Flag("--memory-max", "SIZE", LIMITS, "run submit race retry",
            "Memory limit, such as 64MiB."),
    ),
    JobOption(
        "disk_max", read=_disk_size, field="disk_max_bytes", workload="command",
        requires=("vm", True), is_grantable=True,
        flag=Flag("--disk-max", "SIZE", LIMITS, "run submit",
            "Disk space for what a VM writes to its directories and /tmp.  [default: 10GiB]"),
    ),
    JobOption(
        "cores", workload="command", is_grantable=True,
        flag=Flag("--cores", "N|all", LIMITS, "run submit race",
            "Number of CPU cores that a command may use.  [default: all for `run`, otherwise 1]"),
    ),
    JobOption(
        "gpus", workload="command", excludes="vm",
        read=lambda table, key: table.integer(key, default=0, minimum=0, maximum=GPUS_MAX),
        hint="a VM cannot use the host's GPUs; use confine = true instead",
        flag=Flag("--gpus", "N", LIMITS, "run submit race",
            "Number of whole NVIDIA GPUs to assign to a command. It waits until they are free, "
            "and pays for their energy above idle.", values="index"),
    ),
    JobOption(
        "env", is_grantable=True,
        flag=Flag("--env", "NAME=VALUE", ENVIRONMENT, "run submit race retry",
            "Set an environment variable. NAME alone passes its current value to a module or a "
            "sandboxed command.", repeats=True),
    ),
    JobOption(
        "env_file", keyword="env_files",
        flag=Flag("--env-file", "FILE", ENVIRONMENT, "run submit race retry",
            "Read variables from a file such as .env; --env overrides them.", repeats=True),
    ),
    JobOption("env_only", read=_switch, workload="command"),
    JobOption(
        "folder", keyword="cwd", workload="command", pins="unless_carried",
        flag=Flag("--workdir", "DIR", ENVIRONMENT, "submit",
            "Working directory of a command. Required for a remote node, except with --vm. With "
            "a grant, it is a local directory to upload.  [default: the current directory; in a "
            "judged batch with --confine, an empty one for each attempt]"),
    ),
    JobOption(
        "stdin", is_grantable=True, is_file=True,
        flag=Flag("--input", "FILE[:GUEST]", ENVIRONMENT, "submit",
            "File to use as standard input. With :GUEST, make the file available to a module at "
            "that path instead, such as x.txt:/data/x.txt.", repeats=True),
    ),
    JobOption("umask", workload="command"),
    JobOption(
        "tty", read=_switch, workload="command", excludes="vm",
        hint="remove tty; for Python, set PYTHONUNBUFFERED=1 in env",
    ),
    JobOption(
        "confine", workload="command", is_grantable=True,
        flag=Flag("--confine", None, ISOLATION, "run submit race",
            "Run a command in a sandbox that exposes only the working and system directories, and "
            "blocks network access except model calls. SCRIPT.py is always sandboxed."),
    ),
    JobOption(
        "vm", workload="command", implies="confine", is_grantable=True,
        flag=Flag("--vm", None, ISOLATION, "run submit",
            "Run a command or script in a microVM with its own kernel, and the restrictions of "
            "--confine. The program must exist in the image. The default limits are 1 core and "
            "512MiB."),
    ),
    JobOption(
        "image", workload="command", implies="vm", is_grantable=True,
        flag=Flag("--image", "IMAGE", ISOLATION, "run submit",
            "Name or digest of the VM's image, from `maxwell image ls`. A name with a registry, "
            "such as docker.io/python:3, is pulled if it is missing. With --tasks, it can have "
            "placeholders. Implies --vm.  [default: Debian with Python, built on first use]"),
    ),
    JobOption(
        "emulate", read=_switch, workload="command", implies="vm", is_grantable=True,
        flag=Flag("--emulate", None, ISOLATION, "run submit",
            "Use emulation even if KVM works, which is slow and isolates less. Implies --vm."),
    ),
    JobOption(
        "user", read=_user, workload="command", requires=("vm", True), is_grantable=True,
        flag=Flag("--user", "USER[:GROUP]", ISOLATION, "run submit",
            "User and group that run the command in a VM, as IDs or as names from the image."),
    ),
    JobOption(
        "exclude", read=_patterns, workload="command", requires=("vm", True),
        applies_to_carry=True, is_grantable=True,
        flag=Flag("--exclude", "PATTERN", ISOLATION, "run submit",
            "Do not copy matching paths in the working directory to or from a VM or a --carry "
            "job. Uses gitignore syntax, and adds to .maxwellignore.", repeats=True),
    ),
    JobOption(
        "dirs", requires=("confine", True), pins="always",
        flag=Flag("--dir", "HOST[:GUEST][:ro]", ISOLATION, "run submit race retry",
            "Mount a host directory for a module or a confined command, or a file under "
            "--confine; :ro makes it read-only. For a command, GUEST defaults to the host path.",
            repeats=True),
    ),
    JobOption(
        "allow_hosts", read=read_allow_hosts, workload="command",
        requires=("confine", True), is_grantable=True,
        flag=Flag("--allow-host", "NAME[:PORT]", ISOLATION, "run submit race",
            "Allow a confined command to connect to this host, '*.DOMAIN' or all public hosts "
            "('*') through an HTTP proxy. The default ports are 80 and 443.", repeats=True),
    ),
    JobOption(
        "publish", read=_ports, workload="command", requires=("confine", True),
        is_grantable=True, pins="always",
        flag=Flag("--publish", "[HOST_PORT:]PORT", ISOLATION, "run submit",
            "Forward a TCP port on the host's 127.0.0.1 to PORT in a VM or a confined command. "
            "HOST_PORT defaults to PORT, and 0 picks a free one.", repeats=True, short="-p"),
    ),
    JobOption(
        "requests", read=_texts, workload="module", pins="always", needs_shared_node=True,
        flag=Flag("--request", "NAME", ISOLATION, "submit",
            "Allow a module to use this outbound request rule from the node's configuration.",
            repeats=True),
    ),
    JobOption(
        "models", read=_texts, pins="always", needs_shared_node=True,
        flag=Flag("--model", "NAME", MODELS, "submit",
            "Allow the job to call this model from the node's configuration. A command calls a "
            "transformer through the OpenAI API.", repeats=True),
    ),
    JobOption(
        "model_servers", read=read_model_servers, workload="command",
        flag=Flag("--model-server", "ADDRESS", MODELS, "run submit race",
            "Charge a command for the CPU time and GPU energy that this local model server, such "
            "as localhost:8080, uses during its calls. The server's models then need no tariff.",
            repeats=True),
    ),
    JobOption(
        "fallback_price", read=_fallback_price, field="fallback_price_microusd",
        workload="command",
        flag=Flag("--fallback-price", "IN,OUT", MODELS, "run submit race",
            "Price of a million input and output tokens of a model that has no known price, such "
            "as 15USD,75USD."),
    ),
    JobOption(
        "discount", read=read_discounts, field="discounts", workload="command",
        is_grantable=True,
        flag=Flag("--discount", "cache|flex", MODELS, "run submit race retry",
            "Pay less for the same model calls. `cache` adds prompt cache markers to "
            "conversations, and `flex` uses the provider's slower tier.", repeats=True),
    ),
    JobOption(
        "transcripts", read=_switch, field="has_transcripts",
        workload="command", is_grantable=True,
        flag=Flag("--transcripts", None, MODELS, "run submit retry",
            "Keep the requests and replies of model calls, up to 64 MiB for each attempt, for "
            "`maxwell calls --transcript`.  [default: on for a new batch]",
            negation="--no-transcripts"),
    ),
    JobOption(
        "model_wait_max", read=_duration_or_zero, field="model_wait_max_ns",
        workload="command", is_grantable=True,
        flag=Flag("--model-wait-max", "DURATION", MODELS, "run submit race",
            "Longest time to hold a model call for a rate limit or an overloaded provider, after "
            "which it gets a 429. 0 passes the provider's refusals through.  [default: 1h]"),
    ),
    JobOption(
        "rewards", read=_texts, needs_shared_node=True,
        flag=Flag("--reward", "NAME", MODELS, "submit",
            "Allow the job to earn this reward from the node's configuration.", repeats=True),
    ),
    JobOption(
        "account", is_grantable=True, needs_shared_node=True,
        flag=Flag("--account", "NAME", FUNDING, "submit",
            "Account that pays for the job.  [default: the `default` account]"),
    ),
    JobOption(
        "funds", read=lambda table, key: table.energy_uj(key, default=None),
        field="funds_uj", is_grantable=True,
        flag=Flag("--funds", "ENERGY", FUNDING, "submit retry",
            "Initial balance, such as 5J. Does not limit model calls.  [default: refills "
            "up to --energy-max, else 1MJ per GPU, else 10kJ; 20J for a module without a limit]"),
    ),
    JobOption(
        "top_up", read=_switch, is_grantable=True,
        flag=Flag("--top-up", None, FUNDING, "submit",
            "Refill the process's balance from its account."),
    ),
    JobOption(
        "on_broke", is_grantable=True,
        read=lambda table, key: table.choice(key, ON_BROKE, default="kill"),
        flag=Flag("--on-exhausted", "ACTION", FUNDING, "submit",
            "Kill the job when it runs out of credits, or pause it until `maxwell fund`.  "
            "[default: kill]", values=ON_BROKE),
    ),
    JobOption(
        "pause_reserve", read=_positive_energy, field="pause_reserve_uj",
        requires=("on_broke", "pause"), or_requires=("on_spend_max", "on_loop"), is_grantable=True,
        flag=Flag("--pause-reserve", "ENERGY", FUNDING, "submit",
            "Part of the job's funds to set aside for rent while it is paused.  [default: 10 "
            "minutes of rent, between 10% and 50% of the funds; without --funds, a job that "
            "awaits approval is refilled instead]"),
    ),
    JobOption(
        "urgency", read=lambda table, key: table.ratio(key, default=0, scale=1_000),
        field="urgency_millis", excludes="bid_ppm", is_grantable=True,
        hint="set either urgency for automatic bidding or bid_ppm for a fixed bid",
        flag=Flag("--urgency", "0..1", FUNDING, "run submit",
            "Urgency of the automatic bid, which is urgency × balance / horizon. A higher one also "
            "waits less for --discount flex.  [default: 0.5]",
            values="fraction"),
    ),
    JobOption(
        "bid_ppm", keyword="bid", is_grantable=True,
        read=lambda table, key: table.integer(key, default=1, minimum=1, maximum=2**53),
        flag=Flag("--bid", "PRICE", FUNDING, "submit",
            "Fixed bid in credits per microjoule, such as 1.5.", values="number"),
    ),
    JobOption("horizon", read=_positive_energy, field="horizon_uj", is_grantable=True),
    JobOption(
        "start_after", read=lambda table, key: table.duration_ns(key, default=0),
        field="start_after_ns", is_grantable=True,
    ),
    JobOption(
        "count", is_grantable=True, needs_shared_node=True,
        flag=Flag("--count", "N", BATCHES, "submit",
            "Run a batch of N jobs, NAME-1 to NAME-N, each with its number in MAXWELL_INDEX. "
            "Funds and limits apply to each job.", values="count"),
    ),
    JobOption(
        "parallel", requires=("count", None), is_grantable=True,
        flag=Flag("--parallel", "N", BATCHES, "submit retry",
            "Run at most N jobs of the batch at once and queue the rest.  [default: up to 1024, "
            "as the machine and, under a dollar limit, the provider have room]", values="count"),
    ),
    JobOption(
        "total_spend_max", read=_cost_or_zero,
        field="total_spend_max_microusd", workload="command", requires=("count", None),
        is_grantable=True,
        flag=Flag("--total-spend-max", "COST", BATCHES, "submit retry",
            "Limit on the cost of all the batch's model calls, across restarts and retries. In a "
            "replay, 0 sends nothing to a provider, and needs no key."),
    ),
    JobOption("replay", schema=SCORES_SCHEMA, read=_replay, workload="command", pins="always"),
    JobOption(
        "escalate", read=lambda table, key: table.text(key, default=""),
        requires=("count", None), is_grantable=True, pins="unless_carried",
        flag=Flag("--escalate", "NAME=VALUE,…", BATCHES, "submit",
            "Run each of --tasks with the first value as {NAME}, and each unsolved one again with "
            "the next."),
    ),
    JobOption(
        "failures_max", requires=("count", None), is_grantable=True,
        read=lambda table, key: table.integer(key, default=1, minimum=1, maximum=1_000_000),
        flag=Flag("--failures-max", "N", BATCHES, "submit retry",
            "Cancel the batch's queued jobs after N jobs have failed in a row.", values="count"),
    ),
    JobOption(
        "preload", read=_switch, workload="command",
        requires=("count", None), excludes="vm",
        hint="a VM cannot share a process with other jobs; remove one of the two",
        flag=Flag("--preload", None, BATCHES, "submit retry",
            "Import all libraries of a batch's Python command and judge only once, or none of "
            "them.  [default: the standard library and tested SDKs]", negation="--no-preload"),
    ),
    JobOption(
        "judge", read=_shell_command, workload="command",
        flag=Flag("--judge", "COMMAND", BATCHES, "submit retry",
            "Shell command that runs after each attempt, in its directory and with its output as "
            "standard input. Exit code 0 means solved."),
    ),
    JobOption(
        "judge_timeout", schema=SCORES_SCHEMA, field="judge_timeout_ns", workload="command",
        requires=("judge", None),
        read=lambda table, key: table.duration_ns(key, default=None, minimum=1),
        flag=Flag("--judge-timeout", "TIME", BATCHES, "submit retry",
            "Time limit for the judge. In a batch, an answer on which the judge reaches it twice "
            "is unsolved.  [default: 5min]"),
    ),
    JobOption(
        "grade", read=_grade_pattern, workload="command",
        requires=("judge", None),
        flag=Flag("--grade", "REGEX", BATCHES, "submit retry",
            "Pattern whose one group captures a grade in the judge's output. The last finite match "
            "counts, and higher is better."),
    ),
    JobOption(
        "grade_max", schema=SCORES_SCHEMA, workload="command", requires=("judge", None),
        read=lambda table, key: table.integer(key, default=1, minimum=1, maximum=_GRADE_MAX),
        flag=Flag("--grade-max", "N", BATCHES, "submit",
            "Highest grade that the judge can give, for the interval of a mean grade.  "
            "[default: 1, or the highest so far]", values="count"),
    ),
    JobOption(
        "judge_folder", workload="command", requires=("judge", None),
    ),
    JobOption(
        "project_folder", schema=SCORES_SCHEMA, read=_absolute_path, workload="command",
        requires=("judge", None), pins="always",
    ),
    JobOption(
        "attempts_folder", schema=SCORES_SCHEMA, read=_absolute_path, workload="command",
        requires=("confine", True), pins="always",
    ),
    JobOption(
        "judge_only", read=_texts, workload="command", requires=("judge", None),
        flag=Flag("--judge-only", "COLUMN", BATCHES, "submit",
            "Give this column of --tasks, or each of a,b, only to the judge. That is the default "
            "for an answer key, and for a column that only the judge names.", repeats=True),
    ),
    JobOption(
        "reveal", schema=SCORES_SCHEMA, workload="command", requires=("judge", None),
        flag=Flag("--reveal", "COLUMN", BATCHES, "submit",
            "Give the job this column of --tasks, although it seems to be meant for the judge.",
            repeats=True),
    ),
    JobOption(
        "judge_only_files", read=_absolute_paths, workload="command",
        requires=("judge", None),
    ),
    JobOption(
        "restart", is_grantable=True,
        read=lambda table, key: table.choice(key, RESTARTS, default="never"),
        flag=Flag("--restart", "POLICY", BATCHES, "submit",
            "Restart policy: never, when the process is lost to a worker or node failure, when "
            "it fails, or whenever it exits.  [default: never]", values=RESTARTS),
    ),
    JobOption(
        "retries", requires=("restart", "on-failure"), is_grantable=True,
        read=lambda table, key: table.integer(key, default=0, minimum=0, maximum=RETRIES_MAX),
        flag=Flag("--retries", "N", BATCHES, "submit",
            "Maximum number of restarts with --restart on-failure.  [default: 3]", values="index"),
    ),
)  # fmt: skip

OPTIONS_BY_KEY: Final = {option.key: option for option in JOB_OPTIONS}
PROCESS_KEYS: Final = tuple(OPTIONS_BY_KEY)
FILE_KEYS: Final = tuple(option.key for option in JOB_OPTIONS if option.is_file)
FLAG_NAMES: Final = {option.key: option.flag.name for option in JOB_OPTIONS if option.flag}
OPTIONS_BY_FLAG_WORD: Final = {
    flag.removeprefix("--").replace("-", "_"): OPTIONS_BY_KEY[key]
    for key, flag in FLAG_NAMES.items()
}
"""Finds the option that a user means who writes a flag as a key, such as `timeout`."""


def options_of(subcommand: str) -> tuple[JobOption, ...]:
    """Returns the options that a subcommand has flags for."""
    return tuple(o for o in JOB_OPTIONS if o.flag and subcommand in o.flag.subcommands.split())


PRIVATE_NODE_OPTIONS: Final = tuple(o for o in options_of("submit") if not o.needs_shared_node)
"""The options of `run_batch`, and of `maxwell run` with `--tasks` or `--sandboxes`."""
JUDGE_KEYS: Final = tuple(o.key for o in options_of("retry") if o.requires == ("judge", None))
"""The options that replace a batch's judge, so that its kept attempts are judged again."""
