"""How the energy of a model call was determined.

Code branches on a record's `energy_kind`. Its `energy_source` is a description for people, and can
quote the user's tariff file.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.records.model_bill import ModelBill

EnergyKind: TypeAlias = Literal[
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


def kind_of_old_record(energy_source: str) -> EnergyKind:
    """Returns the kind of a record from Maxwell 0.4.0 or earlier, which has only the description.

    These are the texts of those releases. A 0.4.0 peer drops the kind from the bills that it
    rewrites, so today's descriptions must keep them while such peers are supported.
    """
    if energy_source.startswith("server CPU time at "):
        has_gpu = "plus GPU energy above idle" in energy_source
        return "server_cpu_gpu" if has_gpu else "server_cpu"
    if energy_source.startswith("default estimate"):
        return "default_estimate"
    if re.match(r"ecologits \S+, ±", energy_source):
        return "output_estimate"
    if energy_source.startswith("ecologits "):
        return "published_estimate"
    return "tariff"
