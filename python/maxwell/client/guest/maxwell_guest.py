"""A client for the guest API, through which a command that Maxwell runs acts on itself.

    import maxwell_guest

    while maxwell_guest.status()["remaining_uj"] > 5_000_000:
        maxwell_guest.report(search())

Maxwell adds this module's directory to each command's `PYTHONPATH`. It needs Python 3.8 and no
other package, and its functions may be called from any thread or child process. Results are the
JSON objects described in `maxwell docs guest-api`, with tensors as lists of integers.
"""

from __future__ import annotations

import binascii
import json
import os
import socket
import struct

TYPE_CHECKING = False  # Importing `typing` would add to the energy bill of every caller.
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from typing import Any

__all__ = [
    "GuestError", "believe", "bid", "claim", "deliver", "infer", "is_available", "observe", "order",
    "report", "request", "status",
]  # fmt: skip

_VARIABLE = "MAXWELL_GUEST_API"
_RESULTS_PER_REQUEST = 10
"""Ten results of the maximum length fit in one request, even if every byte must be escaped."""
_SHORT_RESULTS_PER_REQUEST = 256
_SHORT_RESULT_LENGTH = 64
_RESULT_BYTES_MAX = 4_097
"""The line limit plus one byte, so that Maxwell can detect oversized results."""


class GuestError(Exception):
    """A failed call.

    Attributes:
        code: the API's error code, such as `no_auction`; `unavailable` if it cannot be reached.
        is_outcome_unknown: whether the request was sent but got no response. It may have taken
            effect, so a retry is not safe.
        partial: for `report`, the response for the leading results that were submitted.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.is_outcome_unknown = False
        self.partial: dict[str, Any] = {}

    def __str__(self) -> str:
        return f"{self.message} ({self.code})"


def is_available() -> bool:
    """Returns whether Maxwell started this program."""
    return bool(os.environ.get(_VARIABLE))


def status() -> dict[str, Any]:
    """Returns the energy and dollars spent and remaining, the price, rewards and models."""
    return request("GET", "/v1/status")


def bid(price: float | None = None, *, urgency: float | None = None) -> dict[str, Any]:
    """Sets a fixed bid in credits per microjoule, or the urgency (0 to 1) of automatic bids."""
    bid_ppm = None if price is None else round(price * 1_000_000)
    return request("POST", "/v1/bid", {"bid_ppm": bid_ppm, "urgency": urgency})


def report(*results: object) -> dict[str, Any]:
    """Submits results to the command's rewards. Each result is converted with `str`."""
    lines = [
        str(result).encode(errors="replace")[:_RESULT_BYTES_MAX].decode(errors="replace")
        for result in results
    ]
    is_short = all(len(line) <= _SHORT_RESULT_LENGTH for line in lines)
    size = _SHORT_RESULTS_PER_REQUEST if is_short else _RESULTS_PER_REQUEST
    total: dict[str, Any] = {"submitted": 0, "earned_credits": 0, "claims": []}
    for start in range(0, len(lines), size):
        try:
            response = request("POST", "/v1/report", {"results": lines[start : start + size]})
        except GuestError as error:
            error.partial = total
            raise
        for key in total:
            total[key] += response[key]
    return total


def claim(number: int, probability: float = 1.0) -> dict[str, Any]:
    """States the probability that a number satisfies a `predicate` reward; returns the score."""
    claims = report(f"{number} {float(probability)!r}")["claims"]
    if not claims:
        raise GuestError("no_reward", "the command has no predicate reward")
    return claims[0]


def believe(probabilities: Iterable[float], *, reward: str | None = None) -> dict[str, Any]:
    """Predicts the next chunk of a `stream` reward, with one probability per alphabet symbol."""
    body = {"reward": reward, "probabilities": [float(p) for p in probabilities]}
    return request("POST", "/v1/believe", body)


def observe(*, reward: str | None = None) -> dict[str, Any]:
    """Reads the next chunk of a `stream` reward. `symbols` is empty at the end of the stream."""
    return request("POST", "/v1/observe", {"reward": reward})


def order(*, reward: str | None = None) -> dict[str, Any]:
    """Takes the next order of a `proof` reward."""
    response = request("POST", "/v1/order", {"reward": reward})
    return {**response, "input": _unpack(response["input"])}


def infer(
    model: str, values: Iterable[int], *, tier: int = 0, order: int | None = None
) -> dict[str, Any]:
    """Runs a model, selected by name or digest, on a flat sequence of 16-bit input values."""
    body = {"model": model, "input": _pack("h", values), "tier": tier, "order": order}
    response = request("POST", "/v1/infer", body)
    return {**response, "output": _unpack(response["output"])}


def deliver(result: Mapping[str, Any]) -> dict[str, Any]:
    """Submits an order's result for payment.

    Args:
        result: the value that `infer` returned, or `order` and `accumulators` at tier 1.
    """
    body = dict(result)
    for key, kind in (("output", "h"), ("accumulators", "q")):
        if key in body:
            body[key] = _pack(kind, body[key])
    response = request("POST", "/v1/deliver", body)
    return {**response, "output": _unpack(response["output"])}


def request(method: str, path: str, body: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Sends one request and returns the response's JSON object.

    Raises:
        GuestError: the request failed.
    """
    if not is_available():
        raise GuestError("unavailable", f"{_VARIABLE} is not set")
    content = b"" if body is None else json.dumps(body).encode()
    head = f"{method} {path} HTTP/1.1\r\nHost: maxwell\r\nContent-Length: {len(content)}\r\n\r\n"
    try:
        response = _exchange(head.encode() + content)
    except OSError as error:
        raise GuestError("unavailable", f"cannot reach the guest API: {error}") from error
    try:
        value = json.loads(response.partition(b"\r\n\r\n")[2])
    except ValueError:
        closed = GuestError("unavailable", "the guest API closed the connection")
        closed.is_outcome_unknown = True
        raise closed from None
    if "error" in value:
        raise GuestError(value["error"]["code"], value["error"]["message"])
    return value


def _exchange(message: bytes) -> bytes:
    """Sends a request and reads until the server closes the connection."""
    parts: list[bytes] = []
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as server:
        server.settimeout(None)  # The auction may pause this process for any length of time.
        server.connect(os.environ[_VARIABLE])
        # The server may respond with an error and disconnect before it has read the request.
        try:  # noqa: SIM105 - avoids importing contextlib
            server.sendall(message, socket.MSG_NOSIGNAL)
        except ConnectionError:
            pass
        try:
            while part := server.recv(1 << 18):
                parts.append(part)
        except ConnectionResetError:
            pass
    return b"".join(parts)


def _pack(kind: str, values: Iterable[int]) -> str:
    items = list(values)
    try:
        packed = struct.pack(f"<{len(items)}{kind}", *items)
    except struct.error as error:
        raise GuestError("invalid_request", f"invalid tensor value: {error}") from None
    return binascii.b2a_base64(packed, newline=False).decode()


def _unpack(text: str) -> list[int]:
    packed = binascii.a2b_base64(text)
    return list(struct.unpack(f"<{len(packed) // 2}h", packed))
