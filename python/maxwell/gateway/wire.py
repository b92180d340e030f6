"""What the gateway's process and the owner of the purse say to each other: a JSON record a line.

The gateway asks and the owner answers in the order in which the purse allows, so that each call
costs one round trip before it leaves and none afterwards.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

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
    cache_write_microusd: int | None = None
    cache_write_long_microusd: int | None = None
    output_microusd: int = 0
    input_uj: int | None = None
    """None: the table has no energy for this model."""
    output_uj: int = 0
    call_uj: int = 0
    model: str = ""
    """The model that this name stands for, such as an Azure deployment's."""
    output_tokens_max: int = 0
    source: str = "own table"


class Provider(msgspec.Struct, frozen=True):
    """A provider's address and credentials. Its `repr` omits the credentials.

    Attributes:
        address: the base URL.
        headers: added to every request; they include the key.
        ready: whether the caller has configured the provider.
        replaced_prefix: the start of request paths for which `address` has a path of its own.
    """

    address: str
    headers: dict[str, str]
    ready: bool
    replaced_prefix: str = ""

    def __repr__(self) -> str:
        return f"Provider({self.address!r})"


# From the owner.


class Setup(msgspec.Struct, tag="setup", kw_only=True):
    """What the gateway needs to begin."""

    key: str
    """Good for the whole purse."""
    variables: dict[str, str]
    """The environment variables that contain the key."""
    is_confined: bool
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

ReserveMode: TypeAlias = Literal["immediate", "tentative", "final"]
"""Only a `final` request is booked when it is refused; an `immediate` one also never waits."""


class Reserve(msgspec.Struct, tag="reserve"):
    """Asks for funds before a call leaves. The owner waits for calls in flight when that helps."""

    id: int
    purse: int
    most: Amount
    least: Amount
    call: CallRecord
    """What is known of it so far, for a gateway that dies before it settles."""
    mode: ReserveMode = "final"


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
