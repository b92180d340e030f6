"""Generates the OpenAPI document from the route table and the API models."""

from __future__ import annotations

import ast
import inspect
import re
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.price_list import status as price_status
from maxwell.node.http.responses import JSON_TYPE
from maxwell.node.http.routes import BYTES_TYPE, LINES_TYPE, ROUTES, ContentTypes, JsonLines
from maxwell.records import (
    call_list,
    code_versions,
    comparison,
    energy_cost_pair,
    exit_status,
    judging,
    pick,
    private_terms,
    rate_limits,
    run_order,
    task_results,
    threshold,
    transcript,
)
from maxwell.records.api import daily_usage, exec_models, file_models
from maxwell.records.api import models as api
from maxwell.version import __version__

if TYPE_CHECKING:
    from maxwell.node.http.routes import Parameter, Route

_REFERENCE: Final = "#/components/schemas/{name}"
_ERROR_DESCRIPTIONS: Final = {
    400: "Invalid request",
    402: "Insufficient energy",
    403: "The user in the sandbox lacks the permission",
    404: "Process, path, account or grant not found",
    409: "The name, account or submission ID is in use, or the job is paused or not ready",
    411: "Missing Content-Length header",
    413: "Request or file too large",
    502: "Nothing listens on the port",
    507: "The disk is full or the upload quota is exhausted",
}
_COMMON_ERRORS: Final = {401: "Missing or invalid token", 500: "Internal server error"}


def openapi_document() -> dict[str, object]:
    kinds: list[object] = [api.Error]
    for route in ROUTES:
        kinds += _records(route.response) + _records(route.body)
    schemas, components = msgspec.json.schema_components(
        kinds, schema_hook=_any_schema, ref_template=_REFERENCE
    )
    records = (call_list, rate_limits, exit_status, judging, task_results, comparison)
    records += (code_versions, energy_cost_pair, pick, run_order, threshold, transcript)
    modules = (daily_usage, *records, private_terms, api, exec_models, file_models, price_status)
    for name, schema in components.items():
        module = next(m for m in modules if hasattr(m, name))
        for record in getattr(module, name).__mro__:
            if record.__module__ == module.__name__:
                _describe_fields(schema["properties"], record)
    by_kind = dict(zip(map(repr, kinds), schemas, strict=True))
    paths: dict[str, dict[str, object]] = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, by_kind)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Maxwell node",
            "version": __version__,
            "description": "The HTTP API of the Maxwell daemon, which runs processes on an "
            "energy budget. Measurements are integers with the unit in the field name. "
            "One credit is the right to use one microjoule.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "Required over TCP; not required on the Unix socket",
                }
            },
        },
    }


def _describe_fields(properties: dict[str, dict[str, object]], record: type) -> None:
    """Copies a model's field docstrings into its schema properties."""
    (source,) = ast.parse(inspect.getsource(record)).body
    assert isinstance(source, ast.ClassDef)
    for field, below in pairwise(source.body):
        match field, below:
            case (
                ast.AnnAssign(target=ast.Name(id=name)),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                properties[name]["description"] = " ".join(text.split())
            case _:
                pass


def _operation(route: Route, schemas: dict[str, dict[str, object]]) -> dict[str, object]:
    response: dict[str, object] = {"description": route.text}
    if isinstance(route.response, JsonLines):
        kinds = [schemas[repr(kind)] for kind in route.response.kinds]
        content: dict[str, object] = {LINES_TYPE: {"schema": {"anyOf": kinds}}}
        if route.response.alternative:
            content[route.response.alternative] = {}
        response["content"] = content
    elif isinstance(route.response, ContentTypes):
        response["content"] = {kind: {} for kind in route.response.names}
    elif route.response is not None:
        response["content"] = {JSON_TYPE: {"schema": schemas[repr(route.response)]}}
    error = {"content": {JSON_TYPE: {"schema": schemas[repr(api.Error)]}}}
    errors = {
        status: _ERROR_DESCRIPTIONS[status] for status in route.error_statuses
    } | _COMMON_ERRORS
    operation: dict[str, object] = {
        "operationId": route.name,
        "summary": route.text,
        "responses": {
            str(route.status): response,
            **{str(status): {"description": text, **error} for status, text in errors.items()},
        },
    }
    names = [_in_path(name) for name in re.findall(r"{(\w+)}", route.path)]
    parameters = names + [_in_query(parameter) for parameter in route.parameters]
    if parameters:
        operation["parameters"] = parameters
    if route.body is bytes:
        operation["requestBody"] = {"content": {BYTES_TYPE: {}}}
    elif route.body is not None:
        content = {JSON_TYPE: {"schema": schemas[repr(route.body)]}}
        operation["requestBody"] = {"required": True, "content": content}
    return operation


def _any_schema(kind: type) -> dict[str, object]:
    """Returns the schema for untyped values, such as fleet file settings."""
    assert kind is object, kind
    return {"description": "Any value"}


def _in_path(name: str) -> dict[str, object]:
    return {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}


def _in_query(parameter: Parameter) -> dict[str, object]:
    is_day = parameter.kind == "day"
    schema: dict[str, object] = {"type": "string" if is_day else parameter.kind}
    if is_day:
        schema["format"] = "date"
    if parameter.kind == "integer":
        schema["minimum"] = 0
    if parameter.choices:
        schema["enum"] = list(parameter.choices)
    return {
        "name": parameter.name,
        "in": "query",
        "description": parameter.text,
        "schema": schema,
    }


def _records(content: object) -> list[object]:
    """Returns the model types used by a request or response body."""
    if isinstance(content, JsonLines):
        return list(content.kinds)
    return [] if content in (None, bytes) or isinstance(content, ContentTypes) else [content]
