"""The records of a node's HTTP interface: what is asked, and what is answered, as JSON.

`web` serves them, `client` and `aio` speak them, and the OpenAPI description is made of them.
Figures are integers with the unit in the name; quantities that people write are texts such as
`"5 J"`.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

from maxwell.gateway.bill import ModelBill
from maxwell.records.states import Outcome, ProcessState

API: Final = "/v1"
"""What every path begins with."""
LOGS_TYPE: Final = "application/vnd.maxwell.logs"
"""Content type of logs as `maxwell.serve.logs` frames them."""


class Submission(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Work for a node: one process, or all of a fleet file."""

    id: str = ""
    """Made by the client, at most 64 characters: submitting twice with one id counts once."""
    process: dict[str, object] | None = None
    """The keys of a `[[process]]` table; without `name` the node finds one that is free."""
    fleet: str | None = None
    """The path of a fleet file on the node's machine."""
    files: dict[str, str] = {}
    """Uploaded files that stand for paths, as `module`, `stdin` and `fleet` name them: the SHA-256
    of each."""
    inputs: dict[str, str] = {}
    """What a module finds at its paths, read-only: for each a name in `files`."""
    folder: str = "/"
    """What relative paths start from."""
    attach: bool = False
    """Whether the client writes the standard input of the process."""
    carry: bool = False
    """Whether a command's folder goes along when another node of a cluster runs it."""
    masked_files: list[str] = []
    """Files, besides `.env`, whose provider keys a confined command must not see. Relative paths
    start from the command's directory."""


class Upload(msgspec.Struct, kw_only=True, frozen=True):
    """A file that was sent to a node, or may be."""

    digest: str
    """Its SHA-256 in hexadecimal digits."""
    bytes: int
    is_here: bool


class Process(msgspec.Struct, kw_only=True, frozen=True):
    """A process, as it stands or as it ended."""

    name: str
    pid: int
    """Never given twice by one node."""
    account: str
    state: ProcessState
    kind: Literal["module", "command"]
    what: str
    """The module or the command, as it was given."""
    submitted_at: str
    """In UTC, ISO 8601."""
    age_ms: int
    """Since it was submitted; until its end when it has ended."""
    balance_credits: int
    """What is left in its purse."""
    paid_credits: int
    earned_credits: int
    energy_uj: int
    power_mw: int
    bid_ppm: int
    price_ppm: int
    memory_bytes: int
    results: int = 0
    bankrupt_in_ms: int | None = None
    """At its present rate; None when its purse is not falling."""
    outcome: Outcome | None = None
    """How it ended; None while it lives."""
    reason: str | None = None
    exit_code: int | None = None
    restarts: int = 0
    """How often it was started again."""
    node: str | msgspec.UnsetType = msgspec.UNSET
    """Where it runs, when the node is one of a cluster."""
    used_uj: int = 0
    """The energy that counts against `energy_max`: all charges and model calls of all attempts."""
    models: tuple[ModelBill, ...] = ()
    """The model calls of all attempts."""
    spend_max_microusd: int | None = None
    energy_max_uj: int | None = None
    default_budget_uj: int | None = None
    """The budget derived from its limits, if it was submitted without funds."""
    limit_reached: bool = False
    """Whether it exhausted a lifetime limit and will not be restarted."""
    warnings: tuple[str, ...] = ()


class Submitted(msgspec.Struct, kw_only=True, frozen=True):
    """What came of a submission."""

    processes: list[str]
    """Names by which the node knows them."""


class Account(msgspec.Struct, kw_only=True, frozen=True):
    """Who pays."""

    name: str
    balance_credits: int
    share_ppm: int
    """Of the node's income."""
    processes: int
    """That live."""


