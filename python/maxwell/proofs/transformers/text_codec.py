"""Converts between text and a model's tokens."""

from __future__ import annotations

import hashlib
import json
import zlib
from functools import cached_property
from itertools import groupby
from typing import TYPE_CHECKING, Final

from maxwell.errors import ProofError
from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.transformers.limits import CONTEXT_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from tokenizers import CompiledTokenizer

    from maxwell.proofs.transformers.manifest import Manifest

TEXT_BYTES_MAX: Final = 1 << 20
"""Size limit for a prompt: 128 bytes for each of the 8,192 positions of the largest context."""
MESSAGES_MAX: Final = CONTEXT_LENGTH_MAX
"""Each message takes at least one position."""
TOKENIZER_BYTES_MAX: Final = 64 << 20
"""Size limit for `tokenizer.json`: 256 bytes for each of 2^18 tokens."""
TEMPLATE_BYTES_MAX: Final = 1 << 20


def check_text(text: str, what: str = "the prompt") -> None:
    """Raises MX1746 if text is empty, too large or not valid Unicode."""
    if not text:
        raise ProofError(f"{what} is empty", code="MX1746", hint="pass at least one character")
    try:
        too_large = len(text) > TEXT_BYTES_MAX or len(text.encode()) > TEXT_BYTES_MAX
    except UnicodeEncodeError as error:
        raise ProofError(
            f"{what} is not valid UTF-8 at character {error.start + 1:,}",
            code="MX1746",
            hint="convert the text to UTF-8",
        ) from None
    if too_large:
        raise ProofError(
            f"{what} is larger than {TEXT_BYTES_MAX >> 20} MiB",
            code="MX1746",
            hint="shorten the text",
        )


