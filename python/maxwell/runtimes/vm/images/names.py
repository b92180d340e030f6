"""Parses image names, which follow Docker's `[registry/]repository[:tag]` syntax."""

from __future__ import annotations

import re
from typing import Final

from maxwell.errors import VmError

DEFAULT_NAME: Final = "default:latest"
INTERPRETER_NAME: Final = "code-interpreter-v1:latest"
"""The template that E2B's code interpreter SDK asks for by default."""
CODING_NAME: Final = "coding-v1:latest"
BUILTIN_NAMES: Final = (DEFAULT_NAME, INTERPRETER_NAME, CODING_NAME)
"""The images that are built on first use."""
BUILD_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""A tag that records a build of a template, and does not keep its image."""
_NAME_LENGTH_MAX: Final = 200
"""A name is stored as a file name, which has at most 255 bytes."""
_COMPONENT: Final = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_NAME: Final = re.compile(
    rf"(?P<repository>(?:[a-z0-9][a-z0-9.-]*:[0-9]+/)?{_COMPONENT}(?:/{_COMPONENT})*)"
    r"(?::(?P<tag>\w[\w.-]{0,127}))?",
    re.ASCII,
)
_TENANT_PREFIX: Final = re.compile(r"grant-[0-9a-f]{16}/")
_DIGEST_PREFIX: Final = re.compile(r"sha256:([0-9a-f]{1,64})|([0-9a-f]{4,64})")


def parse_name(text: str) -> str | None:
    """Returns a name with its tag and without Docker Hub's prefix, or None if it is invalid."""
    if len(text) > _NAME_LENGTH_MAX or (match := _NAME.fullmatch(text)) is None:
        return None
    repository = re.sub(r"^(index\.)?docker\.io/(library/(?=[^/]+$))?", "", match["repository"])
    if repository == "sha256" or re.fullmatch(r"[0-9a-f]{64}", repository):
        return None
    return f"{repository}:{match['tag'] or 'latest'}"


def require_name(text: str) -> str:
    """Returns `parse_name`, or raises MX2104."""
    if (name := parse_name(text)) is None:
        raise VmError(
            f"invalid image name: {text!r}",
            code="MX2104",
            hint="use lowercase letters, digits and `._-/`, with an optional tag, as in `agent:v2`",
        )
    return name


def is_reference(text: str) -> bool:
    """Returns whether a text is a digest, a name, or a name with a registry's digest."""
    name = re.sub(r"@sha256:[0-9a-f]{64}\Z", "", text)
    return parse_name(name) is not None or parse_digest_prefix(text) is not None


def names_registry(text: str) -> bool:
    """Returns whether a reference starts with a host. Podman's local names have `localhost/`.

    >>> [names_registry(text) for text in ("docker.io/python:3", "python:3.12", "team/agent")]
    [True, False, False]
    """
    host, separator, _ = text.partition("/")
    return bool(separator) and ("." in host or ":" in host) and is_reference(text)


def tenant_prefix(grant_id: str) -> str:
    """Returns the start of the names of a root grant's images; empty for the operator."""
    return grant_id and f"grant-{grant_id}/"


def is_tenant_name(name: str) -> bool:
    return _TENANT_PREFIX.match(name) is not None


def parse_digest_prefix(text: str) -> str | None:
    """Returns the hexadecimal digits of a digest or of the start of one."""
    match = _DIGEST_PREFIX.fullmatch(text)
    return None if match is None else match[1] or match[2]
