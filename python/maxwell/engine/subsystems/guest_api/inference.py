"""Validates and prepays commands' inference calls, as a worker does for Wasm guests.

A command takes an *order*, an input whose result a sponsor pays for. It then runs an ONNX model
with `infer`, or `commit`s to a transformer's reply that it has computed, and `deliver`s the proof.
`maxwell.engine.inference` is imported on demand, because it loads numpy and most nodes have no
models.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.engine.core.worker_protocol import InferenceRequested
from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.subsystems.guest_api.messages import Commit, Deliver, Infer, Json, Operation
    from maxwell.engine.subsystems.guest_api.withdrawals import Withdrawals
    from maxwell.engine.subsystems.inference_jobs import InferenceResponse, InferenceSubsystem
    from maxwell.engine.subsystems.model_sets import ModelSets

_ERRORS: Final = {
    6: ("busy", "no order or prover capacity is available yet"),
    7: ("rejected", "the inference has already been paid for"),
    9: ("rejected", "verification failed"),
    19: ("reward_closed", "the sponsor cannot pay for an order"),
    28: ("invalid_request", "the input or the claim is invalid"),
    29: ("inference_failed", "the prover failed"),
    44: ("no_order", "the command does not hold this order"),
    63: ("rejected", "the claim does not match the order"),
    64: ("reward_closed", "the reward has no more orders for this command"),
    73: ("expired", "the order has expired"),
}
"""The error code and default message for each errno that `InferenceSubsystem` returns."""


class _TierCost(msgspec.Struct, frozen=True):
    tier: int
    fixed_uj: int
    item_uj: int


class _Model(msgspec.Struct, frozen=True):
    name: str
    digest: str
    input_bytes: int
    batch_max: int
    tiers: list[_TierCost]


class _Order(msgspec.Struct, frozen=True):
    reward: int


class _Terms(msgspec.Struct, frozen=True):
    """The result of `InferenceTerms.for_process`."""

    models: tuple[_Model, ...] = ()
    orders: tuple[_Order, ...] = ()
    deliver_uj: int = 0
    deliver_bytes_max: int = 0


class GuestInference:
    """Implements `order`, `infer`, `commit` and `deliver` for commands that have models."""

    def __init__(
        self, inferences: ModelSets, withdrawals: Withdrawals, price_ppm: Callable[[], int]
    ) -> None:
        self._inferences = inferences
        self._withdrawals = withdrawals
        self._price_ppm = price_ppm
        self._terms: dict[int, _Terms] = {}

    def models(self, entry: ProcessEntry) -> list[Json]:
        """Describes the models that a command may run."""
        return [
            {
                "name": model.name,
                "digest": model.digest,
                "input_values": model.input_bytes // 2,
                "batch_max": model.batch_max,
                "tiers": [cost.tier for cost in model.tiers],
            }
            for model in self._terms_of(entry).models
        ]

    def proof_rewards(self, entry: ProcessEntry) -> list[int]:
        """Returns the indexes of a command's rewards that issue orders."""
        models = self._inferences.of(entry)
        replies = [] if models is None else models.terms.reply_rewards(entry)
        return [order.reward for order in self._terms_of(entry).orders] + replies

    def has_reply_order(self, entry: ProcessEntry) -> bool:
        """Returns whether a command holds an order for a language model's reply."""
        return self._model_set(entry).is_reply_order(entry)

    def order(self, entry: ProcessEntry, number: int) -> Operation:
        """Takes an order from the reward at index `number`."""
        from maxwell.engine.inference.guest_abi import parse_order

        replies = self._model_set(entry).replies
        replies.check_no_stake(entry)
        stake = replies.check_reward(entry.config.rewards[number])
        self._withdrawals.check_stake(entry, stake)
        data = yield from self._call(entry, "order", 0, number=number)
        return msgspec.structs.asdict(parse_order(data)) | replies.order_fields(entry)

    def commit(self, entry: ProcessEntry, request: Commit) -> Operation:
        """Commits to a reply, and responds with whether it must be proved."""
        replies = self._model_set(entry).replies
        stake = replies.stake_due(entry, request.order, request.reply_tokens)
        yield from self._withdrawals.withdraw(entry, stake, "a stake")
        return replies.commit(entry, request.order, request.reply_tokens, stake)

    def infer(self, entry: ProcessEntry, request: Infer) -> Operation:
        """Runs a model and responds with its output, claim and proof."""
        from maxwell.engine.inference.guest_abi import parse_delivery

        models = self._terms_of(entry).models
        model = next((m for m in models if request.model in (m.name, m.digest)), None)
        if model is None and (not models or self.has_reply_order(entry)):
            why = "/v1/infer does not run transformers; compute the reply and call /v1/commit"
            raise ApiError("no_model", why)
        if model is None:
            names = ", ".join(m.name for m in models)
            raise ApiError("no_model", f"unknown model {request.model!r:.80}; use one of {names}")
        cost = next((cost for cost in model.tiers if cost.tier == request.tier), None)
        if cost is None:
            tiers = " or ".join(str(cost.tier) for cost in model.tiers)
            raise ApiError("invalid_request", f"model {model.name!r} runs at tier {tiers}")
        batch, excess = divmod(len(request.input), model.input_bytes)
        if excess or not batch:
            why = f"`input` must hold a multiple of {model.input_bytes // 2} 16-bit values"
            raise ApiError("invalid_request", why)
        if batch > model.batch_max:
            raise ApiError("too_large", f"batch of {batch} inputs exceeds {model.batch_max}")
        data = yield from self._call(
            entry,
            "infer",
            cost.fixed_uj + cost.item_uj * batch,
            number=-1 if request.order is None else request.order,
            tier=request.tier,
            model=model.digest,
            data=request.input,
        )
        result = parse_delivery(data, is_trusted=True)
        assert result is not None, "BUG: malformed inference response"
        return {"order": request.order, **msgspec.structs.asdict(result)}

    def deliver(self, entry: ProcessEntry, request: Deliver) -> Operation:
        """Submits an order's result for verification and payment."""
        from maxwell.engine.inference.guest_abi import pack_response, parse_paid
        from maxwell.engine.inference.reply_requests import REPLY_PROOF_BYTES_MAX

        terms, data = self._terms_of(entry), request.accumulators
        if not self.proof_rewards(entry):
            raise ApiError("no_reward", "the command has no proof reward")
        bytes_max, energy_uj = terms.deliver_bytes_max, terms.deliver_uj
        if self.has_reply_order(entry) or not terms.orders:  # `orders` has only ONNX rewards.
            if not request.proof:
                raise ApiError("invalid_request", "`proof` is required for a reply")
            data, bytes_max = request.proof, REPLY_PROOF_BYTES_MAX
            energy_uj = self._model_set(entry).terms.verify_reply_uj(len(data))
        elif data is None:
            data = pack_response(output=request.output, claim=request.claim, proof=request.proof)
        if len(data) > bytes_max:
            raise ApiError("too_large", f"delivery of {len(data):,} bytes exceeds {bytes_max:,}")
        response = yield from self._call(
            entry, "deliver", energy_uj, number=request.order, data=data
        )
        credits, output = parse_paid(response)
        return {"paid_credits": credits, "output": output}

    def forget(self, entry: ProcessEntry) -> None:
        self._terms.pop(entry.pid, None)

    def _model_set(self, entry: ProcessEntry) -> InferenceSubsystem:
        models = self._inferences.of(entry)
        assert models is not None, "BUG: inference call from a command without models"
        return models

    def _terms_of(self, entry: ProcessEntry) -> _Terms:
        if entry.pid not in self._terms:
            models = self._inferences.of(entry)
            terms = None if models is None else models.terms.for_process(entry)
            self._terms[entry.pid] = msgspec.convert(terms or {}, _Terms)
        return self._terms[entry.pid]

    def _call(
        self,
        entry: ProcessEntry,
        call: Literal["order", "infer", "deliver"],
        energy_uj: int,
        *,
        number: int,
        tier: int = 0,
        model: str = "",
        data: bytes = b"",
    ) -> Generator[None, None, bytes]:
        """Prepays `energy_uj` at the current price, rounded up, and waits for the response."""
        price_ppm = self._price_ppm()
        credits = -(-energy_uj * price_ppm // PPM)
        yield from self._withdrawals.withdraw(entry, credits, "a prepayment")
        event = InferenceRequested(
            pid=entry.pid,
            id=0,  # The server allows one call per command at a time.
            credits=credits,
            price_ppm=price_ppm,
            call=call,
            number=number,
            tier=tier,
            model=model,
            data=data,
        )
        responses: list[InferenceResponse] = []
        self._model_set(entry).submit(entry, event, responses.append)
        while not responses:
            yield
        if responses[0].errno:
            code, message = _ERRORS[responses[0].errno]
            raise ApiError(code, responses[0].why or message)
        return responses[0].data
