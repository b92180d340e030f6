"""The endpoint's errors, in the two formats that E2B's SDKs read."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.node.http.responses import error_response, json_response
from maxwell.records.api.models import Error

if TYPE_CHECKING:
    from starlette.responses import Response

_CONNECT_CODES: Final[dict[int, str]] = {
    HTTPStatus.BAD_REQUEST: "invalid_argument",
    HTTPStatus.UNAUTHORIZED: "unauthenticated",
    HTTPStatus.PAYMENT_REQUIRED: "failed_precondition",
    HTTPStatus.FORBIDDEN: "permission_denied",
    HTTPStatus.NOT_FOUND: "not_found",
    HTTPStatus.CONFLICT: "failed_precondition",
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: "invalid_argument",
    HTTPStatus.TOO_MANY_REQUESTS: "resource_exhausted",
    HTTPStatus.NOT_IMPLEMENTED: "unimplemented",
    HTTPStatus.BAD_GATEWAY: "unavailable",
    HTTPStatus.SERVICE_UNAVAILABLE: "unavailable",
    HTTPStatus.GATEWAY_TIMEOUT: "deadline_exceeded",
    HTTPStatus.INSUFFICIENT_STORAGE: "resource_exhausted",
}


class E2bError(Exception):
    """A failed request.

    Attributes:
        status: the HTTP status.
        node_code: the code of the node API's error, if this reports one.
    """

    def __init__(self, status: int, message: str, node_code: str = "") -> None:
        super().__init__(message)
        self.status, self.message, self.node_code = status, message, node_code

    def response(self) -> Response:
        return json_response({"code": self.status, "message": self.message}, self.status)

    def connect_error(self) -> dict[str, str]:
        """Returns the error object of the Connect protocol."""
        code = _CONNECT_CODES.get(self.status, "internal")
        if (self.status, self.node_code) == (HTTPStatus.CONFLICT, "MX1101"):
            code = "already_exists"
        return {"code": code, "message": self.message}


def invalid(message: str) -> E2bError:
    return E2bError(HTTPStatus.BAD_REQUEST, message)


def unsupported(feature: str, advice: str = "") -> E2bError:
    """Rejects a feature of E2B's service by name."""
    message = f"Maxwell does not support {feature}"
    return E2bError(HTTPStatus.NOT_IMPLEMENTED, f"{message}; {advice}" if advice else message)


def from_node(error: Error, status: int) -> E2bError:
    """Converts an error of the node API."""
    if error.message.startswith("unknown user") or error.message.endswith(": unknown user"):
        status = HTTPStatus.UNAUTHORIZED
    message = f"{error.message}; {error.hint}" if error.hint else error.message
    return E2bError(status, f"{message} [{error.code}]", error.code)


def as_e2b_error(error: Exception) -> E2bError:
    """Converts any exception. Unexpected ones become internal errors."""
    if isinstance(error, E2bError):
        return error
    if isinstance(error.__cause__, E2bError):  # `TimeoutWatch` has ended a call to the node.
        return error.__cause__
    response = error_response(error)
    return from_node(msgspec.json.decode(bytes(response.body), type=Error), response.status_code)
