"""Determines which models a process may run, and what it must prepay for each inference call.

A prepayment is a multiple of the estimated energy. `inference_jobs` explains orders and tiers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.driver import capabilities_of
from maxwell.engine.inference.cpu_estimates import RESERVE_FACTOR, verify_reply_ns
from maxwell.engine.inference.guest_abi import (
    CALL_BYTES_MAX,
    ORDER_HEAD_BYTES,
    TIER_NUMBERS,
    delivery_bytes_max,
)
from maxwell.engine.inference.memory_estimates import job_bytes
from maxwell.engine.inference.model_loader import RunModel
from maxwell.engine.inference.transformer_loader import RunTransformer
from maxwell.errors import ConfigError
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config import ProcessConfig
    from maxwell.energy import EnergyModel
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.engine.inference.orders import OrderBook

TIMEOUT_NS: Final = 60_000_000_000
CALL_NS_MAX: Final = 30_000_000_000
"""Limit on a call's estimated CPU time. Larger batches are rejected."""


class InferenceTerms:
    """Computes each process's inference limits and prepayments."""

    def __init__(
        self,
        models: Mapping[str, RunModel | RunTransformer],
        orders: OrderBook,
        energy: EnergyModel,
    ) -> None:
        self._models = models
        self._orders = orders
        self._energy = energy

    def check_workload(self, process: ProcessConfig) -> None:
        """Raises `ConfigError` (MX1757) if a Wasm module would use a transformer."""
        if capabilities_of(process).model_gateway:
            return
        rewarded = map(self._orders.model_of, process.rewards)
        for model in (*map(self._models.get, process.models), *rewarded):
            if isinstance(model, RunTransformer):
                raise ConfigError(
                    f"process {process.name!r}: model {model.name!r} is a transformer, which Wasm "
                    "modules cannot use through maxwell_infer or maxwell_order",
                    code="MX1757",
                    hint="use a Linux command; see `maxwell docs guides/proofs`",
                )

    def reply_rewards(self, entry: ProcessEntry) -> list[int]:
        """Returns the indexes of a process's rewards that pay for replies."""
        models = enumerate(map(self._orders.model_of, entry.config.rewards))
        return [number for number, model in models if isinstance(model, RunTransformer)]

    def verify_reply_uj(self, proof_bytes: int) -> int:
        """Returns the prepayment for verifying the proof of a reply."""
        return self._reserve_uj(verify_reply_ns(proof_bytes))

    def for_process(self, entry: ProcessEntry) -> Message | None:
        """Returns a process's ONNX models, limits and prepayments; None if it has no such models.

        Raises:
            ConfigError: MX1731 if an order exceeds the per-call limits.
        """
        listed = (self._models[name] for name in entry.config.models)
        models = [model for model in listed if isinstance(model, RunModel)]
        orders: list[Message] = []
        deliver_uj = deliver_bytes = 0
        for number, reward in enumerate(entry.config.rewards):
            model = self._orders.model_of(reward)
            if not isinstance(model, RunModel):
                continue
            batch, tier = self._orders.batch_of(reward), self._orders.tier_of(reward)
            length = ORDER_HEAD_BYTES + 2 * model.shapes.input_cells * batch
            orders.append({"reward": number, "bytes": length})
            models.append(model)
            deliver_uj = max(deliver_uj, self._reserve_uj(model.shapes.check_ns(tier, batch)))
            longest = delivery_bytes_max(
                output_cells=model.shapes.output_cells, sums=model.shapes.sums, batch=batch
            )
            deliver_bytes = max(deliver_bytes, longest)
            if max(length, longest) > CALL_BYTES_MAX or batch > batch_max(model):
                raise ConfigError(
                    f"reward {reward!r}: batch size {batch} exceeds the per-call limits",
                    code="MX1731",
                    hint=f"reduce batch; a call is limited to {CALL_BYTES_MAX:,} bytes of data, "
                    f"{CALL_NS_MAX // 10**9} s of CPU time and "
                    f"{model.job_bytes_max >> 20:,} MiB of memory for its proof",
                )
        if not models:
            return None
        return {
            "models": [self._model_terms(model) for model in {m.name: m for m in models}.values()],
            "orders": orders,
            "deliver_uj": deliver_uj,
            "deliver_bytes_max": deliver_bytes,
            "timeout_ns": TIMEOUT_NS,
        }

    def _model_terms(self, model: RunModel) -> Message:
        tiers = [Tier.HOST, Tier.ZERO_KNOWLEDGE if model.hiding else Tier.SUCCINCT]
        terms: list[Message] = []
        for tier in tiers:
            fixed_uj = self._reserve_uj(model.shapes.infer_ns(tier, 0))
            one_uj = self._reserve_uj(model.shapes.infer_ns(tier, 1))
            terms.append(
                {
                    "tier": TIER_NUMBERS[tier],
                    "fixed_uj": fixed_uj,
                    # Round up so that the prepayment covers any batch size.
                    "item_uj": one_uj - fixed_uj + 1,
                }
            )
        return {
            "name": model.name,
            "digest": model.digest,
            "input_bytes": 2 * model.shapes.input_cells,
            "batch_max": batch_max(model),
            "tiers": terms,
        }

    def _reserve_uj(self, cpu_ns: int) -> int:
        return self._energy.cpu_energy_uj(RESERVE_FACTOR * cpu_ns) + 1


def batch_max(model: RunModel) -> int:
    """Returns a batch limit that satisfies the configured, size, time and memory limits."""
    shapes = model.shapes
    batch = min(
        model.batch_max, CALL_BYTES_MAX // (2 * max(shapes.input_cells, shapes.output_cells))
    )
    tier = Tier.ZERO_KNOWLEDGE if model.hiding else Tier.SUCCINCT
    while batch and (
        shapes.infer_ns(tier, batch) > CALL_NS_MAX
        or job_bytes(
            model.network.proof_model, batch, openings=model.openings, security=model.security
        )
        > model.job_bytes_max
    ):
        batch //= 2
    return batch
