"""Applies a call's discounts, and takes back those that the provider rejects."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar

from msgspec.structs import replace

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from maxwell.gateway.worker.calls.request_changes import Needs
    from maxwell.gateway.worker.protocols.base import Usage
    from maxwell.records.model_bill import CallRecord


class CallDiscount(ABC):
    """An optional change that makes one call cheaper.

    Attributes:
        words: the lower-case words by which a provider's error names the change.
        is_active: whether the next request has the change.
    """

    words: ClassVar[tuple[str, ...]] = ()
    is_active: bool = True

    @abstractmethod
    def change(self, needs: Needs) -> Needs:
        """Adds the change to the settings of a request."""

    @abstractmethod
    def on_rejected(self) -> None:
        """Remembers that the provider has accepted the request only without the change."""

    @abstractmethod
    def on_usage(
        self, usage: Usage, record: CallRecord, price: Callable[[Usage], CallRecord]
    ) -> CallRecord:
        """Adds the saving or loss to the record of a reply, even if the change was taken back."""


class CallDiscounts:
    """The discounts of one call, over all of its attempts."""

    def __init__(self, discounts: Sequence[CallDiscount] = ()) -> None:
        self._discounts = discounts
        self._withdrawn: list[CallDiscount] = []

    def change(self, needs: Needs) -> Needs:
        """Adds the active changes to the settings of a request."""
        for discount in self._discounts:
            if discount.is_active:
                needs = discount.change(needs)
        return needs

    def withdraw(self, error: str, *, must_be_named: bool) -> bool:
        """Takes back the changes that an error names, or else all. Returns whether it found any."""
        active = [one for one in self._discounts if one.is_active]
        named = [one for one in active if any(word in error for word in one.words)]
        suspects = named if named or must_be_named else active
        for discount in suspects:
            discount.is_active = False
        self._withdrawn += suspects
        return bool(suspects)

    def restore(self) -> None:
        """Makes the withdrawn changes again, because the rejection had another cause."""
        while self._withdrawn:
            self._withdrawn.pop().is_active = True

    def on_accepted(self) -> None:
        """Concludes that the withdrawn changes caused the rejection."""
        while self._withdrawn:
            self._withdrawn.pop().on_rejected()

    def on_usage(
        self, usage: Usage, record: CallRecord, price: Callable[[Usage], CallRecord]
    ) -> CallRecord:
        """Adds the savings and losses to the record of a reply. `price` ignores a stated cost."""
        for discount in self._discounts:
            with suppress(ValueError):  # Only the provider knows the price of its fallback model.
                record = discount.on_usage(usage, record, price)
        return record


def with_cache(usage: Usage, read: int, written: int) -> Usage:
    """Returns the same usage with other cache reads and writes."""
    passes: list[tuple[str, dict[str, int]]] = []
    for model, counts in usage.passes:
        plain = {name: count for name, count in counts.items() if not name.startswith("cache_")}
        passes.append((model, plain | {"cache_read_tokens": read, "cache_write_tokens": written}))
    return replace(usage, passes=passes)
