"""Parses `[[request]]` rules, which allow outbound HTTP requests from Wasm workloads."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.config.schema import RequestConfig
from maxwell.util.url_parser import InvalidUrl, parse_target

if TYPE_CHECKING:
    from maxwell.config.table_reader import Table

TIMEOUT_NS_MAX: Final = 600_000_000_000
"""Ten minutes."""
REQUEST_BYTES_MAX: Final = 1 << 20
ANSWER_BYTES_MAX: Final = 4 << 20
_METHOD: Final = re.compile(r"[A-Z]{1,16}")


def read_request(table: Table) -> RequestConfig:
    """Parses one `[[request]]` table, or raises `ConfigError` (MX1003 to MX1006)."""
    name = table.name()
    table.required("url", example='"https://api.example.com/v1/"')
    default = RequestConfig(name=name, url="")
    url = table.text("url", default="")
    if table.has("url"):
        _check_url(table, url)
    methods = table.texts("methods") if table.has("methods") else default.methods
    for method in methods:
        if not _METHOD.fullmatch(method) or method == "CONNECT":
            table.reject(
                "methods",
                f"unsupported HTTP method {method!r}",
                hint='use upper-case methods other than CONNECT, such as ["GET", "POST"]',
            )
    price = table.energy_uj("price", default=0)
    per_kib = table.energy_uj("price_per_kib", default=0)
    timeout = table.duration_ns("timeout", default=default.timeout_ns, minimum=1_000_000)
    assert price is not None
    assert per_kib is not None
    assert timeout is not None
    if timeout > TIMEOUT_NS_MAX:
        table.reject("timeout", "out of range", hint="use at most 10 min")
    return RequestConfig(
        name=name,
        url=url,
        methods=methods,
        price_credits=price,
        price_per_kib_credits=per_kib,
        timeout_ns=timeout,
        request_bytes_max=table.memory_bytes(
            "request_max", default=default.request_bytes_max, minimum=1, maximum=REQUEST_BYTES_MAX
        ),
        answer_bytes_max=table.memory_bytes(
            "answer_max", default=default.answer_bytes_max, minimum=1, maximum=ANSWER_BYTES_MAX
        ),
        local=table.boolean("local", default=False),
        secret_headers=table.pairs("secret_headers"),
    )


def _check_url(table: Table, url: str) -> None:
    try:
        target = parse_target(url)
    except InvalidUrl as error:
        table.reject(
            "url",
            f"invalid URL {url[:200]!r}: {error}",
            hint='use a URL such as "https://api.example.com/v1/"',
        )
        return
    if "?" in target.path:
        table.reject("url", "must not contain a query string")
