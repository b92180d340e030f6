"""A price list in memory, parsed by `genai-prices`."""

from __future__ import annotations

import json
import re
import warnings
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from functools import cache
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Final

import genai_prices
from genai_prices.data_snapshot import DataSnapshot, get_snapshot
from genai_prices.types import ModelPrice, StartDateConstraint

from maxwell.gateway.shared.price_list.pattern_cost import check_patterns
from maxwell.records.model_bill import OLD_PRICES_LABEL, PRICE_AGE_DAYS_MAX, labelled_cost

if TYPE_CHECKING:
    from collections.abc import Iterator

    from genai_prices.types import ModelInfo, Provider

    from maxwell.gateway.shared.price_list.storage import StoredList

_DATE: Final = re.compile(r"20\d\d-\d\d-\d\d")
_WEEK: Final = timedelta(days=7)


@dataclass(frozen=True)
class PriceList:
    """The published prices of all providers.

    Attributes:
        name: identifies the content, by the package's version or by a digest.
        dated: the day until which the list is known to have been current.
        labels: notes for the bill.
    """

    snapshot: DataSnapshot = field(compare=False, repr=False)
    name: str
    dated: date
    labels: tuple[str, ...] = ()

    @property
    def source(self) -> str:
        """How a bill names the list."""
        return labelled_cost(f"{self.name} of {self.dated}", self.labels)

    def on_day(self, today: date) -> PriceList:
        """Returns the list with a label if it is old by then."""
        is_old = (today - self.dated).days > PRICE_AGE_DAYS_MAX
        return replace(self, labels=(*self.labels, OLD_PRICES_LABEL)) if is_old else self

    def models(self) -> dict[str, ModelInfo]:
        """Returns every model by `PROVIDER/MODEL`."""
        providers = self.snapshot.providers
        return {f"{one.id}/{model.id}": model for one in providers for model in one.models}


@cache
def package_version() -> str:
    """Returns the installed version of `genai-prices`."""
    return version("genai-prices")


@cache
def package_list() -> PriceList:
    """Returns the list inside the installed `genai-prices`."""
    snapshot = get_snapshot()
    installed = datetime.fromtimestamp(Path(genai_prices.__file__).stat().st_ctime, UTC).date()
    dated = min(last_edit(snapshot.providers) or installed, installed)
    return PriceList(snapshot, f"genai-prices {package_version()}", dated)


def parse_list(stored: StoredList) -> PriceList:
    """Parses a list. It does not become the package's global one, so calls can keep an older one.

    Raises:
        ValueError: the installed `genai-prices` cannot read it, or a pattern could delay calls.
    """
    text = bytes(stored.providers)
    try:
        providers = parse_providers(json.loads(text))
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    check_patterns(providers)
    dated = stored.fetched or last_edit(providers) or package_list().dated
    name = f"genai-prices list {sha256(text).hexdigest()[:8]}"
    return PriceList(DataSnapshot(providers, from_auto_update=False), name, dated)


def parse_providers(entries: object) -> list[Provider]:
    """Parses the decoded JSON of a list, or raises `ValueError`."""
    try:
        # The package's public way to parse a list is to download it, with no limit on its size.
        from genai_prices.types import _providers_from_raw  # pyright: ignore[reportPrivateUsage]

        with warnings.catch_warnings(action="ignore"):  # They concern extractors, which go unused.
            return _providers_from_raw(entries)
    except (ImportError, TypeError, AssertionError, StopIteration, RecursionError) as error:
        raise ValueError(f"genai-prices {package_version()} cannot read it: {error!r}") from error


def standard_prices(model: ModelInfo) -> list[ModelPrice]:
    """Returns a model's prices at the standard tier, for every period."""
    if isinstance(model.prices, ModelPrice):
        return [model.prices]
    return [period.prices for period in model.prices]


def last_edit(providers: list[Provider]) -> date | None:
    """Estimates when a list was last edited, because it states no date of its own.

    Its entries say when their prices were checked or changed, on several days of most weeks. They
    also announce future changes, but those dates are isolated. So the result is the latest date
    that has two others in the week before it. If none has, it is the median date.
    """
    days = sorted({day for provider in providers for day in _dates(provider)})
    recent = (last for first, last in zip(days, days[2:], strict=False) if last - first <= _WEEK)
    return max(recent, default=days[len(days) // 2] if days else None)


def _dates(provider: Provider) -> Iterator[date]:
    comments = (one.price_comments or "" for one in (provider, *provider.models))
    for text in set(_DATE.findall(" ".join(comments))):
        with suppress(ValueError):
            yield date.fromisoformat(text)
    for model in provider.models:
        for period in () if isinstance(model.prices, ModelPrice) else model.prices:
            if isinstance(period.constraint, StartDateConstraint):
                yield period.constraint.start_date
