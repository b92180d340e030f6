"""Completes the submission that a node kept for a batch with its caller's keys and limits.

A node keeps no secrets after a batch ends. `withheld_env` names the variables that it has dropped.
The new `env` has three layers, of which later ones win: the kept variables, the withheld ones and
provider settings that the caller's environment `offered`, and those that were `given` explicitly.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from maxwell.client.submission import ChangeableTerms, utf8_variables, with_caller_environment
from maxwell.client.upload_selection import pack, uploads_directory
from maxwell.client.upload_sources import was_uploaded
from maxwell.config.job_names import has_grant_suffix
from maxwell.config.job_rules import is_enabled, process_table
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import is_provider_variable
from maxwell.gateway.shared.providers import server_variables

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.client.submission import Terms
    from maxwell.records.api.models import Process, Submission
    from maxwell.records.api.node_address import Address


class RetryTerms(ChangeableTerms, total=False):
    """The options that a retry can change. They mean the same as in `Terms`."""

    total_spend_max: str | None
    """The new total, which includes what the batch has spent so far."""
    soft_limit: bool | None
    """False makes a soft limit hard again."""
    discount: str | Sequence[str]
    """Replaces the batch's discounts, unless it is empty."""
    dirs: Sequence[str]
    """Directories or files to mount besides the batch's."""
    preload: bool | None
    """True shares all libraries that pass the checks, and False none."""
    transcripts: bool | None
    """False keeps no further transcripts."""
    env: Mapping[str, str] | None
    """Variables to add or replace. If omitted, keys come from the caller's environment."""
    allow_new_agent: bool | None
    """Whether to continue although the agent has changed since its first verdict."""


def has_tasks_left(status: Process) -> bool:
    """Returns whether a batch has tasks that have not succeeded.

    Raises:
        ConfigError: MX1009 if it is not a batch, or belongs to a grant that the caller lacks.
    """
    if not status.batch:
        raise ConfigError(
            f"{status.name!r} is not a batch",
            code="MX1009",
            hint="pass the name that `maxwell submit --tasks` or `--count` printed",
        )
    if status.batch.succeeded == status.batch.count:
        return False
    if has_grant_suffix(status.name):  # A grant's holder sees names without the grant's ID.
        raise missing_grant(status.name)
    return True


def missing_grant(name: str) -> ConfigError:
    return ConfigError(
        f"batch {name!r} belongs to a grant",
        code="MX1009",
        hint="set MAXWELL_GRANT to the grant that pays for it",
    )


def retry_submission(
    kept: Submission,
    terms: RetryTerms,
    address: Address,
    *,
    inherits: bool | None = None,
) -> Submission:
    """Returns the submission that runs a batch's unsuccessful tasks.

    Args:
        kept: what the node kept of the batch's last submission.
        inherits: whether to take keys from this process's environment, as `maxwell submit` does.
            By default, it does if the batch had keys and `terms` has no `env`.

    Raises:
        ConfigError: MX2023 if the batch's files were not uploaded from here.
    """
    process = (kept.process or {}) | process_table({**terms, "env": None})
    if added := terms.get("dirs"):
        base = "" if address.is_remote else os.path.abspath(".")
        here = [os.path.join(base, os.path.expanduser(text)) for text in added]
        earlier = cast("Sequence[str]", (kept.process or {}).get("dirs", ()))
        process["dirs"] = list(dict.fromkeys([*earlier, *here]))
    for switch in ("soft_limit", "transcripts"):  # `process_table` has dropped every False.
        if terms.get(switch) is False:
            process.pop(switch, None)
    if terms.get("preload") is False:
        process["preload"] = False
    if terms.get("judge") and not address.is_remote:
        process["judge_folder"] = os.path.abspath(".")
    given = terms.get("env")
    if inherits is None:
        inherits = given is None and bool(kept.withheld_env)
    given = dict(given or {})
    # Transcripts that a batch has by default must not give its sandboxes the caller's keys.
    asked = replace(kept, process=process | {"transcripts": terms.get("transcripts")})
    offered = _caller_variables(asked, given, address) if inherits else {}
    env = dict(cast("Mapping[str, str]", process.get("env", {})))
    # Take a provider's address and key both from the caller, so that no key goes to another's host.
    wanted = {*kept.withheld_env, *server_variables(offered)}
    env |= {k: v for k, v in offered.items() if k in wanted or is_provider_variable(k)}
    # A job with `env_only` got its caller's whole environment, so its other secrets are here too.
    if process.get("env_only") and not address.requires_upload:
        own = utf8_variables(os.environ)
        lacking = (name for name in kept.withheld_env if name in own and name not in env)
        env |= {name: own[name] for name in lacking if not is_provider_variable(name)}
    env |= given
    work = replace(
        kept,
        process=process | ({"env": env} if env else {}),
        allows_new_agent=bool(terms.get("allow_new_agent")),
        has_default_parallel=kept.has_default_parallel and terms.get("parallel") is None,
    )
    return _with_local_sources(work, address) if address.requires_upload else work


def _caller_variables(
    work: Submission, given: Mapping[str, str], address: Address
) -> dict[str, str]:
    """Returns the variables that `maxwell submit` would send with the same job."""
    process = work.process or {}
    if "command" not in process or (is_enabled(process, "confine") and not address.socket):
        return {}
    terms = cast("Terms", {**process, "env": given, "carry": work.carry})
    had_keys = any(map(is_provider_variable, work.withheld_env))
    terms = with_caller_environment(terms, address, sends_keys=had_keys)
    return utf8_variables(terms.get("env") or {})


def _with_local_sources(work: Submission, address: Address) -> Submission:
    """Refers to the local files and directory again, because the node's uploads expire.

    `work.files` maps each local path to its digest at the last upload. The node supplies those
    paths, and could name any of our files. So each must be in this machine's record of uploads,
    or still have that digest, or be the current directory.
    """
    uploaded, process = work.files, dict(work.process or {})
    if work.directory:
        paths = (path for path, digest in uploaded.items() if digest == work.directory)
        process["folder"] = next(paths, "")
    work = replace(work, process=process, files={}, directory="", folder="/")
    checked = work  # Only for the trial `pack` below, which needs to know of the directory.
    if folder := str(process.get("folder", "")) if uploaded else "":
        checked = replace(work, directory=uploaded.get(folder, ""))
    if checked.directory or uploads_directory(work, address):
        if not (was_uploaded(folder, checked.directory) or folder == os.path.realpath(".")):
            raise _foreign_upload(folder or "a directory")
        # Without a grant, `folder` in the process would name a directory on the node.
        del process["folder"]
        work = replace(work, folder=folder)
    bundle = pack(checked, is_away=True, has_grant=bool(address.grant))
    for path, digest in bundle.work.files.items():
        if digest != uploaded.get(path) and not was_uploaded(path, uploaded.get(path, "")):
            raise _foreign_upload(path)
    return work


def _foreign_upload(path: str) -> ConfigError:
    return ConfigError(
        f"cannot upload {path!r} again: this machine has no record of uploading it for the batch",
        code="MX2023",
        hint="retry from the machine and the directory that submitted the batch",
    )
