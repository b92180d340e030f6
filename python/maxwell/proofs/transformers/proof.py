"""Verifies, saves and loads proofs of a transformer's reply or embedding.

A proof file contains tokens, never text. Text is decoded with the tokenizer that the model's digest
covers, and only after the proof has been verified against a trusted digest.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Literal, cast

import maxwell._native as native
from maxwell.errors import ProofError
from maxwell.proofs import native_backend, proof_file
from maxwell.proofs.transformers.catalog import check_hub_digest
from maxwell.proofs.transformers.hub_files import HUB_PREFIX
from maxwell.proofs.transformers.limits import CONTEXT_LENGTH_MAX
from maxwell.proofs.transformers.native_backend import parse_header, verification_errors
from maxwell.proofs.transformers.text_codec import TextCodec
from maxwell.proofs.weight_commitment_state import check_identity, decode_lineage, first_header

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import numpy as np
    from numpy.typing import NDArray

    from maxwell.proofs.transformers.manifest import Architecture, Manifest
    from maxwell.proofs.transformers.model import TransformerModel
    from maxwell.proofs.transformers.native_backend import Header

StopReason = Literal["end_token", "max_tokens"]


@dataclass
class _Trust:
    """Records whether a proof's header is trusted, and the codec for that header."""

    established: bool = False
    codec: TextCodec | None = None


