"""Validates responses against `/openapi.json`, and `/metrics` with the Prometheus parser."""

from __future__ import annotations

import json
from hashlib import sha256
from typing import Any

import pytest
from jsonschema import Draft202012Validator
from prometheus_client.parser import text_string_to_metric_families

from maxwell.node.http.routes import ROUTES, RUNNING_JOB_ROUTES
from maxwell.node.rpc.messages import Sampled
from maxwell.records.api import models as api
from maxwell.records.api.call_log import encode_step
from maxwell.records.call_list import ModelCall
from maxwell.records.log_files import STDOUT
from support.node.fake_engine import ApiFixture, Client

BODIES = {
    "submit": {"process": {"name": "new", "module": "x.wasm"}},
    "stdin": b"text",
    "kill": {"reason": "enough"},
    "fund": {"energy": "1 J"},
    "bid": {"urgency": 0.5},
    "open_account": {"name": "alice", "share": "10 %"},
    "fund_account": {"energy": "1 J"},
    "limit_account": {"spend_max": "5 USD/day"},
    "make_grant": {"energy": "5 J", "holder": "alice"},
    "limit_grant": {"grant": "00aa", "spend_max": "1 USD"},
    "revoke_grant": {"grant": "00aa"},
    "take_upload": b"text",
}
UPLOADED = sha256(b"text").hexdigest()


class OpenApiDocument:
    """The daemon's OpenAPI document, with a schema validator."""

    def __init__(self, client: Client) -> None:
        self.document: dict[str, Any] = json.loads(client.get("/openapi.json"))

    def check(self, schema: dict[str, Any], body: bytes) -> None:
        whole = {"components": self.document["components"], **schema}
        Draft202012Validator.check_schema(whole)
        Draft202012Validator(whole).validate(json.loads(body))


def test_routes_match_openapi_schema(served: ApiFixture, client: Client) -> None:
    spec = OpenApiDocument(client)
    job = served.engine.add("a")
    served.engine.write("a", b"text\n")
    served.engine.calls.write(
        job.pid, STDOUT, encode_step(job.pid, ModelCall(model="m", tools=("t",)))
    )
    operations = {
        operation["operationId"]: (method, path, operation)
        for path, methods in spec.document["paths"].items()
        for method, operation in methods.items()
    }
    account = spec.document["components"]["schemas"]["Account"]["properties"]
    assert account["share_ppm"]["description"] == "The account's share of the node's income."
    assert sorted(operations) == sorted(route.name for route in ROUTES)
    # `wait` blocks until the process exits, so it must follow `kill`.
    last = ("kill", "wait")
    requires_vm = (
        "vm",
        "directory",
        "delete_directory",
    )  # See conformance/isolation/test_tenant_vms.py.
    requires_job = [
        r.name for r in RUNNING_JOB_ROUTES
    ]  # See conformance/isolation/test_running_jobs.py.
    requires_job += ["tasks", "retry_submission"]  # See test_batch_tasks.py.
    requires_job += ["comparison"]  # See conformance/batches/test_comparison.py.
    requires_job += ["batch_copy", "private_terms"]  # See conformance/batches/test_publishing.py.
    requires_job += ["threshold"]  # See conformance/batches/test_sampling.py.
    requires_job += ["batch_copy", "private_terms"]  # See conformance/batches/test_publishing.py.
    requires_job += ["transcript"]  # See conformance/calls/test_transcripts.py.
    requires_job += ["grant_env"]  # See test_model_keys.py.
    requires_job += ["update_prices", "reset_prices"]  # See conformance/test_price_updates.py.
    for name in [*(operations.keys() - {*last, *requires_vm, *requires_job, "events"}), *last]:
        method, path, operation = operations[name]
        url = path.replace("{name}", "default" if name.endswith("_account") else "a")
        url = url.replace("{digest}", UPLOADED)
        body = BODIES.get(name)
        assert (body is not None) == ("requestBody" in operation), name
        if isinstance(body, dict):
            form = operation["requestBody"]["content"]["application/json"]["schema"]
            spec.check(form, json.dumps(body).encode())
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        client.request(method.upper(), url, data)
        response = client.getresponse()
        content = response.read()
        assert str(response.status) in operation["responses"], (name, content)
        assert response.status < 300, (name, content)
        forms = operation["responses"][str(response.status)].get("content", {None: {}})
        kind = response.headers["content-type"]
        assert kind in forms, name
        if name == "calls":
            assert content.count(b"\n") == 1
        if "schema" in forms[kind]:
            spec.check(forms[kind]["schema"], content)


def test_events_match_openapi_schema(served: ApiFixture, client: Client) -> None:
    spec = OpenApiDocument(client)
    (forms,) = spec.document["paths"]["/v1/events"]["get"]["responses"]["200"]["content"].values()
    client.request("GET", "/v1/events?samples=1")
    lines = client.getresponse()
    sample = api.Sample(node=served.engine.node(), processes=[served.engine.add("a")])
    spec.check(forms["schema"], lines.readline())
    served.engine.do(lambda: served.engine.link.put(Sampled(sample)))
    spec.check(forms["schema"], lines.readline())


def test_error_matches_openapi_schema(client: Client) -> None:
    spec = OpenApiDocument(client)
    status, body = client.ask("POST", "/v1/processes", {"process": {"modul": 1, "funds": 2}})
    forms = spec.document["paths"]["/v1/processes"]["post"]["responses"][str(status)]
    spec.check(forms["content"]["application/json"]["schema"], body)


@pytest.mark.parametrize("count", [0, 2])
def test_metrics_parse_as_prometheus_text(served: ApiFixture, client: Client, count: int) -> None:
    for number in range(count):
        served.engine.add(f"p{number}", energy_uj=number * 1_500_000)
    served.engine.add("dead")
    served.engine.end("dead")
    text = client.get("/metrics")
    assert isinstance(text, bytes)
    families = {family.name: family for family in text_string_to_metric_families(text.decode())}
    assert all(family.documentation for family in families.values())
    joules = families["maxwell_process_energy_joules"].samples
    assert [(s.labels["process"], s.value) for s in joules] == [("p0", 0), ("p1", 1.5)][:count]
    ended = {s.labels["outcome"]: s.value for s in families["maxwell_ended_processes"].samples}
    assert ended == {"finished": 1, "bankrupt": 0}
