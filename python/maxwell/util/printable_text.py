"""Makes untrusted text safe to print."""

from __future__ import annotations


def escaped(text: str, *, keep: str = "") -> str:
    r"""Spells out the characters that a terminal would not show as text, except those in `keep`.

    >>> escaped("a\x1b[2J\tb", keep="\t")
    'a\\x1b[2J\tb'
    """
    if text.isprintable():
        return text
    return "".join(
        c if c.isprintable() or c in keep else c.encode("unicode_escape").decode() for c in text
    )


def masked(text: str) -> str:
    r"""Replaces each of those characters with a question mark, which keeps the length.

    >>> masked("a\x1b[2J\nb")
    'a?[2J?b'
    """
    return text if text.isprintable() else "".join(c if c.isprintable() else "?" for c in text)


def encodable(text: str) -> str:
    """Spells out lone surrogates, which file names and JSON can hold but UTF-8 cannot."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
