"""Removes identifying details from the messages that a trace quotes."""

from __future__ import annotations

import os
import pwd
import re
from contextlib import suppress
from typing import Final

MESSAGE_CHARACTERS_MAX: Final = 1_000
VALUE_CHARACTERS_MIN: Final = 12
"""Shorter values of environment variables, such as `true` or `emulation`, are ordinary words."""
SECRET_CHARACTERS_MIN: Final = 6
_SECRET_NAME: Final = re.compile(r"KEY|TOKEN|SECRET|PASSW", re.IGNORECASE)
_PATTERNS: Final = (
    (r"\b(?:GPU|MIG)-[\w-]{8,}|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "<uuid>"),
    (r"(?<![\w:])(?:(?:[0-9a-f]{1,4}:){7}|(?:[0-9a-f]{1,4}:)+:)[0-9a-f:]+\b", "<address>"),
    (r"(?:[0-9a-f]{2}:){5}[0-9a-f]{2}|\b\d{1,3}(?:\.\d{1,3}){3}\b", "<address>"),
    (r"(?<![\w/])/(?!dev/(?:kvm|nvidia)|sys/(?:class|module)\b)[^\s:;,'\"`)]+", "<path>"),
    (r"(?<![\w./-])(?!maxwell\.)(?:[\w-]+\.){2,}[a-z]{2,}\b", "<address>"),
    (r"(resolv(?:e|ing) ')[^']+", r"\1<address>"),
)


def redact(message: str) -> str:
    """Replaces paths, addresses, UUIDs, environment values and the host's and user's names."""
    host = os.uname().nodename
    names = {host, host.partition(".")[0], *map(os.environ.get, ("USER", "LOGNAME", "SUDO_USER"))}
    with suppress(KeyError):
        names.add(pwd.getpwuid(os.getuid()).pw_name)
    # URLs go first, because a variable may hold only the start of one.
    message = re.sub(r"\b\w+://\S+", "<url>", message)
    for variable, value in sorted(os.environ.items(), key=lambda item: -len(item[1])):
        is_secret = _SECRET_NAME.search(variable)
        if len(value) >= (SECRET_CHARACTERS_MIN if is_secret else VALUE_CHARACTERS_MIN):
            message = message.replace(value, "/path" if value.startswith("/") else "<value>")
    for pattern, replacement in _PATTERNS:
        message = re.sub(pattern, replacement, message, flags=re.IGNORECASE)
    for name in sorted(filter(None, names - {"root", "maxwell"}), key=len, reverse=True):
        message = re.sub(rf"\b{re.escape(name)}\b", "<name>", message)
    return message[:MESSAGE_CHARACTERS_MAX].encode(errors="replace").decode()