class TextCodec:
    """A model's tokenizer and chat template. Instances are thread-safe.

    The constructor checks both files against the manifest, and they are parsed on first use.

    Args:
        manifest: The model's manifest.
        tokenizer: The content of `tokenizer.json`.
        chat_template: The content of `chat_template.jinja`, if the model has one.

    Raises:
        ProofError: MX1703 if a file does not match the manifest.
    """

    def __init__(self, manifest: Manifest, tokenizer: bytes, chat_template: bytes | None) -> None:
        for what, data, expected in (
            ("tokenizer", tokenizer, manifest.tokenizer_sha256),
            ("chat template", chat_template, manifest.chat_template_sha256),
        ):
            if expected != (None if data is None else hashlib.sha256(data).hexdigest()):
                raise ProofError(f"the {what} does not match the model's digest", code="MX1703")
        self._manifest = manifest
        self._tokenizer_json = tokenizer
        self._chat_template = chat_template

    @property
    def has_chat_template(self) -> bool:
        """Whether the model has its own chat template."""
        return self._chat_template is not None

    @cached_property
    def compressed_files(self) -> tuple[bytes, bytes]:
        """The tokenizer and the chat template (empty if there is none), for a proof file."""
        template = b"" if self._chat_template is None else zlib.compress(self._chat_template)
        return zlib.compress(self._tokenizer_json, 4), template

    @classmethod
    def from_compressed(cls, manifest: Manifest, tokenizer: bytes, template: bytes) -> TextCodec:
        """Builds a codec from untrusted `compressed_files`; raises MX1703 if they are invalid."""
        return cls(
            manifest,
            _decompress(tokenizer, TOKENIZER_BYTES_MAX, "tokenizer"),
            _decompress(template, TEMPLATE_BYTES_MAX, "chat template") if template else None,
        )

    @cached_property
    def _tokenizer(self) -> CompiledTokenizer:
        tokenizers = import_optional("tokenizers")
        try:
            return tokenizers.Tokenizer.from_str(self._tokenizer_json.decode()).compile()
        except ValueError as error:
            raise ProofError(
                f"the model's tokenizer is invalid: {str(error)[:200]}", code="MX1703"
            ) from error

    @cached_property
    def _special_tokens(self) -> list[str]:
        return [token.content for token in self._tokenizer.added_tokens.values() if token.special]

    def encode(self, text: str) -> list[int]:
        """Tokenizes text as Hugging Face does, adding tokens such as `[CLS]` and never truncating.

        The text of a special token, such as `<|endoftext|>`, becomes that token.

        Raises:
            ProofError: MX1746 if the text is empty, too large or not valid Unicode.
        """
        check_text(text)
        return self._encode(text, add_special_tokens=True)

    def encode_chat(self, messages: Sequence[Mapping[str, str]]) -> list[int]:
        """Tokenizes a conversation, followed by the start of the assistant's turn.

        Each message has a `role` and a `content`. Without a chat template, a single user message is
        used unchanged, and other conversations become `Role: content` lines and `Assistant:`.

        Raises:
            ProofError: MX1746 if a message is malformed or contains the text of a special token,
                with which it could forge another turn; MX1747 if the template fails.
        """
        return next(self.encode_chats([messages]))

    def encode_chats(
        self, conversations: Sequence[Sequence[Mapping[str, str]]]
    ) -> Iterator[list[int]]:
        """Like `encode_chat`, but faster for many conversations.

        A conversation's error is raised when the iteration reaches it.
        """
        from maxwell.proofs.transformers.chat_template import render_plain, render_template

        valid: list[list[dict[str, str]]] = []
        invalid: ProofError | None = None
        try:
            for messages in conversations:
                valid.append(self._check_messages(messages))  # noqa: PERF401 - keeps earlier items
        except ProofError as error:
            invalid = error
        if self._chat_template is None:
            yield from (self.encode(render_plain(messages)) for messages in valid)
        else:
            template = self._chat_template.decode(errors="replace")
            special = self._manifest.special_tokens
            for text in render_template(template, valid, special, characters_max=TEXT_BYTES_MAX):
                check_text(text, "the output of the chat template")
                # A template writes its own special tokens.
                yield self._encode(text, add_special_tokens=False)
        if invalid is not None:
            raise invalid

    def decode(self, tokens: Sequence[int], *, skip_special: bool = True) -> str:
        """Returns the text of tokens. Incomplete UTF-8 sequences become U+FFFD."""
        return self._tokenizer.decode(list(tokens), skip_special_tokens=skip_special)

    def decode_all(self, tokens: Sequence[int]) -> str:
        """Like `decode`, but keeps special tokens, and shows one without text as `<token ID>`."""
        # A model can have more embeddings than its tokenizer has tokens.
        runs = groupby(tokens, lambda token: self._tokenizer.id_to_token(token) is not None)
        return "".join(
            self.decode(list(run), skip_special=False)
            if has_text
            else "".join(f"<token {token}>" for token in run)
            for has_text, run in runs
        )

    def incremental_decoder(self) -> IncrementalDecoder:
        """Returns a decoder for streaming one reply."""
        return IncrementalDecoder(self._tokenizer)

    def is_canonical(self, tokens: Sequence[int]) -> bool:
        """Returns whether tokenizing the text of `tokens` gives the same tokens.

        Different token sequences can have the same text, and a model replies differently to each.
        """
        tokens = list(tokens)
        # A raw prompt is framed by tokens such as `<s>`, which are not part of its text.
        frame = self._encode("", add_special_tokens=True)
        bodies = [(tokens, False)]
        if 0 < len(frame) <= len(tokens):
            # `start` is the length of the frame's opening part. Its other tokens close the prompt.
            start = next((i for i, token in enumerate(frame) if token != tokens[i]), len(frame))
            bodies.append((tokens[start : len(tokens) - len(frame) + start], True))
        return any(
            tokens == self._encode(text, framed)
            for body, framed in bodies
            for text in self._source_texts(body)
        )

    def _source_texts(self, tokens: list[int]) -> Iterator[str]:
        """Yields the texts that `tokens` may come from, given how SentencePiece adds spaces."""
        text = self.decode(tokens, skip_special=False)
        yield text
        # Decoding drops a leading space, but encoding adds none to a text that starts with one.
        if text[:1] in ("", " "):
            yield f" {text}"
        # The older layout adds a space after every added token, and decoding drops only the first.
        runs = groupby(tokens, set(self._tokenizer.added_tokens).__contains__)
        yield "".join(self.decode(list(run), skip_special=False) for _, run in runs)

    def count_unknown(self, tokens: Sequence[int]) -> int:
        """Counts the tokens, such as `[UNK]`, that stand for text outside the vocabulary."""
        return 0 if self._unknown_token is None else list(tokens).count(self._unknown_token)

    @cached_property
    def _unknown_token(self) -> int | None:
        tokenizer, model = self._tokenizer, json.loads(self._tokenizer_json)["model"]
        name = model.get("unk_token")
        return model.get("unk_id") if name is None else tokenizer.token_to_id(name)

    def _encode(self, text: str, add_special_tokens: bool) -> list[int]:
        try:
            return self._tokenizer.encode(
                text, add_special_tokens=add_special_tokens, padding=None, truncation=None
            ).ids
        except ValueError as error:
            raise ProofError(
                f"failed to tokenize the prompt: {str(error)[:200]}", code="MX1746"
            ) from error

    def _check_messages(self, messages: Sequence[Mapping[str, object]]) -> list[dict[str, str]]:
        if not 1 <= len(messages) <= MESSAGES_MAX:
            raise ProofError(
                f"invalid number of messages {len(messages):,}: expected 1 to {MESSAGES_MAX:,}",
                code="MX1746",
            )
        checked: list[dict[str, str]] = []
        for number, message in enumerate(messages, 1):
            role, content = message.get("role"), message.get("content")
            if not isinstance(role, str) or not role.isidentifier() or not isinstance(content, str):
                raise ProofError(
                    f"message {number} needs a role, such as 'user', and text content",
                    code="MX1746",
                )
            checked.append({"role": role, "content": content})
        # A template may concatenate messages, so also look for tokens that span two of them.
        text = "".join(message["content"] for message in checked)
        check_text(text)
        for token in self._special_tokens:
            if token in text:
                raise ProofError(
                    f"the prompt contains the special token {token!r}",
                    code="MX1746",
                    hint="remove it, or format the whole prompt yourself and pass --raw",
                )
        return checked