class NewAccount(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """An account to be opened."""

    name: str
    share: str = "0 %"
    """Of the node's income; it is taken from what the account `default` gets."""
    funds: str = "0 J"
    """Taken from the account `default`."""


class Grant(msgspec.Struct, kw_only=True, frozen=True):
    """Energy that an account has handed over."""

    id: str
    holder: str
    """For whom it was made."""
    account: str
    """Who has paid for it, and gets back what is left at its end."""
    energy_uj: int
    """What was set apart, or what a part of it allows."""
    left_uj: int
    """What may still be drawn."""
    cost_microusd: int | None = None
    """What model calls may cost; None when nothing limits it."""
    spent_microusd: int = 0
    """What they did cost."""
    expires_at: str
    """In UTC, ISO 8601."""
    processes: int = 0
    """That live on it."""


class NewGrant(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A grant to be made."""

    energy: str
    holder: str = "anybody"
    """For whom it is, as a name."""
    account: str = "default"
    """Who pays."""
    expires: str = "7 d"
    """After which time."""
    spend_max: str | None = None
    """What model calls may cost, such as `1 USD`."""
    modules: list[str] = []
    """What may be run, as `sha256:…`; anything when empty."""


class MadeGrant(msgspec.Struct, kw_only=True, frozen=True):
    """A grant that was made."""

    token: str
    """Whoever has it can use it; it is shown once."""
    grant: Grant


class Revocation(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A grant to be ended."""

    grant: str
    """Its id or its token; the token of a narrowed one ends that part."""


class Fund(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Energy for a process, from its account; or for an account, from the account `default`."""

    energy: str


class Bid(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Another bid of a process: one of the two."""

    price: float | None = None
    """Credits per microjoule."""
    urgency: float | None = None
    """0 to 1; the proxy bids urgency × purse / horizon."""


class Kill(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Why a process is to end."""

    reason: str = "ended by its owner"


class Node(msgspec.Struct, kw_only=True, frozen=True):
    """The node itself."""

    version: str
    started_at: str
    """In UTC, ISO 8601."""
    uptime_ms: int
    cells: int
    power_cap_mw: int | None
    """None under a budget."""
    power_mw: int
    """What it draws now."""
    price_ppm: int
    """Mean price of the last slices, in millionths of a credit per microjoule."""
    energy_uj: int
    """Metered since the start."""
    provenance: str
    """`silicon` where a counter measures, `modelled` elsewhere."""
    minted_credits: int
    burned_credits: int
    processes: int
    """That live."""
    ended: int
    """Processes that have ended since the start."""
    state: str
    """Its folder."""


class Supply(msgspec.Struct, kw_only=True, frozen=True):
    """All credits of the node, over all its lives."""

    opening_credits: int
    """What it began with: an allowance of its operator."""
    budget_credits: int
    """What `--budget` minted: likewise."""
    power_credits: int
    """What its power cap left for processes."""
    cap_uj: int
    """What the cap allowed meanwhile: power times time."""
    provenance: str
    """Whether the joules are measured or modelled, as in `Node`."""
    held_credits: int
    """In accounts, without grants;"""
    granted_credits: int
    """in grants;"""
    leased_credits: int
    """with processes;"""
    escrowed_credits: int
    """set apart for sponsors and requests;"""
    burned_credits: int
    """gone;"""
    commons_credits: int
    """paid to the commons;"""
    expired_credits: int
    """and not spent in time."""


class Moment(msgspec.Struct, kw_only=True, frozen=True):
    """The node at a time that has passed."""

    at_ms: int
    """Since 1970."""
    price_ppm: int
    power_mw: int


class Error(msgspec.Struct, kw_only=True, frozen=True):
    """Why something was refused."""

    code: str
    """Such as `MX2002`; `maxwell explain` has a paragraph on each."""
    message: str
    hint: str | None = None
    more: list[Error] = []
    """What else is wrong with the same file."""


class Sample(msgspec.Struct, kw_only=True, frozen=True):
    """The node once a second, for who follows it."""

    node: Node
    processes: list[Process]


What: TypeAlias = Literal["submitted", "started", "ended", "restarted"]
"""What can happen to a process."""


class Change(msgspec.Struct, kw_only=True, frozen=True):
    """Something that happened to a process."""

    change: What
    process: Process
