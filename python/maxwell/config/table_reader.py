"""Typed access to one TOML table, rejecting unknown keys.

Every error names the file, the line if known, the table and the key. Given `ErrorCollector`, a
table records errors and returns placeholder values so that parsing can continue.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import contextmanager
from decimal import Decimal
from functools import cached_property
from typing import TYPE_CHECKING, NoReturn, cast

from maxwell.config.job_options import OPTIONS_BY_FLAG_WORD
from maxwell.errors import ConfigError, choices_hint, near_miss
from maxwell.units import (
    format_bytes,
    format_cost,
    format_duration,
    format_energy,
    format_power,
    parse_bytes,
    parse_cost_microusd,
    parse_daily_cost_microusd,
    parse_duration_ns,
    parse_energy_uj,
    parse_power_mw,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from maxwell.config.error_collector import ErrorCollector
    from maxwell.config.toml_line_numbers import KeyPath

NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
HOST_PATH_KEYS = frozenset({"module", "dirs", "stdin"})
"""Keys that hold host paths, which may be arbitrary bytes. Other strings must be UTF-8."""
TEXT_LENGTH_MAX = 65_536
LIST_LENGTH_MAX = 4_096


class Source:
    """The origin of a fleet, used to add line numbers to errors.

    Args:
        name: the file name, or a label for data passed through the API.
        text: the file's contents, which must be valid TOML, or None.
        flags: the flag that sets each key, if errors should name that instead of a location.
        manual: the page that describes the keys.
    """

    def __init__(
        self,
        name: str,
        text: str | None = None,
        *,
        flags: Mapping[str, str] | None = None,
        manual: str = "fleet-file",
    ) -> None:
        self.manual = manual
        self.name = name
        self.flags = flags or {}
        self._text = text

    @cached_property
    def _key_lines(self) -> dict[KeyPath, int]:
        """Line number of each key, computed on the first error to avoid rescanning valid files."""
        from maxwell.config.toml_line_numbers import find_key_lines

        return {} if self._text is None else find_key_lines(self._text)

    @cached_property
    def _marked(self) -> dict[str, object]:
        """The file, parsed again with each `0o`, `0x` or `0b` integer changed; see `is_decimal`."""
        import tomllib

        from maxwell.config.toml_line_numbers import mark_prefixed_integers

        return {} if self._text is None else tomllib.loads(mark_prefixed_integers(self._text))

    def is_decimal(self, table: str, index: int | None, key: str, value: object) -> bool:
        """Returns whether an integer is written in decimal, and so is unchanged in `_marked`."""
        found = self._marked.get(table)
        if isinstance(found, list) and index is not None:
            found = cast("list[object]", found)[index]
        return isinstance(found, dict) and cast("dict[str, object]", found).get(key) == value

    def locate(self, table: str, index: int | None, key: str | None) -> str:
        """Returns `file:line` of a key, falling back to its table and then to the file name.

        Args:
            table: the table name; empty for the root table.
            index: position in a `[[table]]` array; None for `[table]`.
        """
        if not table:
            table, key = key or "", None
        if not table:
            return self.name
        for location in ((table, index or 0, key or ""), (table, index or 0, ""), (table, 0, "")):
            if location in self._key_lines:
                return f"{self.name}:{self._key_lines[location]}"
        return self.name


class Table:
    """Reads and validates the values of one TOML table.

    Args:
        path: the table name, such as `process`; empty for the root table.
        index: position in an array of tables such as `[[process]]`.
        open_keys: whether unknown keys are allowed and returned by `rest`.
        overridden: keys set on the command line, for error messages.
        errors: the error collector; None raises on the first error.
    """

    def __init__(
        self,
        data: Mapping[str, object],
        *,
        source: Source,
        path: str,
        index: int | None = None,
        known: Sequence[str],
        open_keys: bool = False,
        overridden: Collection[str] = (),
        errors: ErrorCollector | None = None,
    ) -> None:
        self.data = data
        self._source = source
        self._path = path
        self._index = index
        self._known = known
        self.overridden = overridden
        self._errors = errors
        self._open_keys = open_keys
        self.label = f"[{path}]" if index is None else f"[[{path}]] {index + 1}"
        name = data.get("name")
        if isinstance(name, str) and index is not None:
            self.label = f"{path} {name[:64]!r}"
        if not open_keys:
            for key in data:
                if key not in known:
                    meant = OPTIONS_BY_FLAG_WORD.get(key) if path == "process" else None
                    self.report_error(
                        key,
                        f"unknown key {short_repr(key)}",
                        code="MX1001",
                        hint=choices_hint(meant.key if meant else key, known),
                    )

    def fail(self, key: str | None, text: str, *, code: str, hint: str | None = None) -> NoReturn:
        """Raises a `ConfigError` with the key's location, for errors that stop parsing."""
        raise ConfigError(self._located(key, text), code=code, hint=hint)

    def report_error(
        self, key: str | None, text: str, *, code: str, hint: str | None = None
    ) -> None:
        """Records a recoverable error, or raises it if there is no error collector."""
        self._record(ConfigError(self._located(key, text), code=code, hint=hint))

    def reject(
        self, key: str, problem: str, *, code: str = "MX1006", hint: str | None = None
    ) -> None:
        """Reports `KEY: problem` with `report_error`. The default code means an invalid value."""
        self.report_error(key, f"{key}: {problem}", code=code, hint=hint)

    @contextmanager
    def collecting_at(self, key: str) -> Generator[None]:
        """Records a `ConfigError` raised in the block, prefixed with the key's location."""
        try:
            yield
        except ConfigError as error:
            self._record_at(key, error)

    @contextmanager
    def collecting(self) -> Generator[None]:
        """Records a `ConfigError` raised in the block so that parsing can continue."""
        try:
            yield
        except ConfigError as error:
            self._record(error)

    def _record_at(self, key: str, error: ConfigError) -> None:
        self.report_error(key, error.message, code=error.code, hint=error.hint)

    def _located(self, key: str | None, text: str) -> str:
        if flag := self._source.flags.get(key or ""):
            return f"{flag}: {text.removeprefix(f'{key}: ')}"
        return f"{self.where(key)}: {text}"

    def _record(self, error: ConfigError) -> None:
        if self._errors is None:
            raise error
        self._errors.add(error)

    def what(self, key: str) -> str:
        """Returns the error message prefix for a value: file, line, table and key."""
        return f"{self.where(key)}: {key}"

    def has(self, key: str) -> bool:
        return key in self.data

    def raw(self, key: str) -> object:
        """Returns a value without validation."""
        return self.data[key]

    def is_decimal(self, key: str) -> bool:
        """Returns whether an integer comes from a file that writes it in decimal."""
        return self._source.is_decimal(self._path, self._index, key, self.data[key])

    def rest(self) -> dict[str, object]:
        return {key: value for key, value in self.data.items() if key not in self._known}

    def required(self, key: str, *, example: str) -> None:
        if key not in self.data and not self.misspelt(key):
            self.report_error(
                None, f"{key!r} is missing", code="MX1003", hint=f"add {key} = {example}"
            )

    def misspelt(self, key: str) -> bool:
        """Returns whether the table has an unknown key that looks like a misspelling of `key`.

        Such a key has already been reported as an error.
        """
        if self._open_keys:
            return False
        others = (other for other in self.data if other not in self._known)
        return any(near_miss(other, (key,)) for other in others)

    def exclusive(self, key: str, other: str, *, hint: str) -> None:
        if key in self.data and other in self.data:
            self.report_error(
                key, f"{key!r} and {other!r} are mutually exclusive", code="MX1009", hint=hint
            )

    def name(self, key: str = "name") -> str:
        """Returns a required name of at most 64 letters, digits, `.`, `_` and `-`."""
        if key not in self.data:
            self.required(key, example=f'"my-{self._path}"')
            return ""
        text = self.text(key, default="")
        if isinstance(self.data[key], str) and NAME_PATTERN.fullmatch(text) is None:
            self.reject(
                key,
                f"invalid name {text[:80]!r}",
                hint="use 1 to 64 letters, digits, '.', '_' or '-', starting with a letter or "
                "digit",
            )
        return text

    def text(self, key: str, *, default: str) -> str:
        value = self.data.get(key, default)
        if not isinstance(value, str):
            self._wrong_type(key, value, expected="a string")
            return default
        self._check_string(key, value)
        return value

    def choice(self, key: str, choices: Sequence[str], *, default: str) -> str:
        value = self.text(key, default=default)
        if value in choices:
            return value
        hint = choices_hint(value, choices)
        self.reject(key, f"invalid value {short_repr(value)}", code="MX1008", hint=hint)
        return default

    def boolean(self, key: str, *, default: bool) -> bool:
        value = self.data.get(key, default)
        if not isinstance(value, bool):
            self._wrong_type(key, value, expected="true or false")
            return default
        return value

    def integer(self, key: str, *, default: int, minimum: int, maximum: int) -> int:
        value = self.data.get(key, default)
        if not isinstance(value, int) or isinstance(value, bool):
            self._wrong_type(key, value, expected="an integer")
            return default
        if not minimum <= value <= maximum:
            self.reject(
                key,
                f"out of range: {short_repr(value)}",
                hint=f"use a value from {minimum} to {maximum}",
            )
            return default
        return value

    def ratio(self, key: str, *, default: int, scale: int) -> int:
        """Reads a number from 0 to 1 and returns it multiplied by `scale`, as an integer.

        Reports an error if the number is not a multiple of 1 / `scale`.
        """
        if key not in self.data:
            return default
        value = self.data[key]
        if isinstance(value, bool) or not isinstance(value, (int, float, Decimal)):
            self._wrong_type(key, value, expected="a number from 0 to 1")
            return default
        exact = Decimal(repr(value)) if isinstance(value, float) else Decimal(value)
        if not exact.is_finite() or not 0 <= exact <= 1:
            self.reject(key, f"out of range: {short_repr(value)}", hint="use a value from 0 to 1")
            return default
        scaled = exact * scale
        if scaled != int(scaled):
            self.reject(
                key,
                f"too many decimal places: {short_repr(value)}",
                hint=f"use a multiple of 1/{scale}",
            )
            return default
        return int(scaled)

    def energy_uj(self, key: str, *, default: int | None, minimum: int = 0) -> int | None:
        return self._quantity(
            key, parse_energy_uj, _format_energy_ascii, default=default, minimum=minimum
        )

    def cost_microusd(self, key: str) -> int | None:
        return self._quantity(key, parse_cost_microusd, format_cost, default=None, minimum=0)

    def daily_cost_microusd(self, key: str) -> int | None:
        return self._quantity(key, parse_daily_cost_microusd, format_cost, default=None, minimum=0)

    def power_mw(self, key: str, *, default: int | None, minimum: int = 0) -> int | None:
        return self._quantity(key, parse_power_mw, format_power, default=default, minimum=minimum)

    def duration_ns(self, key: str, *, default: int | None, minimum: int = 0) -> int | None:
        return self._quantity(
            key, parse_duration_ns, format_duration, default=default, minimum=minimum
        )

    def memory_bytes(self, key: str, *, default: int, minimum: int, maximum: int) -> int:
        value = self._quantity(key, parse_bytes, format_bytes, default=default, minimum=minimum)
        assert value is not None
        if value > maximum:
            self.reject(
                key,
                f"out of range: {short_repr(self.data.get(key))}",
                hint=f'use at most "{format_bytes(maximum, exact=True)}"',
            )
            return default
        return value

    def texts(self, key: str) -> tuple[str, ...]:
        """Returns a list of strings; empty if the key is absent."""
        if key not in self.data:
            return ()
        value = self.data[key]
        if not isinstance(value, (list, tuple)):
            self._wrong_type(key, value, expected="a list of strings")
            return ()
        items = cast("Sequence[object]", value)
        if not self._check_length(key, len(items)):
            return ()
        texts: list[str] = []
        for item in items:
            if not isinstance(item, str):
                self._wrong_type(key, item, expected="a list of strings only")
                return ()
            self._check_string(key, item)
            texts.append(item)
        return tuple(texts)

    def pairs(self, key: str) -> tuple[tuple[str, str], ...]:
        """Returns a table of strings as pairs sorted by key; empty if the key is absent."""
        if key not in self.data:
            return ()
        value = self.data[key]
        if not isinstance(value, Mapping):
            self._wrong_type(key, value, expected='a table such as { NAME = "value" }')
            return ()
        raw = cast("Mapping[str, object]", value)
        if not self._check_length(key, len(raw)):
            return ()
        pairs: list[tuple[str, str]] = []
        for name, text in raw.items():
            if not name or "=" in name or "\0" in name:
                self.reject(key, f"invalid variable name {short_repr(name)}")
            if not isinstance(text, str):
                self._wrong_type(key, text, expected=f"a string for {name[:64]}")
                continue
            self._check_string(key, name)
            self._check_string(key, text)
            pairs.append((name, text))
        return tuple(sorted(pairs))

    def location(self, key: str | None) -> str:
        """Returns the file and the line of a key, for messages."""
        if key in self.overridden:
            return "command line"
        return self._source.locate(self._path, self._index, key)

    def where(self, key: str | None) -> str:
        """Returns file, line and table, for messages about a key."""
        location = self.location(key)
        return (
            f"{location}: {self.label}" if self._path and key not in self.overridden else location
        )

    def _quantity(
        self,
        key: str,
        parse: Callable[..., int],
        formatter: Callable[[int], str],
        *,
        default: int | None,
        minimum: int,
    ) -> int | None:
        if key not in self.data:
            return default
        raw = self.data[key]
        try:
            value = parse(raw, what=key)
        except ConfigError as error:
            self._record_at(key, error)
            return default
        if value < minimum:
            problem = "must be above zero" if minimum == 1 else "too small"
            hint = f'use at least "{formatter(minimum)}"'
            self.reject(key, f"{problem}: {short_repr(raw)}", hint=hint)
            return default
        return value

    def _check_length(self, key: str, count: int) -> bool:
        if count > LIST_LENGTH_MAX:
            self.reject(
                key, f"too many items: {count:,}", hint=f"use at most {LIST_LENGTH_MAX:,} items"
            )
        return count <= LIST_LENGTH_MAX

    def _check_string(self, key: str, text: str) -> None:
        if "\0" in text:
            self.reject(key, "contains a NUL character")
        if len(text) > TEXT_LENGTH_MAX:
            self.reject(key, f"longer than {TEXT_LENGTH_MAX:,} characters")
        elif key not in HOST_PATH_KEYS and not is_unicode(text):
            # A command-line argument in another encoding.
            shown = short_repr(text).replace("\\udc", "\\x")  # The bytes, as a shell escapes them.
            hint = "convert the value to UTF-8; check the encoding of the terminal or file name"
            self.reject(key, f"invalid UTF-8: {shown}", hint=hint)

    def _wrong_type(self, key: str, value: object, *, expected: str) -> None:
        self.reject(
            key,
            f"expected {expected}, got {type(value).__name__}: {short_repr(value)}",
            code="MX1004",
            hint=f"see `maxwell docs {self._source.manual}` for the type of each key",
        )


def is_unicode(text: str) -> bool:
    """Returns whether `text` can be encoded as UTF-8.

    Encoding fails for a command-line argument that contained invalid bytes.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _format_energy_ascii(uj: int) -> str:
    """Formats an energy in ASCII, for use in a fleet file."""
    return format_energy(uj).replace("µ", "u")


def short_repr(value: object) -> str:
    """Formats a value for an error message, in at most 65 characters."""
    try:
        text = repr(value) if not isinstance(value, Decimal) else str(value)
    except ValueError:  # exceeds Python's int-to-string digit limit
        return "a number too large to display"
    return text if len(text) <= 64 else text[:64] + "…"
