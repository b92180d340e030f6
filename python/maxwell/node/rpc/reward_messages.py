"""RPC messages for rewards in a cluster; see `maxwell.cluster.jobs.rewards`."""

from __future__ import annotations

import msgspec


class ResultLines(msgspec.Struct, frozen=True, tag="result_lines"):
    """Output of a local process that must be verified through the cluster."""

    pid: int
    job: str
    """The cluster job's ID; empty for a pinned process."""
    home: str
    """The node that pays; empty for this node."""
    account: str
    rewards: tuple[str, ...]
    lines: list[tuple[str, str]]
    """Pairs of stream name and line."""


class RewardInfo(msgspec.Struct, frozen=True):
    """A reward from the node's configuration file that pays per result."""

    streams: tuple[str, ...]
    fingerprint: str
    """Identifies the reward across nodes; empty if different jobs never share results."""
    payable: int
    """The number of results that the sponsor can still pay for."""


class RewardList(msgspec.Struct, frozen=True, tag="rewards"):
    """The response to `ListRewards`."""

    rewards: dict[str, RewardInfo]
    """The rewards that can pay jobs on other nodes."""
    pinned: dict[str, str]
    """The fingerprint of each reward whose jobs must run on its owner."""


class Verdicts(msgspec.Struct, frozen=True, tag="verdicts"):
    """The outcome of verifying, and possibly paying, a batch of lines."""

    consumed: int = 0
    """The number of lines that were verified. The others must be sent again."""
    results: int = 0
    bits_q32: int = 0
    credits: int = 0
    is_open: bool = True
    """Whether the reward can pay for more results."""


class ListRewards(msgspec.Struct, frozen=True, tag="list_rewards"):
    """Lists the rewards in the node's configuration file."""


class SetRewardOwner(msgspec.Struct, frozen=True, tag="set_reward_owner"):
    """Tells the engine which node verifies a reward for the whole cluster."""

    reward: str
    node: str
    """The owner; empty for this node."""


class VerifyResults(msgspec.Struct, frozen=True, tag="verify_results"):
    """Verifies output lines and marks up to `limit` results as paid.

    Repeating a job's most recent request, identified by `batch`, has no further effect.
    """

    job: str
    batch: str
    reward: str
    lines: list[tuple[str, str]]
    limit: int = 0


class PayResults(msgspec.Struct, frozen=True, tag="pay_results"):
    """Pays for verified results from the funds of a sponsor on this node.

    Repeating a job's most recent request, identified by `batch`, has no further effect.
    """

    job: str
    batch: str
    reward: str
    verdicts: Verdicts
    account: str
    pid: int
    """The local process to pay if it is still running; otherwise `account` is paid."""


class AdvanceEarnings(msgspec.Struct, frozen=True, tag="advance_earnings"):
    """Lets a process spend rewards that were paid to its account on the account's home node."""

    pid: int
    verdicts: Verdicts


class CloseRewards(msgspec.Struct, frozen=True, tag="close_rewards"):
    """Stops forwarding a process's output, because its sponsors have no funds left."""

    pid: int


type RewardOperation = (
    ListRewards | SetRewardOwner | VerifyResults | PayResults | AdvanceEarnings | CloseRewards
)
