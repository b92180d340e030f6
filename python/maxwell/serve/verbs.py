"""What the HTTP child asks of the engine, and what the engine says: records over a socket pair.

Each question has a number, and one answer with it. News come by themselves, in the order in which
things happened: an answer stands after the news of what it caused.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from maxwell.config.records import AccountConfig, ProcessConfig, RewardConfig, SponsorConfig
from maxwell.records.job_usage import NO_USAGE, JobUsage
from maxwell.serve.api import Account, Change, Grant, MadeGrant, Node, Process, Sample, Supply
from maxwell.serve.measured import Measured

DEFAULT_ACCOUNT: Final = "default"
"""It pays for whoever names no other."""
STOPPED: Final = "its node was stopped"
"""Why a process has ended that may go on with the node's next life."""


class Look(msgspec.Struct, frozen=True, tag="look"):
    """Which processes are there?"""

    all: bool = False
    """Those that ended included, as far as they are kept."""


class Find(msgspec.Struct, frozen=True, tag="find"):
    """How does one process stand?"""

    name: str


class Explain(msgspec.Struct, frozen=True, tag="explain"):
    """Why did a process end, or how does it live?"""

    name: str
    bill: bool = False
    """Whether to return only the bill of an exited process."""


class Offer(msgspec.Struct, frozen=True):
    """A reward that comes with processes."""

    reward: RewardConfig
    options: str
    """The resolver's, as JSON: numbers there may have more than 64 bits."""


class Submit(msgspec.Struct, frozen=True, tag="submit"):
    """Take processes in."""

    id: str
    processes: tuple[ProcessConfig, ...]
    accounts: tuple[AccountConfig, ...] = ()
    """Those that come with them."""
    sponsors: tuple[SponsorConfig, ...] = ()
    offers: tuple[Offer, ...] = ()
    folder: str = "/"
    attach: bool = False
    is_named: bool = True
    """Whether the client chose the names; otherwise the node adds a number to one that is taken."""
    is_funded: bool = True
    """Whether it chose the funds; otherwise a grant that holds less gives all that it has."""
    grant: str = ""
    """Who pays, when it is no account."""
    epoch: int = 0
    """Of the node's lease, when it is a job of a cluster."""
    prior: JobUsage = NO_USAGE
    """The usage of a cluster job's earlier attempts."""
    replicates_usage: bool = False
    """Whether the engine must send `Checkpoint` messages for the process."""
    warnings: tuple[str, ...] = ()
    """Warnings about the submission; its first process carries them."""


class End(msgspec.Struct, frozen=True, tag="end"):
    """End a process."""

    name: str
    reason: str


class Give(msgspec.Struct, frozen=True, tag="give"):
    """Move energy into a purse or an account."""

    name: str
    credits: int
    is_account: bool = False


class Rebid(msgspec.Struct, frozen=True, tag="rebid"):
    """Change a bid."""

    name: str
    bid_ppm: int | None = None
    urgency_millis: int | None = None


class Lease(msgspec.Struct, frozen=True, tag="lease"):
    """Let jobs of an epoch run until a time since the machine began."""

    epoch: int
    until_ms: int


class Renew(msgspec.Struct, frozen=True, tag="renew"):
    """Have a job go on under another epoch."""

    name: str
    epoch: int


class Replicated(msgspec.Struct, frozen=True, tag="replicated"):
    """Confirms that the cluster has stored a `Checkpoint`."""

    pid: int
    version: int


class Input(msgspec.Struct, frozen=True, tag="input"):
    """Pass standard input on; the answer comes when more may be sent."""

    name: str
    data: bytes
    is_last: bool = False


class Accounts(msgspec.Struct, frozen=True, tag="accounts"):
    """Who pays?"""


class OpenAccount(msgspec.Struct, frozen=True, tag="open"):
    """Open an account."""

    account: AccountConfig


class CloseAccount(msgspec.Struct, frozen=True, tag="close_account"):
    """Close an account that nobody lives on."""

    name: str


