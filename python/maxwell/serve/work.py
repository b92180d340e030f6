"""Work for a node, from what a caller says to the record that is sent."""

from __future__ import annotations

import os
from subprocess import PIPE
from typing import TYPE_CHECKING, Literal, TypedDict

from maxwell.errors import ConfigError
from maxwell.serve.api import Submission

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class Terms(TypedDict, total=False):
    """How a process is to run; energies, sizes and durations are texts with a unit."""

    args: Sequence[str]
    """Arguments of a module."""
    name: str | None
    """The node finds one when there is none."""
    account: str | None
    """Who pays; `default` when nobody is named."""
    funds: str | None
    """Its opening purse, such as `5 J`."""
    urgency: float | None
    """0 to 1; the proxy bids urgency × purse / horizon."""
    bid: float | None
    """Credits per microjoule, instead of the proxy's bid."""
    env: Mapping[str, str] | None
    """A command has the caller's environment when there is none, a module an empty one."""
    dirs: Sequence[str]
    """Folders that a module sees: `HOST:GUEST` or `HOST:GUEST:ro`."""
    files: Mapping[str, str | os.PathLike[str]]
    """What a module finds at its paths, read-only: the node gets a copy of each file."""
    confine: bool
    """Whether a command sees its folder and the system alone, and of `env` what is named there."""
    cwd: str | os.PathLike[str] | None
    """Where a command runs and relative paths start; the caller's folder when None. For a command
    on another machine it is a folder there."""
    carry: bool
    """Whether any node of a cluster may run a command, in a copy of its folder."""
    requests: Sequence[str]
    """Outbound requests of the node's file that a module may make."""
    models: Sequence[str]
    """Models of the node's file that it may have run."""
    rewards: Sequence[str]
    """Rewards of the node's file that it works for."""
    memory_max: str | None
    """Such as `64 MiB`."""
    deadline: str | None
    """How long it may live, such as `75 s`."""
    spend_max: str | None
    """Lifetime limit on the cost of a command's model calls, such as `0.50 USD`."""
    energy_max: str | None
    """Lifetime limit on everything the job pays for, model calls included, such as `100 kJ`."""
    masked_files: Sequence[str]
    """Files, besides `.env`, whose keys a confined command must not see."""
    top_up: bool
    """Whether its account refills its purse."""
    restart: Literal["never", "lost", "always"] | None
    """When it is started again."""
    stdin: int | str | None
    """`subprocess.PIPE` for what the caller writes; a file's path; nothing when None."""


def submission(
    target: str | os.PathLike[str] | Sequence[str], terms: Terms, *, is_away: bool = False
) -> Submission:
    """Returns what a node is sent.

    Args:
        target: a module, or a command as a list of its words.
        terms: how it is to run.
        is_away: whether the node is on another machine, where a command has that one's environment.

    Raises:
        ConfigError: a command has no words, or a module's options.
    """
    stdin = terms.get("stdin")
    env = terms.get("env")
    bid = terms.get("bid")
    folder = os.path.abspath(terms.get("cwd") or ".")
    process: dict[str, object]
    if isinstance(target, str | os.PathLike):
        process = {"module": os.fspath(target), "args": list(terms.get("args", ()))}
    else:
        words = [*target, *terms.get("args", ())]
        if not words:
            raise ConfigError("no command: the list is empty", hint='such as ["python", "x.py"]')
        process = {"command": words, "folder": folder}
        if is_away:
            process["folder"], folder = os.fspath(terms.get("cwd") or ""), os.path.abspath(".")
        if terms.get("confine"):
            process["confine"] = True
        elif not (is_away or terms.get("carry")):
            process["env_only"] = True
            env = _texts(os.environ if env is None else env)
    optional: dict[str, object] = {
        "name": terms.get("name"),
        "account": terms.get("account"),
        "funds": terms.get("funds"),
        "urgency": terms.get("urgency"),
        "bid_ppm": None if bid is None else round(bid * 1_000_000),
        "env": dict(env) if env else None,
        "dirs": list(terms.get("dirs", ())) or None,
        "requests": list(terms.get("requests", ())) or None,
        "models": list(terms.get("models", ())) or None,
        "rewards": list(terms.get("rewards", ())) or None,
        "memory_max": terms.get("memory_max"),
        "spend_max": terms.get("spend_max"),
        "energy_max": terms.get("energy_max"),
        "deadline": terms.get("deadline"),
        "top_up": terms.get("top_up") or None,
        "restart": terms.get("restart"),
        "stdin": stdin if isinstance(stdin, str) else None,
    }
    process |= {key: value for key, value in optional.items() if value is not None}
    inputs = {path: os.fspath(file) for path, file in terms.get("files", {}).items()}
    if inputs and "command" in process:
        raise ConfigError("files are for a module: a command sees those of the node's machine")
    return Submission(
        process=process,
        inputs=inputs,
        folder=folder,
        attach=stdin == PIPE,
        carry=bool(terms.get("carry")),
        masked_files=list(terms.get("masked_files", ())),
    )


def fleet_submission(path: str | os.PathLike[str]) -> Submission:
    """Returns what a node is sent for all processes of a fleet file."""
    file = os.path.abspath(path)
    return Submission(fleet=file, folder=os.path.dirname(file))


def _texts(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that are texts: others have no form in JSON."""
    return {
        name: value
        for name, value in environ.items()
        if not any("\ud800" <= c <= "\udfff" for c in name + value)
    }