@dataclass(frozen=True, eq=False, kw_only=True)
class TransformerProof:
    """A decoder's greedy reply or an encoder's embedding, with its proof.

    Attributes:
        header: Header of the model's commitment.
        prompt_tokens: The input, including tokens added by the chat template.
        reply_tokens: The reply, including its end token, if any. Empty for an embedding.
        max_tokens: The limit on the reply's length; 0 for an embedding.
        output: An encoder's pooled integer output. Empty for a reply.
        context: Bytes that the proof is bound to.
        proof: Encoded proof.
        lineage: Earlier headers of a refreshed model, with proofs that its weights are unchanged.
        tokenizer: The compressed tokenizer, or empty if it was omitted.
        chat_template: The compressed chat template, or empty.
    """

    header: bytes = field(repr=False)
    prompt_tokens: tuple[int, ...]
    reply_tokens: tuple[int, ...] = ()
    max_tokens: int = 0
    output: tuple[int, ...] = field(default=(), repr=False)
    context: bytes
    proof: bytes = field(repr=False)
    lineage: bytes = field(default=b"", repr=False)
    tokenizer: bytes = field(default=b"", repr=False)
    chat_template: bytes = field(default=b"", repr=False)
    _trust: _Trust = field(default_factory=_Trust, init=False, repr=False)

    @cached_property
    def _header(self) -> Header:
        return parse_header(self.header)

    @cached_property
    def digest(self) -> str:
        """The digest of the model that the proof claims to be for."""
        return native_backend.digest(first_header(decode_lineage(self.lineage), self.header)).hex()

    @property
    def architecture(self) -> Architecture:
        """The model's public architecture."""
        return self._header.architecture

    @property
    def hiding(self) -> bool:
        """Whether the proof hides the weights and activations."""
        return self._header.openings > 0

    @property
    def security(self) -> int:
        """The security level in bits. The soundness error is at most 2^-security."""
        return self._header.security

    @property
    def is_embedding(self) -> bool:
        """Whether this proves an embedding instead of a reply."""
        return bool(self.output)

    @property
    def stop_reason(self) -> StopReason | None:
        """Why the reply ended, or None for an embedding."""
        if not self.reply_tokens:
            return None
        ended = self.reply_tokens[-1] in self.architecture.end_tokens
        return "end_token" if ended else "max_tokens"

    @property
    def codec(self) -> TextCodec:
        """The model's tokenizer, from the proof or else from the local store.

        Raises:
            ProofError: MX1700 if a loaded proof has not been verified; MX1707 if the proof omits
                the tokenizer and the model is not in the local store.
        """
        if not self._trust.established:
            raise ProofError(
                "the proof has not been verified, so its tokenizer is untrusted",
                hint="call `verify` before reading the proof's text",
            )
        if self._trust.codec is None:
            from maxwell.proofs.transformers.model import TransformerModel

            self._trust.codec = TransformerModel.stored(self.digest).codec
        return self._trust.codec

    @property
    def prompt(self) -> str:
        """The text of the prompt, including special tokens. Requires `codec`."""
        return self.codec.decode(self.prompt_tokens, skip_special=False)

    @property
    def reply(self) -> str:
        """The text of the reply, without special tokens or its end token. Requires `codec`."""
        return self.codec.decode(self._reply_body())

    @property
    def reply_with_special_tokens(self) -> str:
        """The text of every token of the reply except its end token. Requires `codec`."""
        return self.codec.decode_all(self._reply_body())

    def _reply_body(self) -> tuple[int, ...]:
        return self.reply_tokens[:-1] if self.stop_reason == "end_token" else self.reply_tokens

    @property
    def embedding(self) -> NDArray[np.float32]:
        """The embedding in real units; raises MX1745 for the proof of a reply."""
        if not self.is_embedding:
            raise ProofError("the proof is for a reply and has no embedding", code="MX1745")
        manifest = self._header.manifest
        return to_embedding(self.output, len(self.prompt_tokens), self.architecture, manifest)

    def verify(self, model: str | TransformerModel, *, context: bytes = b"") -> None:
        """Verifies the proof. The caller must also compare `prompt_tokens` and `max_tokens`.

        Args:
            model: The expected model, its hexadecimal digest, or an `hf:OWNER/NAME[@COMMIT]` in
                the catalogue or the local store. Nothing is downloaded.
            context: Bytes that the proof must be bound to.

        Raises:
            ProofError: MX1706 if the proof is invalid or is for a different model or context;
                MX1707 if the name is unknown.
        """
        if isinstance(model, str) and model.startswith(HUB_PREFIX):
            check_hub_digest(model, self.digest)
            model = self.digest
        check_identity(
            decode_lineage(self.lineage),
            self.header,
            expected=model.lower() if isinstance(model, str) else model.digest,
            context=self.context,
            expected_context=context,
        )
        codec = self._trust.codec
        with verification_errors():
            self._verify_statement()
            if codec is None and (self.tokenizer or self.chat_template):
                manifest = self._header.manifest
                codec = TextCodec.from_compressed(manifest, self.tokenizer, self.chat_template)
        self.trust(model.codec if codec is None and not isinstance(model, str) else codec)

    def _verify_statement(self) -> None:
        prompt = list(self.prompt_tokens)
        mixed = self.is_embedding and (self.reply_tokens or self.max_tokens)
        if mixed or self.is_embedding != self.architecture.is_encoder:
            raise ProofError("the proof's output is of the wrong kind for its model")
        try:
            if self.is_embedding:
                native.transformer_verify_embedding(
                    self.header,
                    self.proof,
                    tokens=prompt,
                    output=list(self.output),
                    context=self.context,
                )
            else:
                native.transformer_verify_reply(
                    self.header,
                    self.proof,
                    prompt=prompt,
                    reply=list(self.reply_tokens),
                    max_tokens=self.max_tokens,
                    context=self.context,
                )
        except OverflowError as error:
            raise ProofError("a token or output of the proof is out of range") from error

    def trust(self, codec: TextCodec | None) -> None:
        """Allows reading the text. Only for a proof that this process created or verified."""
        self._trust.established, self._trust.codec = True, codec

    def to_bytes(self, *, tokenizer: bool = True) -> bytes:
        """Encodes the proof as canonical CBOR.

        Args:
            tokenizer: Include the tokenizer and chat template, so that a verifier can read the text
                without the model.
        """
        values = {
            "header": self.header,
            "prompt": _pack("I", self.prompt_tokens),
            "reply": _pack("I", self.reply_tokens),
            "max_tokens": self.max_tokens,
            "output": _pack("q", self.output),
            "context": self.context,
            "proof": self.proof,
            "lineage": self.lineage,
            "tokenizer": self.tokenizer if tokenizer else b"",
            "chat_template": self.chat_template if tokenizer else b"",
        }
        file_format = proof_file.EMBEDDING_FORMAT if self.is_embedding else proof_file.REPLY_FORMAT
        return proof_file.encode(values, file_format)

    def save(self, path: str | Path, *, tokenizer: bool = True) -> None:
        """Writes `to_bytes` to a file."""
        proof_file.write(Path(path), self.to_bytes(tokenizer=tokenizer))

    @classmethod
    def from_bytes(cls, data: bytes) -> TransformerProof:
        """Parses an untrusted proof without verifying it; raises MX1706 if it is malformed."""
        return cls.from_fields(*proof_file.decode(data))

    @classmethod
    def load(cls, path: str | Path) -> TransformerProof:
        """Reads an untrusted file without verifying it; raises MX1706 if it is malformed."""
        file = Path(path)
        return cls.from_fields(*proof_file.decode(proof_file.read_bytes(file), file), file)

    @classmethod
    def from_fields(
        cls, file_format: str, values: Mapping[str, object], path: Path | None = None
    ) -> TransformerProof:
        """Builds a proof from the result of `proof_file.decode`."""
        if file_format not in proof_file.TRANSFORMER_FORMATS:
            raise proof_file.malformed(path, "expected a transformer proof, not an ONNX proof")
        blobs = cast("Mapping[str, bytes]", values)
        max_tokens = cast("int", values.get("max_tokens", 0))
        if "max_tokens" in values and not 1 <= max_tokens <= CONTEXT_LENGTH_MAX:
            raise proof_file.malformed(path, f"max_tokens is not from 1 to {CONTEXT_LENGTH_MAX:,}")
        return cls(
            header=blobs["header"],
            prompt_tokens=_unpack("I", blobs, "prompt", path),
            reply_tokens=_unpack("I", blobs, "reply", path),
            max_tokens=max_tokens,
            output=_unpack("q", blobs, "output", path),
            context=blobs["context"],
            proof=blobs["proof"],
            lineage=blobs.get("lineage", b""),
            tokenizer=blobs.get("tokenizer", b""),
            chat_template=blobs.get("chat_template", b""),
        )


def to_embedding(
    output: Sequence[int], token_count: int, architecture: Architecture, manifest: Manifest
) -> NDArray[np.float32]:
    """Converts an encoder's pooled integer output to real units."""
    import numpy as np

    vector = np.asarray(output, np.float64)
    if manifest.normalize:
        vector /= float(np.linalg.norm(vector)) or 1.0
    else:
        vector *= manifest.scale / (token_count if architecture.output == "sum" else 1)
    return vector.astype(np.float32)


def _pack(code: str, values: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(values)}{code}", *values)


def _unpack(code: str, blobs: Mapping[str, bytes], name: str, path: Path | None) -> tuple[int, ...]:
    if name not in blobs:
        return ()
    count, rest = divmod(len(blobs[name]), struct.calcsize(f"<{code}"))
    if rest or not 1 <= count <= CONTEXT_LENGTH_MAX:
        raise proof_file.malformed(path, f"{name} has an invalid size")
    return struct.unpack(f"<{count}{code}", blobs[name])
