"""Maps the names and tags of templates to those of images."""

from __future__ import annotations

import hashlib
import re
from typing import Final, NamedTuple

from maxwell.node.e2b.errors import invalid
from maxwell.runtimes.vm.images.names import BUILD_ID, parse_name, tenant_prefix

DEFAULT_TAG: Final = "default"
TAGS_MAX: Final = 100
_NAME_LENGTH_MAX: Final = 1_000
_ID_LENGTH_MAX: Final = 100
_TAG: Final = re.compile(r"\w[\w.-]{0,75}", re.ASCII)


class TemplateName(NamedTuple):
    """A client's `NAME` or `NAME:TAG`."""

    name: str
    tag: str
    grant_id: str

    @classmethod
    def parse(cls, text: str, grant_id: str) -> TemplateName:
        """Raises `E2bError` if the text cannot be a name."""
        name, colon, tag = text.rpartition(":")
        name, tag = (name, tag) if colon and "/" not in tag else (text, "")
        if not name or len(text) > _NAME_LENGTH_MAX or not text.isprintable():
            raise invalid(
                f"invalid template name {text[:80]!r}: expected 1 to {_NAME_LENGTH_MAX:,} "
                "printable characters"
            )
        return cls(name, tag, grant_id)

    @property
    def id(self) -> str:
        """The name, or a substitute that is valid in an image's name and in a URL.

        >>> [TemplateName(name, "", "").id for name in ("my-app", "My App")]
        ['my-app', 'my-app-96c6f41782b14e46']
        """
        name = self.name
        if "/" not in name and len(name) <= _ID_LENGTH_MAX and parse_name(name) == f"{name}:latest":
            return name
        words = re.findall(r"[a-z0-9]+", name.lower()[:60])
        return "-".join([*words, hashlib.sha256(name.encode()).hexdigest()[:16]])

    @property
    def repository(self) -> str:
        return tenant_prefix(self.grant_id) + self.id

    def image_name(self, tag: str = "") -> str:
        return f"{self.repository}:{translate_tag(tag or self.tag or DEFAULT_TAG)}"


def translate_tag(tag: str) -> str:
    """Swaps E2B's default tag and that of images."""
    return {DEFAULT_TAG: "latest", "latest": DEFAULT_TAG}.get(tag, tag)


def checked_tags(tags: list[str]) -> list[str]:
    """Returns tags without repetitions; raises `E2bError` if a client may not assign them."""
    for tag in tags:
        if _TAG.fullmatch(tag) is None or BUILD_ID.fullmatch(tag):
            raise invalid(
                f"invalid tag {tag[:80]!r}: expected up to 76 letters, digits and `_.-`, and not "
                "the ID of a build"
            )
    if not 0 < len(tags) <= TAGS_MAX:
        raise invalid(f"tags: expected 1 to {TAGS_MAX}")
    return list(dict.fromkeys(tags))
