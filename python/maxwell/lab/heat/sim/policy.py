"""The control policies available to `maxwell lab heat --policy`.

All policies share the controller code, thermal model and network. "Guard" means local protection:
power capping, freezing and suspending an empty host. Hardware throttling and emergency shutdown are
part of the thermal model and always apply.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.errors import ConfigError, choices_hint


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """A set of independent feature flags for the thermal controller."""

    name: str
    about: str
    market: bool = True
    """Whether processes periodically migrate to cheaper nodes."""
    predicted: bool = True
    """Whether the price uses the predicted temperature instead of the current one."""
    herd: bool = False
    """Whether processes always pick the cheapest peer, without randomness or hysteresis."""
    distress: bool = True
    """Whether distress messages, offers and forced evacuation are enabled."""
    priced: bool = True
    """Whether offers carry a price and processes take the cheapest affordable one."""
    discount: Literal["none", "ticket", "public"] = "none"
    """Who gets a lower price from a node that offers capacity: nobody, the evacuees, or all."""
    push_sum: bool = False
    """Whether mean heat comes from cluster-wide push-sum instead of a trimmed mean."""
    guard: bool = True


_ALL: Final = (
    Policy(name="ours", about="evacuation discount; cheaper of two peers by predicted temperature",
           discount="ticket"),
    Policy(name="no-market", about="no migration; hardware throttling only", market=False,
           distress=False, priced=False, guard=False),
    Policy(name="cheapest-first", about="always migrate to the cheapest known node", herd=True,
           distress=False, guard=False),
    Policy(name="current-temperature", about="like ours, but priced on current temperature",
           predicted=False, discount="ticket"),
    Policy(name="public-discount", about="like ours, but peers lower their public price",
           discount="public"),
    Policy(name="push-sum", about="like ours, but with push-sum averaging", push_sum=True,
           discount="ticket"),
    Policy(name="no-discount", about="like ours, but without the discount", discount="none"),
    Policy(name="ticketed", about="alias of ours for the ablation study", discount="ticket"),
    Policy(name="forced-only", about="forced evacuation without pricing", market=False,
           priced=False),
    Policy(name="price-only", about="pricing and local protection, no evacuation", distress=False),
    Policy(name="price-only-unguarded", about="pricing without local protection",
           distress=False, guard=False),
    Policy(name="guard-only", about="local protection without gossip", market=False,
           distress=False, priced=False),
)  # fmt: skip

POLICIES: Final[dict[str, Policy]] = {policy.name: policy for policy in _ALL}
ABLATION: Final = ("no-discount", "ticketed", "public-discount", "forced-only", "price-only")


def policy_named(name: str) -> Policy:
    """Looks up a policy by name.

    Raises:
        ConfigError: MX1001 if the name is unknown.
    """
    policy = POLICIES.get(name)
    if policy is None:
        raise ConfigError(
            f"unknown policy: {name!r}", code="MX1001", hint=choices_hint(name, POLICIES)
        )
    return policy
