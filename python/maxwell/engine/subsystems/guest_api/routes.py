"""Maps guest API paths to request types, and requests to operations."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.engine.subsystems.guest_api import messages
from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.market.payer_limits import KNOWN_MICROUSD_MAX, LedgerLimits
from maxwell.records.model_bill import total
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.guest_api.messages import Json, Operation, Request
    from maxwell.market.ledger import Ledger

INFERENCE_BODY_BYTES_MAX: Final = 22 << 20
"""The 16 MiB limit of an inference call, encoded as base64."""
REPLY_PROOF_BODY_BYTES_MAX: Final = 65 << 20
"""The 48 MiB limit of a reply's proof, encoded as base64."""
BASE_PRICE_PPM: Final = 1_000_000


class Route(NamedTuple):
    """An endpoint."""

    method: str
    request_type: type[Request]
    is_inference: bool = False
    """Whether messages may be large. A command makes one such call at a time."""

    def decode(self, body: bytearray) -> Request:
        """Parses a JSON body. An empty body means `{}`.

        Raises:
            ApiError: the body is invalid.
        """
        try:
            return msgspec.json.decode(body or b"{}", type=self.request_type)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise ApiError("invalid_request", f"invalid request body: {error!s:.200}") from None


ROUTES: Final = {
    "/v1/status": Route("GET", messages.GetStatus),
    "/v1/bid": Route("POST", messages.SetBid),
    "/v1/report": Route("POST", messages.ReportResults),
    "/v1/believe": Route("POST", messages.Believe),
    "/v1/observe": Route("POST", messages.Observe),
    "/v1/order": Route("POST", messages.TakeOrder, is_inference=True),
    "/v1/infer": Route("POST", messages.Infer, is_inference=True),
    "/v1/commit": Route("POST", messages.Commit, is_inference=True),
    "/v1/deliver": Route("POST", messages.Deliver, is_inference=True),
}


def find_route(method: str, path: str) -> Route:
    """Returns the endpoint for a request line, or raises `ApiError` if there is none."""
    route = ROUTES.get(path)
    if route is None:
        raise ApiError("not_found", f"unknown path {path!r:.100}; use one of {', '.join(ROUTES)}")
    if method != route.method:
        raise ApiError("method_not_allowed", f"{path} requires {route.method}")
    return route


class Router:
    """Runs the requests of a standalone command, which has no auction, rewards or models.

    `AuctionRouter` adds those for fleets and nodes.
    """

    def __init__(self, engine: EngineContext) -> None:
        self._engine = engine

    def start(self, entry: ProcessEntry, request: Request) -> Operation:
        """Returns a request's *operation*: a generator that yields until it has the response."""
        while not entry.is_scheduled:  # Its worker would discard messages about it.
            yield
        if isinstance(request, messages.GetStatus):
            return usage_fields(self._engine, entry) | self._market_fields(entry)
        return (yield from self._run(entry, request))

    def _market_fields(self, entry: ProcessEntry) -> Json:
        del entry
        return {
            "price_ppm": BASE_PRICE_PPM,
            "bid_ppm": None,
            "minimum_bid_ppm": None,
            "rewards": [],
            "models": [],
        }

    def _run(self, entry: ProcessEntry, request: Request) -> Operation:
        del entry
        if isinstance(request, messages.SetBid):
            raise _standalone_error("no_auction", "auction to bid in")
        raise _standalone_error("no_reward", "rewards")

    def require_models(self, entry: ProcessEntry) -> None:
        """Raises `ApiError` unless the command may make inference calls."""
        del entry
        raise _standalone_error("no_model", "models or inference orders")

    def inference_bytes_max(self, entry: ProcessEntry) -> int:
        """Returns the limit on the body of a command's next inference call."""
        del entry
        return INFERENCE_BODY_BYTES_MAX

    def poll(self) -> None:
        """Advances work that belongs to no connection."""

    def on_epoch(self) -> None:
        """Runs at the end of each 100 ms accounting period."""

    def before_exit(self, entry: ProcessEntry) -> None:
        """Settles and discards the state of an exiting command."""


def _standalone_error(code: str, missing: str) -> ApiError:
    return ApiError(code, f"a standalone command has no {missing}; run it in a fleet or on a node")


def usage_fields(engine: EngineContext, entry: ProcessEntry) -> Json:
    """Returns the status fields that describe a command's spending and earnings."""
    ledger, config = engine.economy.ledger, entry.config
    slot = engine.settle(entry)
    if slot.pid == entry.pid:
        entry.slot = slot
    usage = entry.bill.usage
    bill = total(usage.models)
    balance = ledger.statement(entry.pid).balance - entry.funds.parked_credits
    remaining_uj = balance + entry.funds.in_account(ledger)
    if config.energy_max_uj is not None:
        remaining_uj = min(remaining_uj, config.energy_max_uj - usage.used_uj)
    return {
        "name": entry.name,
        "spent_uj": usage.used_uj,
        "remaining_uj": max(0, remaining_uj),
        "model_uj": bill.energy_uj,
        "energy_max_uj": config.energy_max_uj,
        "balance_credits": balance,
        "spent_microusd": bill.cost_microusd,
        "remaining_microusd": _remaining_microusd(ledger, entry),
        "spend_max_microusd": config.spend_max_microusd,
        "results": entry.earnings.results,
        "earned_credits": entry.earnings.credits,
        "lost_credits": entry.earnings.stake_lost_credits,
        "bits": entry.earnings.bits_q32 / ONE,
    }


def _remaining_microusd(ledger: Ledger, entry: ProcessEntry) -> int | None:
    """Returns the amount left under all dollar limits, less calls in flight."""
    if entry.calls is not None:
        room = entry.calls.remaining_microusd
        return None if room is None or room > KNOWN_MICROUSD_MAX else room
    limits = LedgerLimits(ledger, entry.config.account, entry.config.batch_name)
    rooms = limits.remaining_microusd().values()
    return min((max(0, room) for room in rooms if room is not None), default=None)
