"""Clients of every provider reach it through the gateway, with the real key added on the way."""

from __future__ import annotations

import pytest

from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.bypass_detection import bypass_warnings
from maxwell.gateway.shared.environment import is_set_up, providers, with_providers, without_keys
from maxwell.gateway.shared.providers import PROVIDERS
from maxwell.gateway.worker.serving.routes import find_route
from support.gateway.program_environment import program_environment
from support.gateway.session import APIS, session
from support.provider import openai_api
from support.provider.server import Handler


@pytest.mark.parametrize("stream", [False, True])
def test_every_api_is_billed_as_invoiced(stream):
    with session(cached_tokens=40) as s:
        for api in sorted(APIS.keys() - {"embeddings"}):
            assert s.call(api, "word" * 99, stream=stream).status_code == 200, api
    assert [(r.input_tokens, r.output_tokens, r.used.cost_microusd) for r in s.records()] == [
        (line.input_tokens, line.output_tokens, line.cost_microusd) for line in s.invoice.lines
    ]
    assert "sk-maxwell" not in str([(r.path, r.headers) for r in s.provider.requests])


@pytest.mark.parametrize("name", PROVIDERS)
def test_every_alias_is_replaced(name):
    spec = PROVIDERS[name]
    environ = dict.fromkeys(spec.credentials, "real") | dict.fromkeys(spec.addresses, "http://real")
    assert without_keys(environ) == {}
    seen = program_environment(environ)
    # boto3 would refuse to send a token to the gateway, which has no TLS.
    assert environ.keys() - seen.keys() == {"AWS_BEARER_TOKEN_BEDROCK"} & environ.keys()
    assert "real" not in str(seen)


@pytest.mark.parametrize(
    ("variable", "value", "client_path", "url"),
    [
        ("OLLAMA_HOST", "box", "/api/chat", "http://box:11434/api/chat"),
        ("OLLAMA_HOST", ":9", "/api/chat", "http://127.0.0.1:9/api/chat"),
        ("OLLAMA_BASE_URL", "http://h/v1/", "/responses", "http://h/v1/responses"),
        ("AZURE_API_BASE", "http://openai/", "/openai/responses", "http://openai/openai/responses"),
        ("AZURE_API_BASE", "http://h/openai/v1/", "/responses", "http://h/openai/v1/responses"),
        ("GROQ_API_BASE", "http://h/v1", "/responses", "http://h/v1/responses"),
        ("GROQ_API_BASE", "http://h", "/openai/v1/responses", "http://h/openai/v1/responses"),
    ],
)
def test_request_reaches_the_url_it_would_without_the_gateway(variable, value, client_path, url):
    seen = program_environment({variable: value})
    route = find_route("POST", seen[variable].removeprefix(seen["MAXWELL_GATEWAY"]) + client_path)
    provider = providers({variable: value})[route.provider]
    assert route.api is not None
    assert provider.address + route.path.removeprefix(provider.replaced_prefix) == url


def test_key_for_a_hard_coded_url_is_kept_with_a_warning(tmp_path):
    environ = {"OPENROUTER_API_KEY": "real"}
    seen = program_environment(environ)
    assert seen["OPENROUTER_API_KEY"] == "real"
    assert seen["OPENROUTER_API_BASE"].startswith(f"{seen['MAXWELL_GATEWAY']}/sk-maxwell-")
    assert "OPENROUTER_API_KEY" in bypass_warnings(seen, tmp_path, [])[0]
    assert program_environment(with_providers(seen, environ))["OPENROUTER_API_KEY"] == "real"


def test_confined_program_and_its_jobs_never_get_a_real_key():
    environ = {"OPENROUTER_API_KEY": "real", "OPENAI_API_KEY": "real", "GEMINI_API_KEY": "real"}
    seen = program_environment(environ, confined=True)
    switches = {"MAXWELL_GATEWAY_SKIP": "openai", "GOOGLE_GENAI_USE_VERTEXAI": "1"}
    job = with_providers(seen | switches, environ)
    assert providers(job) == providers(environ)
    assert "real" not in str([seen, program_environment(job)])