class IncrementalDecoder:
    """Decodes a reply token by token. The pieces add up to `TextCodec.decode` of all tokens."""

    def __init__(self, tokenizer: CompiledTokenizer) -> None:
        self._tokenizer = tokenizer
        self._stream = tokenizer.decode_stream(skip_special_tokens=True)
        self._tokens: list[int] = []
        self._length = 0

    def push(self, token: int) -> str:
        """Adds a token and returns the new text, which is empty inside a multi-token character."""
        self._tokens.append(token)
        text = self._stream.step(token) or ""
        self._length += len(text)
        return text

    def finish(self) -> str:
        """Returns any text that was held back because the reply ends inside a character."""
        text = self._tokenizer.decode(self._tokens, skip_special_tokens=True)[self._length :]
        self._length += len(text)
        return text


def _decompress(data: bytes, bytes_max: int, what: str) -> bytes:
    decompressor = zlib.decompressobj()
    try:
        result = decompressor.decompress(data, bytes_max + 1)
    except zlib.error as error:
        raise ProofError(f"the compressed {what} is corrupt", code="MX1703") from error
    if len(result) > bytes_max:
        raise ProofError(f"the {what} is larger than {bytes_max >> 20} MiB", code="MX1703")
    if not decompressor.eof or decompressor.unused_data:
        raise ProofError(f"the compressed {what} is corrupt", code="MX1703")
    return result
