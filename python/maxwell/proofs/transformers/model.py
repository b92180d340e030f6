"""Runs a registered transformer and proves its replies or embeddings.

The native *engine* holds the weights and runs the model. The *prover* adds their commitment, and is
needed only for proofs. Proving first checks the limits (`check_provable`), then computes any reply,
and only then spends one of a hiding commitment's limited uses (*openings*), in `_begin_proof`.

A *refresh* replaces a used-up commitment and lengthens the history (*lineage*) that every later
proof carries. Any process may refresh, so the current commitment is always read from the store.
"""

from __future__ import annotations

import logging
import operator
import threading
from functools import cached_property
from typing import TYPE_CHECKING

from maxwell.errors import ProofError
from maxwell.proofs.commitment_refresh import refresh_commitment
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.native_backend import native_errors
from maxwell.proofs.openings import TOTAL_TRANSFORMER_DEFAULT, check_proof_allowed, proofs_left
from maxwell.proofs.profiles import SECURITY_DEFAULT
from maxwell.proofs.transformers import proof_memory, proof_size, registration
from maxwell.proofs.transformers.agreement import Agreement
from maxwell.proofs.transformers.native_backend import commit, weight_sizes
from maxwell.proofs.transformers.proof import TransformerProof, to_embedding
from maxwell.proofs.transformers.sampling import Sampler
from maxwell.proofs.transformers.storage import StoredTransformer, cache_files
from maxwell.proofs.weight_commitment_state import encode_lineage, lineage_bytes
from maxwell.units import format_bytes, format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

    import numpy as np
    from numpy.typing import NDArray

    from maxwell._native import TransformerEngine, TransformerProver
    from maxwell.proofs.transformers.text_codec import TextCodec
    from maxwell.proofs.weight_commitment_state import HidingCommitment

_log = logging.getLogger(__name__)


