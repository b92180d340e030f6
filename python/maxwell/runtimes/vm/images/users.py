"""Resolves `USER[:GROUP]` with an image's account files, by Docker's rules."""

from __future__ import annotations

import re
from itertools import count
from typing import Final, NamedTuple

from maxwell.errors import ConfigError

ID_MAX: Final = 2**31 - 1
"""Docker's limit."""
GROUPS_MAX: Final = 4_096
"""Keeps a user's groups well within one frame of the agent protocol."""
SANDBOX_USER: Final = "user"
SANDBOX_HOME: Final = f"/home/{SANDBOX_USER}"


class Account(NamedTuple):
    """The identity of a guest's command."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    home: str = "/root"


def resolve_user(text: str, passwd: bytes, group: bytes) -> Account:
    """Returns the account for names or numbers. A number needs no entry in the files.

    >>> resolve_user("app", b"app:x:5:6::/srv:/bin/sh", b"audio:x:29:app")
    Account(uid=5, gid=6, groups=(6, 29), home='/srv')

    Raises:
        ConfigError: MX1001 if a name is unknown.
    """
    user_text, _, group_text = text.partition(":")
    users, groups = _entries(passwd), _entries(group)
    uid, entry = _look_up(user_text or "0", users, "user", "/etc/passwd")
    home = entry[5] if entry and entry[5] else "/"
    if group_text:  # An explicit group replaces the supplementary groups.
        gid, _ = _look_up(group_text, groups, "group", "/etc/group")
        return Account(uid, gid, (gid,), home)
    gid = (_parse_id(entry[3]) or 0) if entry else 0
    others = [int(fields[2]) for fields in groups if entry and entry[0] in fields[3].split(",")]
    if len(gids := tuple(dict.fromkeys([gid, *others]))) > GROUPS_MAX:
        raise ConfigError(
            f"the user {user_text!r} is in {len(gids)} groups; the limit is {GROUPS_MAX}",
            code="MX1001",
            hint="select one group with `--user USER:GROUP`",
        )
    return Account(uid, gid, gids, home)


def with_sandbox_user(passwd: bytes, group: bytes) -> tuple[bytes, bytes]:
    """Returns the account files as they are once the agent has added a sandbox's default user."""
    uids = {entry[0]: int(entry[2]) for entry in _entries(passwd)}
    gids = {entry[0]: int(entry[2]) for entry in _entries(group)}
    if SANDBOX_USER in uids:
        return passwd, group
    uid = _free_id(1_000, set(uids.values()))
    gid = gids.get(SANDBOX_USER, _free_id(uid, set(gids.values())))
    return (
        passwd + f"\n{SANDBOX_USER}:x:{uid}:{gid}::{SANDBOX_HOME}:".encode(),
        group + f"\n{SANDBOX_USER}:x:{gid}:".encode(),
    )


def _free_id(first: int, taken: set[int]) -> int:
    return next(number for number in count(first) if number not in taken)


def _entries(data: bytes) -> list[list[str]]:
    """Returns the valid lines of an account file, padded to at least six fields."""
    lines = (line.strip() for line in data.decode("utf-8-sig", "replace").split("\n"))
    rows = (f"{line}:::::".split(":") for line in lines if line[:1] != "#" and "\0" not in line)
    return [row for row in rows if row[0] and _parse_id(row[2]) is not None]


def _parse_id(text: str) -> int | None:
    return int(text) if re.fullmatch(r"[0-9]{1,10}", text) and int(text) <= ID_MAX else None


def _look_up(
    text: str, entries: list[list[str]], kind: str, path: str
) -> tuple[int, list[str] | None]:
    number = _parse_id(text)
    for entry in entries:
        if (entry[0] == text) if number is None else (int(entry[2]) == number):
            return int(entry[2]), entry
    if number is None:
        raise ConfigError(
            f"the image has no {kind} {text!r}",
            code="MX1001",
            hint=f"give --user a name from the image's {path}, or a number up to {ID_MAX}",
        )
    return number, None
