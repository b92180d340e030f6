"""Replaces secrets and the author's paths in texts, in their pieces, and in decoded JSON.

`_masks` finds the run's own terms by `Search`, and other credentials by their form. `pieces`
applies the masks, and `text`, `record` and `body` build on it. `require_clean…` checks the result.
"""

from __future__ import annotations

import re
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, cast

from maxwell.batch.publishing.search import Search
from maxwell.config.redaction import (
    REDACTED,
    SECRET_FORM_CONTEXTS,
    SECRET_FORM_STARTS,
    SECRET_FORMS,
)
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import KEY_PREFIX
from maxwell.records.private_terms import WINDOW_BYTES, text_bytes

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from maxwell.records.private_terms import Fingerprint, PrivateTerms

_CACHE_BYTES_MAX: Final = 32 << 20
_CACHE_ENTRY_BYTES: Final = 200
_FIXED_FIELDS: Final = frozenset({
    "schema", "state", "kind", "outcome", "cause", "verdict", "obstacle", "error_kind", "restart",
    "setback", "blocker", "goal", "provenance", "score", "action", "reached_limit",
    "reached_limits", "submitted_at", "started_at",
})  # fmt: skip
"""These hold Maxwell's own words, on which scores depend."""
_NAME_FIELDS: Final = frozenset({"name", "job", "columns", "id_column", "escalate"})
"""Other records refer to these, so a secret in them can only be reported."""
_TEXT_KEYS: Final = frozenset({"failures", "labels", "files", "avoided_nodes", "json_texts"})
"""The keys of these objects are text, and not the names of fields."""
_PIECE_KEYS: Final = ("text", "token", "content", "thinking", "delta")
"""In a list of a request or a reply, these continue one text."""
_CUT_WORD: Final = re.compile(r"(?<!\S)…\S+|(?<!\S)[^\s…]+…\Z")
"""Maxwell has shortened the text here, so the word may be part of a secret or a path."""
_JOB_KEY: Final = re.compile(rf"{KEY_PREFIX}[\w-]+".encode())
_FORMS: Final = re.compile(SECRET_FORMS.pattern.encode(), re.VERBOSE | re.DOTALL)
_SIGNS: Final = re.compile("|".join((*SECRET_FORM_CONTEXTS, *SECRET_FORM_STARTS)).encode())
"""A search for these literals is about eight times as fast as one for `_FORMS`."""
_LIKELY_SECRETS: Final = (
    _FORMS,
    re.compile(rb"""(?:(?<=TOKEN=)|(?<=SECRET=)|(?<=PASSWORD=)|(?<=_KEY=))[^\s\\"']{7,}"""),
)
_KEY_BODY: Final = re.compile(rb"-----.{0,300}?[A-Za-z0-9+/]{60}", re.DOTALL)
_PLACEHOLDER: Final = re.compile(rb"""x{6}|X{6}|EXAMPLE|["'{<]""")
_LONG_RUN: Final = re.compile(rb"[A-Za-z0-9]{10,}")
_WORDS: Final = re.compile(rb"(?:[A-Z]?[a-z]{2,20}(?:[A-Z][a-z]{2,15})*|[A-Z]{0,15})\d*")
"""Matches `password123` or `AutoModelForCausalLM`, but hardly any random text."""


class SecretFound(ConfigError):
    """Something that was to be published still has a secret."""


