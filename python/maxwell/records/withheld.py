"""The parts of a batch that a shared copy or a page withholds."""

from __future__ import annotations

from typing import Annotated

import msgspec


class Withheld(msgspec.Struct, frozen=True, kw_only=True):
    """The judge's parts that are missing.

    Attributes:
        columns: the judge-only columns.
        has_judge: whether the judge's output and model calls are.
        list_columns: if a copy withholds `columns`, all those of the batch, in order.
        list_sha256: then the digest of the whole list, which its score signs.
    """

    columns: tuple[str, ...] = ()
    has_judge: bool = False
    list_columns: tuple[str, ...] = ()
    list_sha256: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{64})?\Z")] = ""

    @property
    def text(self) -> str:
        """Names them for people; empty if nothing is missing."""
        parts = ["the judge's output and model calls"] if self.has_judge else []
        if self.columns:
            noun = "column" if len(self.columns) == 1 else "columns"
            parts.insert(0, f"the judge-only {noun} {', '.join(map(repr, self.columns))}")
        return ", and ".join(parts)