@pytest.mark.parametrize(
    "environ",
    [
        {"AZURE_OPENAI_API_KEY": "real"},
        {"GOOGLE_API_KEY": "real", "GOOGLE_GENAI_USE_VERTEXAI": "True"},
        {"OPENAI_API_KEY": "real", "OLLAMA_HOST": "box", "MAXWELL_GATEWAY_SKIP": "ollama, openai"},
    ],
)
def test_unrouted_provider_keeps_its_variables(environ):
    assert not is_set_up(environ)
    assert program_environment(environ).items() >= environ.items()


def test_unknown_provider_cannot_be_skipped():
    with pytest.raises(ConfigError, match="'gemeni'"):
        providers({"MAXWELL_GATEWAY_SKIP": "gemeni"})


def test_key_is_accepted_in_the_path_and_the_query():
    with session() as s:
        part = s.http.post("/parts", json={}).json()
        del s.http.headers["Authorization"]
        assert s.call("ollama").status_code == 200
        assert s.run.gateway.key not in str(part)
        assert s.http.get(f"{part['OLLAMA_HOST']}/api/tags").status_code == 200
        assert "invalid API key for this run" in s.http.get("/ollama/api/tags").json()["error"]
        assert s.call("gemini").json()["error"]["status"] == "UNAUTHENTICATED"
        path = f"/gemini/v1beta/models/gemini-2.5-flash:countTokens?key={s.run.gateway.key}"
        assert s.http.post(path, json={}).status_code == 200


@pytest.mark.parametrize(
    ("deployment", "line", "limit", "calls"),
    [
        ("prod", "", 500_000, 3),
        ("prod", "", None, 2),
        ("prod", 'prod = { model = "gpt-4.1" }', 500_000, 2),
        ("gpt-4o", "", 500_000, 2),
    ],
)
def test_azure_deployment_is_priced_by_its_model(
    deployment, line, limit, calls, monkeypatch, tmp_path
):
    monkeypatch.setattr(openai_api, "_model", lambda _: "gpt-4.1-2025-04-14")
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(line)
    with session(limit, tariff=tariff) as s:
        for _ in range(2):
            assert s.call("azure", model=deployment).status_code == 200
    assert len(s.records()) == len(s.invoice.lines) == calls
    assert s.billed_microusd == s.invoice.total_microusd
    assert all(record.energy_source for record in s.records())


def test_unknown_model_is_served_unchanged_without_a_limit():
    with session(None) as s:
        assert s.call("chat", model="llama3.2").status_code == 200
        part = s.http.post("/parts", json={"spend_max": "1 USD"}).json()
        s.http.headers["Authorization"] = f"Bearer {part['OPENAI_API_KEY']}"
        assert s.call("chat", model="llama3.2").status_code == 400
    (record,) = s.records()
    assert (record.output_tokens, record.cost_source) == (100, "")
    assert "max_tokens" not in s.last_body


def test_refusals_before_reservation_are_recorded_with_a_reason():
    with session() as s:
        s.call("chat", model="unlisted")
        s.call("responses", tools=[{"type": "mcp"}])
        s.http.post("/openai/v1/batches")
    words = ("no price", "mcp", "/batches")
    for record, word in zip(s.records("refused"), words, strict=True):
        assert word in record.reason


def test_gemini_upload_continues_through_the_gateway(monkeypatch):
    paths = []

    def upload(handler):
        paths.append(handler.path)
        handler.send_response(204)
        handler.send_header("x-goog-upload-url", f"{handler.server.url}{paths[0]}?upload_id=7")
        handler.end_headers()

    monkeypatch.setattr(Handler, "do_POST", upload)
    with session() as s:
        url = s.http.post("/gemini/upload/v1beta/files").headers["x-goog-upload-url"]
        assert url.startswith(s.run.variables["MAXWELL_GATEWAY"])
        del s.http.headers["Authorization"]
        assert s.http.post(url).status_code == 204
    assert paths[1] == "/upload/v1beta/files?upload_id=7"


def test_only_a_valid_traceparent_is_recorded():
    valid = f"00-{'ab' * 16}-{'cd' * 8}-01"
    later = f"01{valid[2:]}"
    invalid = [valid.upper(), f"{valid}-x", f"ff{valid[2:]}", valid.replace("ab", "00"), "x"]
    with session() as s:
        for header in (valid, f"{later}-x", *invalid):
            s.http.headers["traceparent"] = header
            s.call("chat")
    assert [record.traceparent for record in s.records()] == [valid, later, *[""] * len(invalid)]
