"""What the gateway's process and the owner of the purse say to each other: a JSON record a line.

The gateway asks and the owner answers in the order in which the purse allows, so that each call
costs one round trip before it leaves and none afterwards.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from maxwell.gateway.bill import CallRecord
from maxwell.gateway.purse import Amount

LINE_BYTES_MAX: Final = 4 << 20
"""A table of one's own may be long (`own_table`); everything else is a few hundred bytes."""


class OwnModel(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What somebody says that a model costs.

    Money is for a million tokens, energy for one token or one call.
    """

    input_microusd: int | None = None
    """None: the table has no money for this model."""
    cached_microusd: int | None = None
    output_microusd: int = 0
    input_uj: int | None = None
    """None: the table has no energy for this model."""
    output_uj: int = 0
    call_uj: int = 0
    source: str = "own table"


class Provider(msgspec.Struct, frozen=True):
    """Where calls go and with which key; a text of these is never shown.

    Attributes:
        address: what the caller's `OPENAI_BASE_URL` or `ANTHROPIC_BASE_URL` says.
        headers: the key among them.
        ready: False when there is no key and the address is the provider's own.
        proxy: what stands between, by the caller's `https_proxy` and its like.
    """

    address: str
    headers: dict[str, str]
    ready: bool
    proxy: str | None = None

    def __repr__(self) -> str:
        return f"Provider({self.address!r})"


# From the owner.


class Setup(msgspec.Struct, tag="setup", kw_only=True):
    """What the gateway needs to begin."""

    key: str
    """Good for the whole purse."""
    granted: tuple[int | None, int | None]
    requires: tuple[bool, bool]
    """Whether a model needs an energy figure to be served, and whether it needs a price."""
    providers: dict[str, Provider]
    own: dict[str, OwnModel]
    tariff_file: str
    """Where a line for another model belongs."""
    silence_s_max: float


class Granted(msgspec.Struct, tag="granted"):
    """The answer to `Reserve`, and to `Split` with the number of the new purse."""

    id: int
    amount: Amount | None
    """None: it does not fit, and nothing in flight could change that."""
    left: tuple[int | None, int | None] = (None, None)
    """What the purse still has for calls: energy and money."""
    purse: int = 0
    reason: str = ""
    """The message for the client of a refused call."""


# From the gateway.


class Reserve(msgspec.Struct, tag="reserve"):
    """Asks for funds before a call leaves. The owner waits for calls in flight when that helps."""

    id: int
    purse: int
    most: Amount
    least: Amount
    call: CallRecord
    """What is known of it so far, for a gateway that dies before it settles."""


class Settle(msgspec.Struct, tag="settle"):
    """Says what a reserved call did cost; there is no answer."""

    id: int
    call: CallRecord


class Refused(msgspec.Struct, tag="refused"):
    """Says that a call was refused before anything was reserved."""

    call: CallRecord


class Split(msgspec.Struct, tag="split"):
    """Asks for a part of a purse."""

    id: int
    purse: int
    energy_uj: int | None
    cost_microusd: int | None


class Join(msgspec.Struct, tag="join"):
    """Gives a part back."""

    purse: int


ToGateway: TypeAlias = Setup | Granted
ToOwner: TypeAlias = Reserve | Settle | Refused | Split | Join

_encoder: Final = msgspec.json.Encoder()
_to_gateway: Final = msgspec.json.Decoder(ToGateway)
_to_owner: Final = msgspec.json.Decoder(ToOwner)


def write(message: ToGateway | ToOwner) -> bytes:
    """Returns a message as a line."""
    return _encoder.encode(message) + b"\n"


def read_by_gateway(line: bytes) -> ToGateway:
    """Reads a line that the owner wrote."""
    return _to_gateway.decode(line)


def read_by_owner(line: bytes) -> ToOwner:
    """Reads a line that the gateway wrote."""
    return _to_owner.decode(line)
