"""Collects the tokens that a tokenizer matches before it splits the text."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.proofs.transformers.checkpoint_files import (
    JsonObject,
    as_list,
    as_object,
    corrupt,
    quote,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

_FLAGS: Final = ("single_word", "lstrip", "rstrip", "special")


def token_text(value: object) -> object:
    """Returns the text of a token, which settings give as a string or as an object with flags."""
    return as_object(value).get("content", value)


def named_tokens(settings: JsonObject) -> JsonObject:
    """Returns the tokens that have a name, such as `eos_token` or a model's own `image_token`."""
    named = {name: value for name, value in settings.items() if name.endswith("_token")}
    for key in ("model_specific_special_tokens", "extra_special_tokens"):
        named |= as_object(settings.get(key))
    return {name: value for name, value in named.items() if isinstance(token_text(value), str)}


def add_tokens(
    spec: JsonObject,
    settings: JsonObject,
    listed: JsonObject,
    vocabulary: Mapping[str, int],
    size: int,
) -> list[str]:
    """Adds the tokens of `settings` and of added_tokens.json (`listed`) to a valid tokenizer.

    As in Transformers, a token outside `vocabulary` gets the next free ID, whichever it states.
    Returns the tokens that were left out because the model has only `size` embeddings.
    """
    before = {entry["content"]: entry for entry in as_list(spec.get("added_tokens"))}
    entries, next_id = dict(before), max(vocabulary.values(), default=-1) + 1
    # `normalized` has no effect without a normalizer, so it must not change the digest.
    normalizes = bool(spec.get("normalizer"))
    omitted: list[str] = []
    for content, entry in _declared_tokens(settings, listed, before, normalizes).items():
        token_id = vocabulary.get(content, next_id)
        if token_id >= size:
            omitted.append(content)
        elif content:
            next_id = max(next_id, token_id + 1)
            entries[content] = {
                **before.get(content, {}),
                **{flag: entry.get(flag, False) for flag in _FLAGS},
                "normalized": entry.get("normalized", not entry.get("special")),
                "content": content,
                "id": token_id,
            }
            if content in before and not normalizes:
                entries[content]["normalized"] = before[content].get("normalized", False)
    if entries != before:
        spec["added_tokens"] = sorted(entries.values(), key=lambda entry: entry["id"])
    return omitted


def _declared_tokens(
    settings: JsonObject, listed: JsonObject, present: JsonObject, normalizes: bool
) -> dict[str, JsonObject]:
    """Returns the flags of the tokens to add or update, in the order of Transformers."""
    named = named_tokens(settings).values()
    extra = settings.get("extra_special_tokens") or settings.get("additional_special_tokens")
    fixed = {"special": True} if normalizes else {"special": True, "normalized": False}
    special = {
        text: as_object(value) | fixed
        for value in (*named, *as_list(extra))
        if isinstance(text := token_text(value), str)
    }
    numbered: dict[int, JsonObject] = {}
    for content, token_id in listed.items():
        if type(token_id) is not int:
            raise corrupt(f"the ID of the token {quote(content)} is not an integer")
        if content not in present:
            numbered[token_id] = {"content": content, "special": content in special}
    for key, entry in as_object(settings.get("added_tokens_decoder")).items():
        if not (key.isascii() and key.isdigit() and len(key) < 10):
            raise corrupt(f"added_tokens_decoder has the invalid token ID {quote(key)}")
        if not isinstance(as_object(entry).get("content"), str):
            raise corrupt(f"token {key} in added_tokens_decoder has no content")
        numbered[int(key)] = entry
    declared = {entry["content"]: entry for _, entry in sorted(numbered.items())}
    for text, entry in special.items():
        if text not in present:
            declared.setdefault(text, entry)
    for text in (str(token_text(value)) for value in named):
        declared[text] = (declared.get(text) or present[text]) | {"special": True}
    return declared