class Masker:
    """Masks the secrets and paths of some terms, and any `credentials` that are not `public`.

    A run of an earlier release `lacks_secrets`, so anything that looks like one is masked too.
    """

    def __init__(
        self, terms: PrivateTerms, *, lacks_secrets: bool = False, public: Container[bytes] = ()
    ) -> None:
        self.search: Final = Search(terms)
        self._has_secrets = bool(terms.secrets)
        self._public = public
        self._forms = (_JOB_KEY, *(_LIKELY_SECRETS if lacks_secrets else ()))
        self._cache: dict[bytes, list[tuple[int, int, bytes]]] = {}
        """The masks of recent texts, which recur in each later request and in the final check."""
        self._cached_bytes = 0

    def secrets_in(self, data: bytes) -> Iterator[Fingerprint]:
        return (hit.found for hit in self.search.hits(data) if not hit.is_path)

    def require_clean(self, data: bytes, place: str) -> None:
        """Raises `SecretFound` if the data has a secret."""
        if not self._has_secrets or self._cache.get(data) == []:
            return
        for secret in self.secrets_in(data):
            raise SecretFound(
                f"wrote nothing, because {secret.name} cannot be masked in {place}",
                code="MX1009",
                hint="if it is no secret, give its variable another name; otherwise, run the batch "
                "again without it there",
            )

    def require_clean_record(self, record: Any, place: str, field: str = "") -> None:  # noqa: ANN401 - JSON
        """Raises `SecretFound` if one of Maxwell's records has a secret, also in a name."""
        if not self._has_secrets:
            return
        if isinstance(record, str):
            if self.text(record) != record:
                self.require_clean(text_bytes(record), f"{place}, field {field!r}")
        elif isinstance(record, (list, tuple)):
            for item in cast("Sequence[Any]", record):
                self.require_clean_record(item, place, field)
        elif isinstance(record, dict):
            fields = cast("dict[Any, Any]", record)
            if field in _TEXT_KEYS or field == "vary":
                self.require_clean_record(list(fields), place, field)
            for key in _free_fields(fields):
                self.require_clean_record(fields[key], place, key)

    def pieces(self, pieces: Sequence[bytes]) -> list[bytes]:
        """Masks the parts of one text. A mask goes to the part in which its secret begins."""
        data = b"".join(pieces)
        masks = iter(self._masks(data))
        if (mask := next(masks, None)) is None:
            return list(pieces)
        masked: list[bytes] = []
        position = 0
        for piece, piece_end in zip(pieces, accumulate(map(len, pieces)), strict=True):
            parts: list[bytes] = []
            while mask is not None and mask[0] < piece_end:
                start, end, label = mask
                parts += (data[position:start], label)
                position, mask = end, next(masks, None)
            changed = b"".join([*parts, data[position:piece_end]])
            masked.append(piece if changed == piece else changed)  # Saves a copy of a long log.
            position = max(position, piece_end)
        return masked

    def text(self, text: str) -> str:
        if len(text) < WINDOW_BYTES and text.isascii():
            return text
        return self._texts([text])[0] if self._masks(text_bytes(text)) else text

    def record(self, record: Any, field: str = "") -> Any:  # noqa: ANN401 - JSON
        """Masks the free text in one of Maxwell's own records."""
        if isinstance(record, str):
            if "…" in record and self.search.length_max:
                record = _CUT_WORD.sub("…", record)
            return self.text(record)
        if isinstance(record, list):
            return [self.record(item, field) for item in cast("list[Any]", record)]
        if not isinstance(record, dict):
            return record
        fields = cast("dict[str, Any]", record)
        masked: dict[str, Any] = {}
        if field in _TEXT_KEYS:
            for key, item in fields.items():
                _add_entry(masked, self.record(key), self.record(item))
        else:
            keys = (key for key in _free_fields(fields) if key not in _NAME_FIELDS)
            masked = fields | {key: self.record(fields[key], key) for key in keys}
        if masked.get("error") and masked.get("cause", "exited") not in ("exited", "wrong_answer"):
            start, space, word = masked["error"].rpartition(" ")  # A kill may have cut it short.
            if self.search.may_begin_in(text_bytes(word)):
                masked["error"] = f"{start}{space}{REDACTED}"
        return masked

    def body(self, body: Any) -> Any:  # noqa: ANN401 - JSON
        """Masks every string of a request or a reply."""
        if isinstance(body, str):
            return self.text(body)
        if isinstance(body, list):
            return [self.body(item) for item in self._joined(cast("list[Any]", body))]
        if not isinstance(body, dict):
            return body
        fields = cast("dict[str, Any]", body)
        masked = {self.text(key): self.body(item) for key, item in fields.items()}
        for key in masked.keys() & fields.keys() & {"logprobs", "logprobsResult"}:
            if masked[key] != fields[key]:  # Their alternatives and bytes spell the tokens too.
                masked[key] = None
        return masked

    def _joined(self, items: list[Any]) -> list[Any]:
        """Masks what spans several items, such as the tokens or the text parts of a reply."""
        for key in _PIECE_KEYS if len(items) > 1 else ():
            places = [place for place, item in enumerate(items) if _is_piece(item, key)]
            texts = [self.text(items[place][key]) for place in places]
            if len(texts) > 1 and self.text(whole := "".join(texts)) != whole:
                items = list(items)
                for place, text in zip(places, self._texts(texts), strict=True):
                    items[place] = items[place] | {key: text}
        return items

    def _texts(self, texts: Sequence[str]) -> list[str]:
        pieces = list(map(text_bytes, texts))
        return [
            text if masked == piece else masked.decode(errors="replace")
            for text, piece, masked in zip(texts, pieces, self.pieces(pieces), strict=True)
        ]

    def _masks(self, data: bytes) -> list[tuple[int, int, bytes]]:
        """Returns disjoint ranges in order, each with its replacement."""
        if (masks := self._cache.get(data)) is None:
            if self._cached_bytes > _CACHE_BYTES_MAX:
                self._cache, self._cached_bytes = {}, 0
            masks = self._cache[data] = self._find_masks(data)
            self._cached_bytes += len(data) + (1 + len(masks)) * _CACHE_ENTRY_BYTES
        return masks

    def _find_masks(self, data: bytes) -> list[tuple[int, int, bytes]]:
        found = [
            (hit.start, hit.end, hit.found.name if hit.is_path else REDACTED)
            for hit in self.search.hits(data)
        ]
        found += ((*key.span(), REDACTED) for form in self._forms for key in form.finditer(data))
        found += (
            (*key.span(), REDACTED) for key in credentials(data) if key[0] not in self._public
        )
        masks: list[tuple[int, int, bytes]] = []
        for start, end, label in sorted(found, key=lambda one: (one[0], -one[1])):
            if not masks or start >= masks[-1][1]:
                masks.append((start, end, label.encode()))
            elif end > masks[-1][1]:  # It overlaps the previous range, which grows to cover it.
                masks[-1] = (masks[-1][0], end, REDACTED.encode())
        return masks