class MakeGrant(msgspec.Struct, frozen=True, tag="grant"):
    """Set energy apart, and sign a token for it."""

    energy_uj: int
    holder: str
    account: str
    lasts_s: int
    cost_microusd: int | None = None
    modules: tuple[str, ...] = ()


class Grants(msgspec.Struct, frozen=True, tag="grants"):
    """What is handed over? To who shows a grant: how does it stand?"""


class Revoke(msgspec.Struct, frozen=True, tag="revoke"):
    """End a grant, or a part of one."""

    grant: str


class Settle(msgspec.Struct, frozen=True, tag="settle"):
    """End a grant whose process ran on another node: its payer pays what that took there."""

    grant: str
    credits: int


class Count(msgspec.Struct, frozen=True, tag="count"):
    """Where are all credits from, and where are they?"""


class About(msgspec.Struct, frozen=True, tag="about"):
    """How does the node stand?"""


class Measure(msgspec.Struct, frozen=True, tag="measure"):
    """What are all figures of the node?"""


class Follow(msgspec.Struct, frozen=True, tag="follow"):
    """Say how the node stands once a second, or no more."""

    on: bool


Verb: TypeAlias = (
    Look
    | Find
    | Explain
    | Submit
    | End
    | Give
    | Rebid
    | Lease
    | Renew
    | Replicated
    | Input
    | Accounts
    | OpenAccount
    | CloseAccount
    | MakeGrant
    | Grants
    | Revoke
    | Settle
    | Count
    | About
    | Measure
    | Follow
)


class Question(msgspec.Struct, frozen=True):
    """Child to engine."""

    number: int
    verb: Verb
    grant: str = ""
    """What the client shows; empty for the node's owner."""


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    """Why a verb was not obeyed."""

    code: str
    message: str
    hint: str | None = None


class Done(msgspec.Struct, frozen=True, tag="done"):
    """It was, and there is nothing to say."""


class Processes(msgspec.Struct, frozen=True, tag="processes"):
    """Of `Look`, and one of `Find` and of whatever changes a process."""

    processes: list[Process]


class Names(msgspec.Struct, frozen=True, tag="names"):
    """Of `Submit`."""

    names: list[str]


class Text(msgspec.Struct, frozen=True, tag="text"):
    """Of `Explain`."""

    text: str


class AccountList(msgspec.Struct, frozen=True, tag="accounts"):
    """Of `Accounts`, and one of whatever changes an account."""

    accounts: list[Account]


class GrantMade(msgspec.Struct, frozen=True, tag="granted"):
    """Of `MakeGrant`."""

    made: MadeGrant


class GrantList(msgspec.Struct, frozen=True, tag="grants"):
    """Of `Grants` and `Revoke`; of `Settle` too, and empty when that was done before."""

    grants: list[Grant]


class Counted(msgspec.Struct, frozen=True, tag="counted"):
    """Of `Count`."""

    supply: Supply


class NodeInfo(msgspec.Struct, frozen=True, tag="node"):
    """Of `About`."""

    node: Node


Result: TypeAlias = (
    Refused
    | Done
    | Processes
    | Names
    | Text
    | AccountList
    | GrantMade
    | GrantList
    | Counted
    | NodeInfo
    | Measured
)


class Answer(msgspec.Struct, frozen=True, tag="answer"):
    """Engine to child."""

    number: int
    result: Result


class Changed(msgspec.Struct, frozen=True, tag="changed"):
    """A process was taken in, began, or ended."""

    change: Change


class Wrote(msgspec.Struct, frozen=True, tag="wrote"):
    """A process printed something: its log is so long now."""

    pid: int
    length: int


class Sampled(msgspec.Struct, frozen=True, tag="sampled"):
    """Once a second, while somebody follows."""

    sample: Sample


class Checkpoint(msgspec.Struct, frozen=True, tag="checkpoint"):
    """The usage that the cluster must assume for a job if this node fails now."""

    name: str
    pid: int
    version: int
    usage: JobUsage


class Ready(msgspec.Struct, frozen=True, tag="ready"):
    """The node takes work."""


Said: TypeAlias = Answer | Changed | Wrote | Sampled | Checkpoint | Ready
