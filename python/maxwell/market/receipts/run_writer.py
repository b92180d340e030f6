"""Writes a run's receipts: a hash chain per process, signed batches and a final summary.

`benches/receipts.py` measures about 20 µs per receipt and 100 µs per batch (one signature and one
write). One batch is signed per interval, called the settlement epoch. The interval is longer for
larger fleets, which limits the average rate to `RECEIPTS_PER_S` and the cost to under 0.1% of one
core. See docs/reference/receipts.md.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.market.receipts.chain import ReceiptChain
from maxwell.market.receipts.fields import CREDITS
from maxwell.market.receipts.log_segment_signatures import add_credits, zero_totals
from maxwell.market.receipts.merkle import merkle_root
from maxwell.market.receipts.statements import Batch, ChainHead, Summary
from maxwell.market.receipts.store import BATCH_RECEIPTS_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.market.receipts.cose import Signer
    from maxwell.market.receipts.receipt import Identity
    from maxwell.market.receipts.statements import Opening
    from maxwell.market.receipts.store import ReceiptFile

EPOCH_NS: Final = 1_000_000_000
"""Minimum interval between periodic batches of receipts (a settlement epoch)."""
RECEIPTS_PER_S: Final = 32
"""Maximum average receipt rate. With 1,000 processes, a settlement epoch lasts 32 s."""


class Totals(msgspec.Struct, frozen=True, kw_only=True):
    """The ledger and energy meter totals at the end of a run."""

    credits: dict[str, int]
    energy: dict[str, int]
    provenance: str
    conserved: bool
    interrupted: bool
    ended_ns: int


class RunReceiptWriter:
    """Writes and signs one run's receipts. Deterministic for a given key and opening statement."""

    def __init__(self, file: ReceiptFile, signer: Signer, opening: Opening) -> None:
        self._file = file
        self._signer = signer
        self._opening = opening
        statement = signer.sign(opening.encoded())
        self.run_id: Final = sha256(statement).digest()
        self._last = self.run_id
        self._chains: dict[int, ReceiptChain] = {}
        self._credits: dict[int, Mapping[int, int | str]] = {}
        """The credit fields of each process's latest receipt."""
        self._pending: list[bytes] = []
        self._leaves: list[bytes] = []
        self._batches = 0
        self._receipts = 0
        self._epoch_ns = 0
        file.append(statement, ())

    def is_due(self, t_ns: int, processes: int) -> bool:
        """Returns whether the next batch of receipts is due, and if so restarts the interval.

        Args:
            t_ns: the time on the run's clock.
            processes: the number of live processes.
        """
        if t_ns < self._epoch_ns + EPOCH_NS * max(1, -(-processes // RECEIPTS_PER_S)):
            return False
        self._epoch_ns = t_ns - t_ns % EPOCH_NS
        return True

    def has_chain(self, process: int) -> bool:
        return process in self._chains

    def start_chain(self, identity: Identity, born_ns: int) -> None:
        chain = ReceiptChain(identity.encoded(), born_ns, head=self.run_id)
        self._chains[identity.process] = chain

    def add(
        self,
        process: int,
        t_ns: int,
        figures: Mapping[int, Mapping[int, int | str]],
        *,
        ending: str | None = None,
    ) -> None:
        """Appends a receipt to a process's chain. The next `seal` signs it.

        Args:
            process: a process registered with `start_chain`.
            t_ns: the time on the run's clock.
            figures: values by component and field key, in ascending key order.
            ending: the process's outcome, if this is its final receipt.
        """
        chain = self._chains[process]
        self._pending.append(chain.append(self.run_id, t_ns, figures, ending))
        self._credits[process] = figures[CREDITS.key]
        self._leaves.append(chain.head)
        if len(self._pending) >= BATCH_RECEIPTS_MAX:
            self.seal(t_ns)

    def seal(self, t_ns: int) -> None:
        """Signs the pending receipts and writes them as one batch."""
        if not self._pending:
            return
        batch = Batch(
            run_id=self.run_id,
            number=self._batches,
            previous=self._last,
            t_ns=t_ns,
            size=len(self._pending),
            root=merkle_root(self._leaves),
        )
        statement = self._signer.sign(batch.encoded())
        self._last = sha256(statement).digest()
        self._batches += 1
        self._receipts += len(self._pending)
        self._file.append(statement, self._pending)
        self._pending, self._leaves = [], []

    def summary(self, totals: Totals, *, report_hash: bytes, events_hash: bytes | None) -> bytes:
        """Returns the signed summary; call after the last `seal`."""
        sums = zero_totals()
        for credits in self._credits.values():
            add_credits(sums, {CREDITS.key: credits})
        summary = Summary(
            run_id=self.run_id,
            public_key=self._signer.public_key,
            seed=self._opening.seed,
            fleet_hash=self._opening.fleet_hash,
            batches=self._batches,
            last=self._last,
            receipts=self._receipts,
            heads=tuple(
                ChainHead(process, chain.count, chain.head)
                for process, chain in sorted(self._chains.items())
            ),
            credits=totals.credits,
            energy=totals.energy,
            provenance=totals.provenance,
            sums=sums,
            conserved=totals.conserved,
            interrupted=totals.interrupted,
            ended_ns=totals.ended_ns,
            lost_batches=self._file.lost,
            report_hash=report_hash,
            events_hash=events_hash,
        )
        return self._signer.sign(summary.encoded())
