"""The syntax of `account@node`, which names an account whose home is another node."""

from __future__ import annotations

from typing import Final, NamedTuple

_SEPARATOR: Final = "@"


class AccountName(NamedTuple):
    """An account's name, split into its parts."""

    name: str
    """The name that the account has on its home node."""
    home: str
    """The home node, or an empty string if the name does not give one."""


def split_account(account: str) -> AccountName:
    """Returns the parts of `NAME` or `NAME@HOME`."""
    name, _, home = account.partition(_SEPARATOR)
    return AccountName(name, home)


def join_account(name: str, home: str) -> str:
    """Returns `NAME@HOME`, or only the name if `home` is empty."""
    return f"{name}{_SEPARATOR}{home}" if home else name


def is_qualified(account: str) -> bool:
    """Returns whether a name has the form `NAME@HOME`, even if the user left `HOME` empty."""
    return _SEPARATOR in account
