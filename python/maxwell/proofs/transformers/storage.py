"""Reads a transformer's files from the model store.

Its directory holds the importer's files, `about.json`, the first `header.bin` and `commitment.bin`,
which caches the weight commitment. A model that hides its weights has one cache per commitment,
next to that commitment's seed.
"""

from __future__ import annotations

import hashlib
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

import maxwell._native as native
from maxwell.errors import ProofError
from maxwell.proofs.model_store import TransformerMetadata, locked_directory, write_error
from maxwell.proofs.native_backend import digest as header_digest
from maxwell.proofs.native_backend import native_errors
from maxwell.proofs.transformers.manifest import (
    ARCHITECTURE_FILE,
    CHAT_TEMPLATE_FILE,
    TOKENIZER_FILE,
    WEIGHTS_FILE,
)
from maxwell.proofs.transformers.native_backend import commit, parse_header
from maxwell.proofs.transformers.text_codec import TextCodec
from maxwell.proofs.weight_commitment_state import HidingCommitment
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.proofs.model_store import ModelStore

CACHE_FILE: Final = "commitment.bin"
_CHECKSUM_BYTES: Final = 32


def source_sha256(directory: Path) -> str:
    """Hashes an imported model. The architecture covers the tokenizer and the chat template."""
    hasher = hashlib.sha256((directory / ARCHITECTURE_FILE).read_bytes())
    with (directory / WEIGHTS_FILE).open("rb") as file:
        return hashlib.file_digest(file, lambda: hasher).hexdigest()


def cache_files(prover: native.TransformerProver) -> dict[str, bytes]:
    """Returns the file that caches a commitment, which starts with its own checksum."""
    commitment = prover.commitment
    return {CACHE_FILE: hashlib.sha256(commitment).digest() + commitment}


class StoredTransformer:
    """One transformer in the store. Each part is checked for damage when it is loaded.

    Raises:
        ProofError: MX1707 if the model is not found; MX1745 if it is an ONNX model; MX1715 if its
            header or metadata is damaged.
    """

    def __init__(self, store: ModelStore, digest: str) -> None:
        self.store = store
        self.digest = digest
        self.directory = store.folder / digest
        about = store.metadata(digest)
        if not isinstance(about, TransformerMetadata):
            raise ProofError(
                f"model {digest[:16]}… is an ONNX model, expected a transformer",
                code="MX1745",
                hint="use `maxwell prove MODEL X.npy` or `Model.stored`",
            )
        self.about = about
        try:
            self.first_header = (self.directory / "header.bin").read_bytes()
            self.header = parse_header(self.first_header)
        except (OSError, ProofError) as error:
            raise self._damaged(error) from error
        if header_digest(self.first_header).hex() != digest:
            raise self._damaged("its header does not match its digest")

    def load_codec(self) -> TextCodec:
        manifest = self.header.manifest
        try:
            template = None
            if manifest.chat_template_sha256 is not None:
                template = (self.directory / CHAT_TEMPLATE_FILE).read_bytes()
            return TextCodec(manifest, (self.directory / TOKENIZER_FILE).read_bytes(), template)
        except (OSError, ProofError) as error:
            raise self._damaged(error) from error

    def load_engine(self, *, checksum: bool) -> native.TransformerEngine:
        """Loads the weights. Skip the checksum only before `load_prover`, which checks them too."""
        path = self.directory / WEIGHTS_FILE
        try:
            if checksum and source_sha256(self.directory) != self.about.source_sha256:
                raise ProofError("its weights do not match their checksum")
            with native_errors():
                return native.TransformerEngine(self.header.architecture_json, str(path))
        except (OSError, ProofError) as error:
            raise self._damaged(error) from error

    def current_commitment(self) -> tuple[HidingCommitment | None, bytes]:
        """Returns the newest commitment's secrets, if the model has any, and its header."""
        if not self.header.openings:
            return None, self.first_header
        return HidingCommitment.load(self.directory)

    def load_prover(
        self, engine: native.TransformerEngine, hidden: HidingCommitment | None, header: bytes
    ) -> native.TransformerProver:
        """Loads the cached commitment with this header, and rebuilds a missing or damaged cache."""
        path = (self.directory if hidden is None else hidden.directory(self.directory)) / CACHE_FILE
        with suppress(OSError, ProofError):
            data = path.read_bytes()
            cached = data[_CHECKSUM_BYTES:]
            if hashlib.sha256(cached).digest() == data[:_CHECKSUM_BYTES]:
                prover = commit(engine, hidden, self.header.security, cached)
                if prover.header == header:
                    return prover
        try:
            prover = commit(engine, hidden, self.header.security)
        except ProofError as error:
            raise self._damaged(error) from error
        if prover.header != header:
            what = "weights" if hidden is None else "weights or secret seed"
            raise self._damaged(f"its {what} do not match its digest")
        with suppress(OSError):  # A read-only store still works, but slowly.
            put_file(path, cache_files(prover)[CACHE_FILE], secret=hidden is not None)
        return prover

    @contextmanager
    def locked(self) -> Generator[None]:
        """Waits for exclusive access to the model's directory; raises MX1715 if that fails."""
        try:
            with locked_directory(self.directory, wait=True):
                yield
        except OSError as error:
            raise write_error(self.directory, error) from error

    def disk_bytes(self) -> int:
        return self.store.disk_bytes(self.digest)

    def _damaged(self, reason: object) -> ProofError:
        text = reason.message if isinstance(reason, ProofError) else str(reason)
        error = self.store.corruption_error(self.digest, text)
        error.hint = "repair it by registering the same checkpoint again, with the same options"
        return error