def credentials(data: bytes) -> Iterator[re.Match[bytes]]:
    """Yields the strings that have a secret's form and a random part.

    Models also write `sk-learn` and `user:password@host`, and a masked reply cannot be replayed.
    """
    position = end = 0
    while sign := _SIGNS.search(data, position):
        position = sign.start() + 1
        start = sign.end() if sign[0].decode() in SECRET_FORM_CONTEXTS else sign.start()
        if start < end or (match := _FORMS.match(data, start)) is None:
            continue
        end = match.end()
        if not match[0].startswith(b"-----"):
            is_random = not all(map(_WORDS.fullmatch, _LONG_RUN.findall(match[0])))
            if is_random and not _PLACEHOLDER.search(match[0]):
                yield match
        elif _KEY_BODY.match(match[0]):
            yield match
        else:  # The mere header of a private key matches all that follows it.
            end = start + 1


def _free_fields(record: dict[str, Any]) -> list[str]:
    """Returns the keys of the fields that may hold free text."""
    return [
        key
        for key, item in record.items()
        if item and type(item) is not int and key not in _FIXED_FIELDS
    ]


def _add_entry(entries: dict[str, Any], key: str, value: Any) -> None:  # noqa: ANN401 - JSON
    """Adds an entry whose key was changed, and sums the counts of keys that have become equal."""
    entries[key] = entries.get(key, 0) + value if isinstance(value, int) else value


def _is_piece(item: Any, key: str) -> bool:  # noqa: ANN401 - JSON
    """Whole messages, which have a role, do not continue each other."""
    if not isinstance(item, dict):
        return False
    return "role" not in item and isinstance(cast("dict[str, Any]", item).get(key), str)
