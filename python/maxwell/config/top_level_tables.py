"""Reads the top-level tables of a fleet file and limits their number."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, cast

from maxwell.config.batches import COUNT_MAX
from maxwell.config.table_reader import Source, Table
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config.error_collector import ErrorCollector

PROCESSES_MAX: Final = 4_096
TABLES_MAX: Final = 4_096
"""Limit on each of accounts, sponsors, rewards, requests and models."""
TABLE_ARRAYS: Final = ("account", "sponsor", "reward", "request", "model", "process")


class Tables:
    """Reads a file's top-level tables, recording and skipping those that fail to parse.

    Raises:
        ConfigError: MX1006 if there are too many tables, before any is parsed.
    """

    def __init__(self, top: Table, source: Source, errors: ErrorCollector) -> None:
        self._top = top
        self._source = source
        self._errors = errors
        self.unread: set[str] = set()
        """Names of the skipped tables. References to them are not reported as errors."""
        self.by_name: dict[tuple[str, str], Table] = {}
        """Tables by their kind and name."""
        for key in TABLE_ARRAYS:
            count = len(_items(top, key))
            if key != "process" and count > TABLES_MAX:
                top.fail(
                    None,
                    f"too many [[{key}]] tables: {count:,}",
                    code="MX1006",
                    hint=f"define at most {TABLES_MAX:,}",
                )
        processes = sum(map(_replica_count, _items(top, "process")))
        if processes > PROCESSES_MAX:
            top.fail(
                None,
                f"too many processes: {processes}",
                code="MX1006",
                hint=f"define at most {PROCESSES_MAX} processes per node",
            )

    def one(
        self, key: str, known: Sequence[str], overrides: Mapping[str, object] | None = None
    ) -> Table:
        """Returns the table `[key]`, or an empty table if it is absent.

        Args:
            overrides: command-line values. Setting `power` removes `budget`, and vice versa.
        """
        value: object = self._top.raw(key) if self._top.has(key) else {}
        if not isinstance(value, Mapping):
            self._top.report_error(
                key, f"{key!r} must be a table", code="MX1004", hint=f"write [{key}]"
            )
            value = {}
        data = dict(cast("Mapping[str, object]", value))
        for name, override in (overrides or {}).items():
            data.pop({"power": "budget", "budget": "power"}.get(name, ""), None)
            data[name] = override
        table = Table(
            data,
            source=self._source,
            path=key,
            known=known,
            overridden=frozenset(overrides or ()),
            errors=self._errors,
        )
        self.by_name[key, ""] = table
        return table

    def read[Record](
        self,
        key: str,
        known: Sequence[str],
        read: Callable[[Table], Record],
        *,
        open_keys: bool = False,
    ) -> list[Record]:
        """Parses each `[[key]]` table by calling the `read` argument, and returns the results."""
        if not self._top.has(key):
            return []
        records: list[Record] = []
        for index, item in enumerate(_items(self._top, key)):
            if not isinstance(item, Mapping):
                self._top.report_error(
                    key,
                    f"{key!r} must be a list of tables",
                    code="MX1004",
                    hint=f"write [[{key}]]",
                )
                break
            data = cast("Mapping[str, object]", item)
            table = Table(
                data,
                source=self._source,
                path=key,
                index=index,
                known=known,
                open_keys=open_keys,
                errors=self._errors,
            )
            name = data.get("name")
            if isinstance(name, str):
                self.by_name[key, name] = table
            try:
                records.append(read(table))
            except ConfigError as error:
                self._errors.add(error)
                self.unread.add(str(name))
        return records


def _items(top: Table, key: str) -> Sequence[object]:
    """Returns the items of `[[key]]`, or `(None,)` if the value is not an array."""
    value = top.raw(key) if top.has(key) else ()
    return cast("Sequence[object]", value) if isinstance(value, (list, tuple)) else (None,)


def _replica_count(process: object) -> int:
    """Returns a `[[process]]` table's `count`, limited to between 1 and `COUNT_MAX`.

    Range errors are reported separately.
    """
    count = (
        cast("Mapping[str, object]", process).get("count") if isinstance(process, Mapping) else 1
    )
    return min(count, COUNT_MAX) if isinstance(count, int) and count > 0 else 1
