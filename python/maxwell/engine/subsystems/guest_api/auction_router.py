"""Runs the guest API requests of commands in a fleet or on a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.subsystems.guest_api import messages
from maxwell.engine.subsystems.guest_api.bids import GuestBids
from maxwell.engine.subsystems.guest_api.inference import GuestInference
from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.engine.subsystems.guest_api.results import GuestResults
from maxwell.engine.subsystems.guest_api.routes import REPLY_PROOF_BODY_BYTES_MAX, Router
from maxwell.engine.subsystems.guest_api.streams import GuestStreams
from maxwell.engine.subsystems.guest_api.withdrawals import Withdrawals

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.guest_api.messages import Json, Operation, Request
    from maxwell.engine.subsystems.model_sets import ModelSets
    from maxwell.engine.subsystems.prediction_scoring import PredictionSubsystem


class AuctionRouter(Router):
    """Adds bids, rewards and inference to the requests that `Router` supports.

    Args:
        reserve_ppm: the node's configured minimum bid.
        price_ppm: returns the mean price of recent time slices.
        minimum_bid_ppm: returns the lowest fixed bid that can currently win a time slice.
    """

    def __init__(
        self,
        engine: EngineContext,
        *,
        reserve_ppm: int,
        predictions: PredictionSubsystem,
        inferences: ModelSets,
        price_ppm: Callable[[], int],
        minimum_bid_ppm: Callable[[], int],
    ) -> None:
        super().__init__(engine)
        self._price_ppm = price_ppm
        self.withdrawals = Withdrawals(engine)
        self.results = GuestResults(engine, predictions, self.withdrawals)
        self._streams = GuestStreams(engine, predictions, self.withdrawals)
        self._bids = GuestBids(engine, reserve_ppm, minimum_bid_ppm)
        self._inference = GuestInference(inferences, self.withdrawals, price_ppm)

    def _market_fields(self, entry: ProcessEntry) -> Json:
        rewards: list[Json] = [
            {"name": _short_name(name), "type": kind}
            for name, kind in zip(entry.config.rewards, self._reward_types(entry), strict=True)
        ]
        for number, stream in self._engine.economy.questions.asked(entry.pid):
            alphabet = stream.options.alphabet or range(256)
            rewards[number] |= {"alphabet": list(alphabet), "chunk": stream.options.chunk}
        return {
            "price_ppm": self._price_ppm(),
            "bid_ppm": self._engine.settle(entry).bid_ppm,
            "minimum_bid_ppm": self._bids.minimum_ppm(),
            "rewards": rewards,
            "models": self._inference.models(entry),
        }

    def _run(self, entry: ProcessEntry, request: Request) -> Operation:
        match request:
            case messages.SetBid():
                return self._bids.set(entry, request)
            case messages.ReportResults():
                return (yield from self.results.report(entry, request))
            case messages.Believe():
                number = self._find_reward(entry, "stream", request.reward)
                return (yield from self._streams.believe(entry, number, request.probabilities))
            case messages.Observe():
                number = self._find_reward(entry, "stream", request.reward)
                return self._streams.observe(entry, number)
            case messages.TakeOrder():
                number = self._find_reward(entry, "proof", request.reward)
                return (yield from self._inference.order(entry, number))
            case messages.Infer():
                return (yield from self._inference.infer(entry, request))
            case messages.Commit():
                return (yield from self._inference.commit(entry, request))
            case messages.Deliver():
                return (yield from self._inference.deliver(entry, request))
            case _:
                raise AssertionError(f"BUG: no operation for {type(request).__name__}")

    def _reward_types(self, entry: ProcessEntry) -> list[str]:
        questions = self._engine.economy.questions
        predicates = {predicate.name for predicate in questions.predicates}
        types = ["predicate" if name in predicates else "result" for name in entry.config.rewards]
        for number, _ in questions.asked(entry.pid):
            types[number] = "stream"
        for number in self._inference.proof_rewards(entry):
            types[number] = "proof"
        return types

    def _find_reward(self, entry: ProcessEntry, kind: str, wanted: str | None) -> int:
        """Returns the index of the named reward, or of the command's first reward of that kind."""
        for number, found in enumerate(self._reward_types(entry)):
            if found == kind and wanted in (None, _short_name(entry.config.rewards[number])):
                return number
        named = "" if wanted is None else f" named {wanted!r:.80}"
        raise ApiError("no_reward", f"the command has no {kind} reward{named}")

    def require_models(self, entry: ProcessEntry) -> None:
        if not (self._inference.models(entry) or self._inference.proof_rewards(entry)):
            raise ApiError("no_model", "the command has no ONNX model and no proof reward")

    def inference_bytes_max(self, entry: ProcessEntry) -> int:
        if self._inference.has_reply_order(entry):
            return REPLY_PROOF_BODY_BYTES_MAX
        return super().inference_bytes_max(entry)

    def poll(self) -> None:
        self.results.poll()

    def on_epoch(self) -> None:
        self._bids.restore_pauses()

    def before_exit(self, entry: ProcessEntry) -> None:
        self.results.before_exit(entry)
        self.withdrawals.cancel(entry)
        self._streams.before_exit(entry)
        self._bids.forget(entry)
        self._inference.forget(entry)


def _short_name(reward: str) -> str:
    """Removes the prefix that a daemon gives to the rewards in its configuration file."""
    return reward.removeprefix("node:")
