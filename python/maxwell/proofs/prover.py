"""Commits to a model's weights and proves its inferences.

`Model._registered` is the native commitment. A hiding model also has `_hidden`: that commitment's
secret seed, its history (*lineage*) and the counter of its limited uses (*openings*). The counter
is in memory until `save` moves it to a file in `_store`. Each proof spends an opening beforehand,
and `refresh` replaces both `_hidden` and `_registered`, so all three hold `_lock` for those steps.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.errors import ProofError
from maxwell.proofs import native_backend, semantics
from maxwell.proofs.commitment_refresh import refresh_commitment
from maxwell.proofs.html_table import html_table
from maxwell.proofs.importer import Network, load_onnx
from maxwell.proofs.input_commitment_secret import InputOpening
from maxwell.proofs.model import BATCH_MAX
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.openings import TOTAL_DEFAULT, format_proofs_left, opened_before, proofs_left
from maxwell.proofs.profiles import SECURITY_DEFAULT, check_security
from maxwell.proofs.proof import Proof
from maxwell.proofs.quantisation_calibration import Options
from maxwell.proofs.weight_commitment_state import HidingCommitment, encode_lineage, first_header

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from maxwell._native import ProofModel as Registered
    from maxwell.proofs.weight_commitment_state import Lineage


class Model:
    """A network with a commitment to its weights, identified by a digest.

    Args:
        network: Network to register. Import it with `Options(hiding=True)` for a hiding model.
        hiding: Whether proofs hide weights and activations (tier T4). A hiding model has a secret
            seed and a limited number of proofs; `save` persists the seed and the count.
        openings: Allowed uses of each commitment to secret weights. Two are reserved for refreshes.
        security: 100 or 128 bits. A false statement is accepted with probability at most
            2^-security. Each level produces a different digest.

    Raises:
        ProofError: MX1703 if the security level is unsupported.
    """

    def __init__(
        self,
        network: Network,
        *,
        hiding: bool = False,
        openings: int = TOTAL_DEFAULT,
        security: int = SECURITY_DEFAULT,
    ) -> None:
        check_security(security)
        self._initialize(network, HidingCommitment.new(openings) if hiding else None, security)

    def _initialize(self, network: Network, hidden: HidingCommitment | None, security: int) -> None:
        self.network = network
        self.security = security
        self._hidden = hidden
        self._store: ModelStore | None = None
        # Keeps the opening counter and the commitment consistent.
        self._lock = threading.RLock()
        self._registered = self._commit(hidden)

    def _commit(self, hidden: HidingCommitment | None) -> Registered:
        if hidden is None:
            return native_backend.register(self.network.proof_model, security=self.security)
        return native_backend.register(
            self.network.proof_model,
            seed=hidden.seed,
            openings=hidden.openings.total,
            security=self.security,
            opened=opened_before(hidden.openings),
        )

    @classmethod
    def from_onnx(
        cls,
        path: str | Path,
        *,
        calibration: NDArray[np.floating] | None = None,
        options: Options | None = None,
        hiding: bool = False,
        openings: int = TOTAL_DEFAULT,
        security: int = SECURITY_DEFAULT,
    ) -> Model:
        """Imports an ONNX file (`maxwell.proofs.load_onnx`) and registers it."""
        check_security(security)
        if hiding:
            options = replace(options or Options(), hiding=True)
        network = load_onnx(path, calibration=calibration, options=options)
        return cls(network, hiding=hiding, openings=openings, security=security)

    @classmethod
    def stored(cls, digest: str, store: ModelStore | None = None) -> Model:
        """Loads a stored model, including the seed and use counter if its weights are secret.

        Raises:
            ProofError: MX1707 if the model is not found; MX1715 if it does not match its digest.
        """
        model_store = ModelStore() if store is None else store
        model = cls.__new__(cls)
        hides = model_store.about(digest).hiding
        hidden, header = (
            HidingCommitment.load(model_store.folder / digest) if hides else (None, b"")
        )
        model._initialize(model_store.load(digest), hidden, model_store.security(digest))
        model._store = model_store
        if model.digest != digest or (hides and model.header != header):
            raise ProofError(
                f"the weights of stored model {digest[:16]}… do not match its digest",
                code="MX1715",
                hint="remove the model's directory and register the model again",
            )
        return model

    @property
    def hiding(self) -> bool:
        """Whether this model's proofs hide its weights."""
        return self._hidden is not None

    @property
    def openings(self) -> int:
        """How many proofs and refreshes one weight commitment allows; 0 for public weights."""
        return 0 if self._hidden is None else self._hidden.openings.total

    @property
    def proofs_left(self) -> int | None:
        """Proofs left until the hidden weights need a new commitment; None for public weights."""
        return None if self._hidden is None else proofs_left(self._hidden.openings)

    @property
    def digest(self) -> str:
        """The hexadecimal model digest that proofs are verified against. Unchanged by `refresh`."""
        lineage = () if self._hidden is None else self._hidden.lineage
        return native_backend.digest(first_header(lineage, self.header)).hex()

    @property
    def header(self) -> bytes:
        """The public header of the current commitment, which verifiers need."""
        return self._registered.header

    @property
    def headers(self) -> tuple[bytes, ...]:
        """The headers of all the model's commitments, newest first."""
        lineage = () if self._hidden is None else self._hidden.lineage
        return (self.header, *(header for header, _ in reversed(lineage)))

    def save(self, store: ModelStore | None = None) -> Path:
        """Saves the model to the store. A hiding model and its seed get owner-only permissions.

        Raises:
            ProofError: MX1715 if the directory is not writable, or if a hiding model is already in
                another store or was refreshed before being saved. Its openings must be counted in
                one place, starting from the first commitment.
        """
        model_store = ModelStore() if store is None else store
        with self._lock:
            if self._hidden is not None:
                if (
                    self._store is not None
                    and self._store.folder.resolve() != model_store.folder.resolve()
                ):
                    raise ProofError(
                        f"the model is already stored in {self._store.folder}; a copy with a "
                        "separate opening counter could leak its weights",
                        code="MX1715",
                        hint="register the ONNX file in the other store, where it will get a "
                        "different digest",
                    )
                if self._store is None and self._hidden.lineage:
                    raise ProofError(
                        "the model was refreshed before it was saved",
                        code="MX1715",
                        hint="save the model before refreshing it",
                    )
            directory = model_store.add(
                self.network, self.header, self.digest, hiding=self.hiding, hidden=self._hidden
            )
            if self._hidden is not None and self._store is None:
                self._hidden, _ = HidingCommitment.load(directory)
                self._store = model_store
            return directory

    def refresh(self, *, keep_last: bool = False) -> None:
        """Commits to the weights again with fresh randomness, keeping the same digest.

        Proving that both commitments hold the same weights spends one of the limited uses
        (openings) of each commitment. A failed refresh still spends an opening of the old
        commitment.

        Args:
            keep_last: Fail instead of using the last opening. Set this for automatic refreshes, so
                that repeated failures on a full disk cannot make the model unusable.

        Raises:
            ProofError: MX1700 for a non-hiding model; MX1716 if no openings are left or the refresh
                limit is reached; MX1715 if the store is not writable or another process refreshed
                the model first.
        """
        with self._lock:
            self._hidden, self._registered = refresh_commitment(
                self._hidden,
                self._registered,
                commit=self._commit,
                directory=None if self._store is None else self._store.folder / self.digest,
                keep_last=keep_last,
            )

    def run_ints(self, x: NDArray[np.int16]) -> NDArray[np.int16]:
        """Runs the model natively on quantised input (batch axis first), without a proof.

        Raises:
            ProofError: MX1705 if the input is invalid.
        """
        return native_backend.run(self._registered, x, self.network.proof_model.output_shape)

    def prove(
        self, x: NDArray[np.generic], *, context: bytes = b"", hide_input: bool = False
    ) -> Proof:
        """Runs the model on an input and proves the result.

        Args:
            x: One input or a batch; see `Network.to_ints`.
            context: Bytes to bind the proof to, such as `Claim.digest()`.
            hide_input: Replace the input in the proof with a commitment. The proof's `opening` is
                then the secret needed to check an input against it.

        Raises:
            ProofError: MX1705 if the input is invalid, MX1716 if a hiding model has no proofs left,
                or MX1717 if the model cannot hide its input.
        """
        return self.prove_ints(self.network.to_ints(x), context=context, hide_input=hide_input)

    def prove_ints(
        self, ints: NDArray[np.int16], *, context: bytes = b"", hide_input: bool = False
    ) -> Proof:
        """Like `prove`, but takes quantised input of shape `(batch, *input_shape)`."""
        model = self.network.proof_model
        lineage: Lineage = ()
        if hide_input:
            self.check_hides_input()
        if not 1 <= len(ints) <= BATCH_MAX:
            raise ProofError(
                f"invalid batch size {len(ints)}: expected 1 to {BATCH_MAX}", code="MX1705"
            )
        semantics.check_input(model, ints)
        with self._lock:
            if self._hidden is not None:
                self._hidden.spend_for_proof()
                lineage = self._hidden.lineage
            registered = self._registered
        if hide_input:
            data, output, commitment, seed = native_backend.prove_hidden_input(
                registered, ints, context
            )
            opening = InputOpening(commitment=commitment, batch=len(ints), seed=seed)
        else:
            y, data = native_backend.prove(registered, ints, model.output_shape, context)
            output, commitment, opening = native_backend.to_bytes(y), b"", None
        return Proof(
            header=registered.header,
            input=b"" if hide_input else native_backend.to_bytes(ints),
            output=output,
            batch=len(ints),
            context=context,
            proof=data,
            lineage=encode_lineage(lineage),
            input_commitment=commitment,
            opening=opening,
            network=self.network,
        )

    def check_hides_input(self) -> None:
        """Checks that this model supports hidden-input proofs.

        Raises:
            ProofError: MX1717 if the model does not hide its weights or its input range excludes
                zero.
        """
        if not self.hiding:
            raise ProofError(
                "hiding the input requires a model with hidden weights",
                code="MX1717",
                hint="pass zk=True, or run `maxwell model register --zk m.onnx`",
            )
        lo, hi = self.network.proof_model.input_range
        if not lo <= 0 <= hi:
            raise ProofError(
                f"cannot hide the input: its range {lo} to {hi} excludes zero, which is used for "
                "padding",
                code="MX1717",
                hint="quantise the model again with an input range that includes zero",
            )

    def _repr_html_(self) -> str:
        """Shows the model in a notebook."""
        model = self.network.proof_model
        rows = [
            ("model", self.network.name),
            ("digest", self.digest),
            ("input", f"{model.input_shape} in {model.input_range}"),
            ("output", f"{self.network.output_shape}"),
            ("multiplications", f"{model.macs():,}"),
            ("weights hidden", format_proofs_left(self.proofs_left or 0) if self.hiding else "no"),
            ("security", f"{self.security} bits"),
            ("calibration", self.network.calibration),
        ]
        return html_table(rows)


def prove(
    model: str | Path | Model | Network,
    x: NDArray[np.generic],
    *,
    context: bytes = b"",
    zk: bool = False,
    security: int = SECURITY_DEFAULT,
    hide_input: bool = False,
) -> Proof:
    """Runs a model on an input and proves the result.

    Args:
        model: An ONNX file path, an imported `Network` or a registered `Model`.
        x: One input or a batch, as floats or quantised integers.
        context: Bytes to bind the proof to.
        zk: Whether to hide weights and activations. Ignored for a registered `Model`.
        security: 100 or 128 bits. Ignored for a registered `Model`.
        hide_input: Whether to also hide the input. Requires a hiding model.

    Returns:
        The proof. Read the output from `result` and check it with `verify`.
    """
    if isinstance(model, str | Path):
        model = load_onnx(model, options=Options(hiding=zk))
    if isinstance(model, Network):
        model = Model(model, hiding=zk, security=security)
    return model.prove(x, context=context, hide_input=hide_input)
