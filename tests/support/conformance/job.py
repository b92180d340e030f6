"""A job description that is independent of the mode it runs in."""

from __future__ import annotations

import json
import shutil
import sys
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path

OPTIONS = (
    "funds",
    "spend_max",
    "energy_max",
    "env_file",
    "confine",
    "restart",
    "top_up",
    "account",
    "memory_max",
    "cores",
    "on_broke",
    "on_loop",
    "conversation_spend_max",
    "soft_limit",
    "discount",
    "transcripts",
    "on_spend_max",
    "fallback_price",
    "model_wait_max",
    "pause_reserve",
    "retries",
    "model_servers",
    "models",
    "vm",
    "dirs",
    "allow_hosts",
    "publish",
    "rewards",
)
REPEATED_FLAGS = {
    "model_servers": "--model-server",
    "models": "--model",
    "dirs": "--dir",
    "allow_hosts": "--allow-host",
    "publish": "--publish",
    "rewards": "--reward",
}


@dataclass(frozen=True)
class Job:
    steps: list = field(default_factory=list)
    earlier_attempts: list[list] = field(default_factory=list)
    """Steps of the first attempts of a restarted job. All later attempts run `steps`."""
    module: str | None = None
    """A Wasm module to run instead of the workload."""
    services: tuple[str, ...] = ("openai", "anthropic")
    """The providers whose keys and URLs are in the user's environment."""
    environ: dict[str, str] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)

    # Options, named as in a fleet file.
    funds: str | None = "10MJ"
    spend_max: str | None = None
    energy_max: str | None = None
    env_file: str | None = None
    confine: bool = False
    restart: str | None = None
    top_up: bool = False
    account: str | None = None
    memory_max: str | None = None
    cores: int | str | None = None
    on_broke: str | None = None
    on_loop: str | None = None
    conversation_spend_max: str | None = None
    soft_limit: bool = False
    discount: str | None = None
    transcripts: bool = False
    on_spend_max: str | None = None
    fallback_price: str | None = None
    model_wait_max: str | None = None
    pause_reserve: str | None = None
    retries: int | None = None
    model_servers: tuple[str, ...] = ()
    models: tuple[str, ...] = ()
    vm: bool = False
    dirs: tuple[str, ...] = ()
    allow_hosts: tuple[str, ...] = ()
    publish: tuple[str, ...] = ()
    rewards: tuple[str, ...] = ()

    journal_server: str = ""
    """The address to which a workload in a VM sends its journal."""

    def options(self) -> dict[str, str | bool]:
        return {name: getattr(self, name) for name in OPTIONS if getattr(self, name)}

    def flags(self, subcommand: str = "run") -> list[str]:
        flags = []
        for name, value in self.options().items():
            if name in REPEATED_FLAGS:
                flags += [f"{REPEATED_FLAGS[name]}={item}" for item in value]
                continue
            is_budget = (subcommand, name) == ("run", "funds")
            flag = "--budget" if is_budget else f"--{name.replace('_', '-')}"
            flag = "--on-exhausted" if name == "on_broke" else flag
            flags += [flag] if value is True else [flag, str(value)]
        return flags

    def write(self, directory: Path) -> None:
        directory.mkdir()
        shutil.copy(Path(__file__).with_name("workload.py"), directory)
        plan = json.dumps([*self.earlier_attempts, self.steps])
        for name, text in {"plan.json": plan, **self.files}.items():
            (directory / name).write_text(text)

    def command(self, directory: Path) -> list[str]:
        return [self.python, "-IS", "workload.py", self.journal_argument(directory)]

    @property
    def python(self) -> str:
        return "python3" if self.vm else sys.executable

    def journal_argument(self, directory: Path) -> str:
        url = f"tcp://{self.journal_server}/{directory.name}"
        return url if self.vm else str(self.journal(directory))

    def journal(self, directory: Path) -> Path:
        """The journal is outside the job's directory where possible, to survive a lost node."""
        is_inside = self.confine and not self.vm
        return Path("journal.jsonl") if is_inside else directory.with_suffix(".jsonl")


def millionths(quantity: str) -> int:
    """Converts a quantity such as `0.05USD` or `2kJ` to micro-dollars or microjoules."""
    number = quantity.rstrip("USDJmkM")
    exponent = {"USD": 6, "mJ": 3, "J": 6, "kJ": 9, "MJ": 12}[quantity[len(number) :]]
    return int(Decimal(number).scaleb(exponent))


def toml_table(header: str, values: dict) -> str:
    return "\n".join([header, *(f"{key} = {json.dumps(v)}" for key, v in values.items()), ""])