class TransformerModel:
    """A language model or text encoder in the model store, identified by a digest.

    Create one with `register`, `stored` or `resolve`. The tokenizer, weights and commitment are
    each loaded on first use. Methods are thread-safe.

    Attributes:
        digest: The hexadecimal digest that proofs are verified against. Unchanged by `refresh`.
        name: The hub name or directory name that the model was first registered from.
        architecture: The model's shape and constants.
        manifest: The model's text and output settings.
        is_encoder: Whether the model returns embeddings instead of generating tokens.
        security: The security level of its proofs, in bits.
        openings: How many proofs and refreshes one commitment allows; 0 for public weights.
        hiding: Whether its proofs hide the weights and activations.
        files: The model's files in the store.
    """

    def __init__(self, files: StoredTransformer) -> None:
        self.files = files
        self.digest = files.digest
        self.name = files.about.name
        self.architecture = files.header.architecture
        self.manifest = files.header.manifest
        self.is_encoder = self.architecture.is_encoder
        self.security = files.header.security
        self.openings = files.header.openings
        self.hiding = self.openings > 0
        self._engine: TransformerEngine | None = None
        self._prover: TransformerProver | None = None
        # Guards loading, and keeps the opening counter and the commitment consistent.
        self._lock = threading.RLock()

    @classmethod
    def register(
        cls,
        source: str | Path,
        *,
        hiding: bool = False,
        openings: int = TOTAL_TRANSFORMER_DEFAULT,
        security: int = SECURITY_DEFAULT,
        progress: Callable[[str], None] | None = None,
        store: ModelStore | None = None,
    ) -> TransformerModel:
        """Imports a checkpoint, commits to its weights and saves it in the store.

        Registering a model again with the same settings returns it and repairs damaged files.

        Args:
            source: `hf:OWNER/NAME[@REVISION]` or a directory in Hugging Face format.
            hiding: Whether proofs hide the weights and activations.
            openings: Allowed uses of each hiding commitment. Two are reserved for refreshes.
            security: 100 or 128 bits.
            progress: Called with a description of each step.
            store: Defaults to the local store.

        Raises:
            ProofError: The checkpoint cannot be imported, or the store cannot be written (MX1715).
        """
        model_store = ModelStore() if store is None else store
        digest = registration.register(
            model_store,
            str(source),
            openings=openings if hiding else None,
            security=security,
            progress=progress,
        )
        return cls(StoredTransformer(model_store, digest))

    @classmethod
    def stored(cls, digest: str, store: ModelStore | None = None) -> TransformerModel:
        """Opens a stored model by digest, digest prefix or name. Reads only its header.

        Raises:
            ProofError: MX1707 if the model is not found; MX1715 if it is damaged; MX1745 if it is
                an ONNX model.
        """
        model_store = ModelStore() if store is None else store
        return cls(StoredTransformer(model_store, model_store.find(digest)))

    @classmethod
    def resolve(
        cls,
        reference: str | Path,
        *,
        hiding: bool = False,
        security: int | None = None,
        progress: Callable[[str], None] | None = None,
        store: ModelStore | None = None,
    ) -> TransformerModel:
        """Opens a model like `stored`, or by its source, which is registered only if necessary.

        Args:
            reference: A digest, digest prefix, name, `hf:OWNER/NAME` or checkpoint directory.
            hiding: Whether the model must hide its weights.
            security: The exact security level in bits. By default, the first registration's.
            progress: Called with a description of each step of a registration.
            store: Defaults to the local store.
        """
        model_store = ModelStore() if store is None else store
        word = str(reference)
        if not registration.is_source(word):
            digest = model_store.find(word, hiding=hiding, security=security)
            model_store.check_settings(digest, hiding=hiding, security=security)
            return cls.stored(digest, model_store)
        digest = registration.find_source(
            model_store, word, hiding=hiding or None, security=security
        )
        if digest is not None:
            return cls.stored(digest, model_store)
        level = security or SECURITY_DEFAULT
        return cls.register(word, hiding=hiding, security=level, progress=progress, store=store)

    @cached_property
    def codec(self) -> TextCodec:
        """The model's tokenizer and chat template."""
        return self.files.load_codec()

    @cached_property
    def weight_bytes(self) -> int:
        """The size of the weights, on disk and in memory."""
        return weight_sizes(self.files.header.architecture_json)[1]

    @property
    def agreement(self) -> Agreement | None:
        """The import's comparison with the float checkpoint; None if it was not recorded."""
        return Agreement.load(self.files.directory)

    @property
    def proofs_left(self) -> int | None:
        """Proofs left until the hidden weights need a new commitment; None for public weights."""
        hidden, _ = self.files.current_commitment()
        return None if hidden is None else proofs_left(hidden.openings)

    def load(self, *, prover: bool = False) -> None:
        """Loads the weights, and optionally their commitment, instead of waiting for first use."""
        if prover:
            self._load_prover()
        else:
            self._load_engine()

    def check_prompt(self, tokens: Sequence[int], max_tokens: int = 0) -> list[int]:
        """Checks that a prompt and a reply of `max_tokens` fit the model, and returns the prompt.

        Raises:
            ProofError: MX1746 if the prompt is empty or too long, a token is not in the vocabulary,
                or a decoder's `max_tokens` is less than 1.
        """
        limit = self.manifest.max_input_tokens
        if not len(tokens):
            raise ProofError("the prompt has no tokens", code="MX1746")
        if not self.is_encoder and max_tokens < 1:
            raise ProofError(f"invalid max_tokens {max_tokens}: expected at least 1", code="MX1746")
        if len(tokens) + max_tokens > limit:
            reply = f" and the reply up to {max_tokens:,}" if max_tokens else ""
            room = limit - len(tokens)
            raise ProofError(
                f"the prompt has {format_count(len(tokens), 'token')}{reply}, but the model's "
                f"limit is {limit:,}",
                code="MX1746",
                hint="shorten the prompt" + (f" or set --max-tokens {room}" if room > 0 else ""),
            )
        checked = [operator.index(token) for token in tokens]
        size = self.architecture.vocabulary
        for token in checked:
            if not 0 <= token < size:
                raise ProofError(
                    f"token {token} is not in the model's vocabulary of {size:,}", code="MX1746"
                )
        return checked

    def proving_bytes(self, prompt_length: int, reply_length: int = 0) -> int:
        """Estimates a proof's memory, excluding `weight_bytes`; raises MX1748 if it is too long."""
        architecture = self.files.header.architecture_json
        return proof_memory.proving_bytes(architecture, prompt_length + reply_length, reply_length)

    @property
    def history_bytes(self) -> int:
        """The size that refreshes have added to every proof."""
        return lineage_bytes(self.files.directory)

    def proof_bytes(self, prompt_length: int, reply_length: int = 0) -> int:
        """Returns an upper bound on the size of a proof file without the tokenizer.

        It includes `history_bytes` and a context of up to 1 KiB.
        """
        header, positions = self.files.header, prompt_length + reply_length
        proof_memory.check_length(header.architecture_json, positions, reply_length)
        return proof_size.proof_bytes(header, prompt_length, reply_length) + self.history_bytes

    def check_proof_size(self, prompt_length: int, reply_length: int, bytes_max: int) -> None:
        """Raises MX1748 if `proof_bytes`, after any refresh that is due, exceeds a limit."""
        size, history = self.proof_bytes(prompt_length, reply_length), self.history_bytes
        refresh = proof_size.refresh_bytes(self.files.header) if self.hiding else 0
        # `proofs_left` reads the whole history, so it is checked only near the limit.
        if size + refresh > bytes_max and self.proofs_left == 0:
            size, history = size + refresh, history + refresh
        if size <= bytes_max:
            return
        cause = f", including {format_bytes(history)} of refresh history" if history else ""
        raise ProofError(
            f"the proof would take up to {format_bytes(size)}{cause}, but the limit is "
            f"{format_bytes(bytes_max)}",
            code="MX1748",
            hint="register the model with --zk and different --openings to get a new digest"
            if history
            else "shorten the prompt or the reply",
        )

    def check_provable(
        self,
        prompt_length: int,
        reply_length: int = 0,
        *,
        memory_bytes: int | None = None,
        proof_bytes_max: int | None = None,
    ) -> None:
        """Checks, without loading the weights, that a proof of this size can be made now.

        Args:
            prompt_length: Tokens in the prompt.
            reply_length: The most tokens that the reply can have.
            memory_bytes: A limit in addition to the machine's available memory.
            proof_bytes_max: The largest proof that its recipient accepts.

        Raises:
            ProofError: MX1748 if the proof exceeds the cell limit, the memory or the size limit;
                MX1716 if a hiding model has no proofs left.
        """
        if proof_bytes_max is not None:
            self.check_proof_size(prompt_length, reply_length, proof_bytes_max)
        needed = self.proving_bytes(prompt_length, reply_length)
        needed += self.weight_bytes if self._engine is None else 0
        available = proof_memory.available_bytes()
        available = available if memory_bytes is None else min(available, memory_bytes)
        if needed > available:
            raise ProofError(
                f"proving {prompt_length + reply_length:,} tokens needs about {needed >> 20:,} MiB "
                f"of memory, but {available >> 20:,} MiB is available",
                code="MX1748",
                hint="shorten the prompt, lower --max-tokens or set RAYON_NUM_THREADS to use fewer "
                "threads",
            )
        hidden, _ = self.files.current_commitment()
        if hidden is not None:
            check_proof_allowed(hidden.openings, self.digest)

    def generate(
        self,
        prompt_tokens: Sequence[int],
        *,
        max_tokens: int,
        temperature: float = 0.0,
        top_p: float = 1.0,
        seed: int | None = None,
    ) -> Iterator[int]:
        """Yields a reply's tokens, including its end token, if any. Checks the arguments at once.

        Only a greedy reply, with a temperature of 0, can be proved.

        Raises:
            ProofError: MX1745 for an encoder; MX1746 if an argument is invalid; MX1749 during
                iteration if a value overflows.
        """
        self._require_kind(encoder=False)
        prompt = self.check_prompt(prompt_tokens, max_tokens)
        sampler = Sampler(self.manifest.scale, temperature, top_p, seed) if temperature else None
        return self._generate(prompt, max_tokens, sampler)

    def _generate(self, new: list[int], max_tokens: int, sampler: Sampler | None) -> Iterator[int]:
        with native_errors():
            session = self._load_engine().session()
            for _ in range(max_tokens):
                token = sampler.sample(session.logits(new)) if sampler else session.next_token(new)
                yield token
                if token in self.architecture.end_tokens:
                    return
                new = [token]

    def embed(self, tokens: str | Sequence[int]) -> NDArray[np.float32]:
        """Returns the embedding of text or tokens, without a proof.

        Raises:
            ProofError: MX1745 for a decoder; MX1746 if the input is invalid.
        """
        self._require_kind(encoder=True)
        prompt = self._prompt(tokens, 0)
        with native_errors():
            output = self._load_engine().embed(prompt)
        return to_embedding(output, len(prompt), self.architecture, self.manifest)

    def prove_reply(
        self,
        prompt: str | Sequence[int],
        *,
        max_tokens: int,
        context: bytes = b"",
        reply: Sequence[int] | None = None,
    ) -> TransformerProof:
        """Generates the greedy reply to a prompt and proves all of it.

        Args:
            prompt: Tokens, or text to which no chat template is applied.
            max_tokens: The limit on the reply's length, which the proof covers.
            context: Bytes to bind the proof to, such as a nonce.
            reply: The tokens that `generate` yielded for the same prompt and limit, if known.

        Raises:
            ProofError: Any error from `generate` or `check_provable`, or MX1705 if `reply` is not
                the greedy reply.
        """
        self._require_kind(encoder=False)
        tokens = self._prompt(prompt, max_tokens)
        known = None if reply is None else self.check_reply(reply, max_tokens)
        self.check_provable(len(tokens), max_tokens if known is None else len(known))
        self._load_prover()
        generated = known or list(self._generate(tokens, max_tokens, None))
        prover, lineage = self._begin_proof()
        with native_errors():
            data = prover.prove_reply(tokens, generated, max_tokens=max_tokens, context=context)
        return self._proof(prover, lineage, tokens, context, data, generated, max_tokens)

    def prove_chat(
        self,
        messages: Sequence[Mapping[str, str]],
        *,
        max_tokens: int,
        context: bytes = b"",
        reply: Sequence[int] | None = None,
    ) -> TransformerProof:
        """Like `prove_reply`, for a conversation; see `TextCodec.encode_chat`."""
        self._require_kind(encoder=False)
        tokens = self.codec.encode_chat(messages)
        return self.prove_reply(tokens, max_tokens=max_tokens, context=context, reply=reply)

    def prove_embedding(
        self, text: str | Sequence[int], *, context: bytes = b""
    ) -> TransformerProof:
        """Computes the embedding of text or tokens and proves it.

        Raises:
            ProofError: Any error from `embed` or `check_provable`.
        """
        self._require_kind(encoder=True)
        tokens = self._prompt(text, 0)
        self.check_provable(len(tokens))
        prover, lineage = self._begin_proof()
        with native_errors():
            data, output = prover.prove_embedding(tokens, context=context)
        return self._proof(prover, lineage, tokens, context, data, output)

    def refresh(self, *, keep_last: bool = False) -> None:
        """Commits to hidden weights again, keeping the same digest; see `Model.refresh`."""
        if not self.hiding:
            raise ProofError("only a model with hidden weights can be refreshed")
        with self._lock, self.files.locked():
            self._refresh(keep_last=keep_last)

    def refresh_if_exhausted(self) -> bool:
        """Refreshes a hiding model that has no proofs left, unless another process does so first.

        The commitment's last opening is kept for a manual refresh. Returns whether this call
        refreshed the model, which it also logs as a warning.
        """
        if self.proofs_left != 0:
            return False
        with self._lock, self.files.locked():
            if self.proofs_left != 0:
                return False
            self._refresh(keep_last=True)
        _log.warning("%s", self.refresh_notice())
        return True

    def refresh_notice(self) -> str:
        """Describes the effect of an automatic refresh."""
        return (
            f"refreshed the commitment of model {self.digest[:16]}; every later proof includes "
            f"{format_bytes(self.history_bytes)} of refresh history"
        )

    def _refresh(self, *, keep_last: bool) -> None:
        hidden, prover = self._load_prover()
        _, self._prover = refresh_commitment(
            hidden,
            prover,
            commit=lambda new: commit(self._load_engine(), new, self.security),
            directory=self.files.directory,
            keep_last=keep_last,
            extra_files=cache_files,
        )

    def _load_engine(self) -> TransformerEngine:
        if self._engine is not None:  # Do not wait for a refresh.
            return self._engine
        with self._lock:
            self._engine = self._engine or self.files.load_engine(checksum=True)
            return self._engine

    def _load_prover(self) -> tuple[HidingCommitment | None, TransformerProver]:
        """Returns the newest commitment, which another process may have created."""
        with self._lock:
            hidden, header = self.files.current_commitment()
            if self._prover is None or self._prover.header != header:
                engine = self._engine or self.files.load_engine(checksum=False)
                self._prover = self.files.load_prover(engine, hidden, header)
                self._engine = engine
            return hidden, self._prover

    def _begin_proof(self) -> tuple[TransformerProver, bytes]:
        """Spends an opening, if the weights are hidden, and returns the prover and its lineage."""
        _ = self.codec  # Report a damaged tokenizer before the work is done.
        with self._lock:
            hidden, prover = self._load_prover()
            if hidden is None:
                return prover, b""
            hidden.spend_for_proof()
        return prover, encode_lineage(hidden.lineage)

    def _proof(
        self,
        prover: TransformerProver,
        lineage: bytes,
        prompt: list[int],
        context: bytes,
        data: bytes,
        result: list[int],
        max_tokens: int = 0,
    ) -> TransformerProof:
        tokenizer, chat_template = self.codec.compressed_files
        proof = TransformerProof(
            header=prover.header,
            prompt_tokens=tuple(prompt),
            reply_tokens=() if self.is_encoder else tuple(result),
            max_tokens=max_tokens,
            output=tuple(result) if self.is_encoder else (),
            context=context,
            proof=data,
            lineage=lineage,
            tokenizer=tokenizer,
            chat_template=chat_template,
        )
        proof.trust(self.codec)
        return proof

    def _prompt(self, prompt: str | Sequence[int], max_tokens: int) -> list[int]:
        tokens = self.codec.encode(prompt) if isinstance(prompt, str) else prompt
        return self.check_prompt(tokens, max_tokens)

    def check_reply(self, reply: Sequence[int], max_tokens: int) -> list[int]:
        """Returns a reply's tokens; raises MX1705 unless they form a complete reply."""
        tokens = [operator.index(token) for token in reply]
        ends = [token in self.architecture.end_tokens for token in tokens]
        is_complete = 0 < len(tokens) <= max_tokens and (ends[-1] or len(tokens) == max_tokens)
        size = self.architecture.vocabulary
        if not is_complete or any(ends[:-1]):
            reason = f"expected {max_tokens:,} tokens, or fewer with a final end token"
        elif unknown := [token for token in tokens if not 0 <= token < size]:
            reason = f"token {unknown[0]} is not in the vocabulary of {size:,}"
        else:
            return tokens
        raise ProofError(
            f"invalid reply: {reason}",
            code="MX1705",
            hint="pass every token that `generate` yields at a temperature of 0",
        )

    def _require_kind(self, *, encoder: bool) -> None:
        if self.is_encoder != encoder:
            kind = "an encoder, which cannot generate text"
            if encoder:
                kind = "a language model, which has no embedding"
            raise ProofError(f"model {self.name!r} is {kind}", code="MX1745")
