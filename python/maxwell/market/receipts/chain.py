"""The hash chain of one process's receipts, used by the run and daemon receipt writers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.market.receipts.merkle import leaf_hash
from maxwell.market.receipts.receipt import encode_receipt

if TYPE_CHECKING:
    from collections.abc import Mapping


class ReceiptChain(msgspec.Struct):
    """The latest state of one process's receipt hash chain, including unsigned receipts."""

    identity: bytes
    """The output of `Identity.encoded`."""
    to_ns: int
    """The end of the period that the chain covers."""
    head: bytes = b""
    """Leaf hash of the latest receipt; empty if there is none yet."""
    count: int = 0

    def append(
        self,
        run_id: bytes,
        t_ns: int,
        figures: Mapping[int, Mapping[int, int | str]],
        ending: str | None,
    ) -> bytes:
        """Creates the next receipt, adds it to the chain and returns its encoding.

        Each receipt contains the hash of the previous receipt. The first contains `run_id` instead.
        """
        to_ns = max(t_ns, self.to_ns)
        receipt = encode_receipt(
            self.identity,
            number=self.count,
            previous=self.head or run_id,
            from_ns=self.to_ns,
            to_ns=to_ns,
            ending=ending,
            figures=figures,
        )
        self.head = leaf_hash(receipt)
        self.count += 1
        self.to_ns = to_ns
        return receipt
