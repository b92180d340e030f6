"""How the energy of a model call was determined.

Code branches on a record's `energy_kind`. Its `energy_source` is a description for people, and can
quote the user's tariff file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.records.model_bill import ModelBill

type EnergyKind = Literal[
    "",  # The energy is unknown.
    "tariff",  # Stated rates: the tariff file's, or the upper bound for a probe.
    "published_estimate",  # EcoLogits' figures for the model, plus its input.
    "output_estimate",  # The same without the input. Only earlier releases used it.
    "default_estimate",  # Nothing is known about the model.
    "server_cpu",  # The metered CPU time of a local model server.
    "server_cpu_gpu",  # The same, plus the energy of the server's cards.
]

UNCERTAINTY_FACTORS: Final[dict[EnergyKind, int]] = {
    # The largest ratio between a listed model's estimate and a published figure for it.
    "published_estimate": 7,
    # The default is the geometric middle of current hosted models, which span this factor each way.
    "default_estimate": 20,
}


def is_local_server(kind: EnergyKind) -> bool:
    """Returns whether energy was metered at a local model server."""
    return kind in ("server_cpu", "server_cpu_gpu")


def rests_on_default(models: Iterable[ModelBill], energy_uj: int) -> bool:
    """Returns whether the error of default estimates could double an energy that includes them.

    The default ignores a model's size, so such an energy must not be ranked.
    """
    default_uj = sum(model.energy_uj for model in models if model.energy_kind == "default_estimate")
    return default_uj * UNCERTAINTY_FACTORS["default_estimate"] > energy_uj
