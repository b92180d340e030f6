"""A generation endpoint is billed or refused under any prefix or spelling, but never uncounted."""

import pytest

from maxwell.gateway.shared.aws_settings import mantle_address, regional_address
from maxwell.gateway.shared.billing_ipc import Provider
from maxwell.gateway.worker.providers.aws_signing import endpoint
from maxwell.gateway.worker.serving.http_helpers import KEY_HEADERS
from maxwell.gateway.worker.serving.routes import find_route
from support.gateway.scripted_provider import KEY, scripted

CHAT = "/chat/completions"
CLAUDE = "claude-sonnet-4-5"
BEARER = {"authorization": f"Bearer {KEY}"}
X_API_KEY = {"x-api-key": KEY}
BODY = {"messages": [{"role": "user", "content": "hi"}], "max_tokens": 300}
USAGE = {"input_tokens": 10, "output_tokens": 70}


@pytest.mark.parametrize(
    ("base", "path", "root", "model", "credentials"),
    [
        ("/azure", f"/models{CHAT}", "", "gpt-4o", {"api-key": KEY}),
        ("/azure", f"/api/projects/p/openai/v1{CHAT}", "", "gpt-4o", {"api-key": KEY}),
        ("/azure", "/anthropic/v1/messages", "", CLAUDE, X_API_KEY),
        ("/gemini", f"/v1beta/openai{CHAT}", "", "gemini-2.5-pro", BEARER),
        ("/anthropic", f"/v1{CHAT}", "", CLAUDE, BEARER),
        ("/bedrock", f"/v1{CHAT}", "/mantle", "openai.gpt-oss-20b", BEARER),
        ("/deepseek/v1", f"/beta{CHAT}", "", "deepseek-chat", BEARER),
        ("/deepseek", "/anthropic/v1/messages", "", "deepseek-chat", BEARER),
        ("/openrouter/v1", "/messages", "/v1", "anthropic/claude-sonnet-4.5", BEARER),
    ],
)
def test_known_prefix_is_billed_under_a_hard_limit(base, path, root, model, credentials):
    # Only the total has Gemini's thinking tokens.
    visible = 20 if "gemini" in model else 70
    usage = {"prompt_tokens": 10, "completion_tokens": visible, "total_tokens": 80}
    body = BODY | {"model": model}
    with scripted(5_000_000, is_confined=True) as (provider, run):
        provider.reply(root + path, {"model": model, "usage": usage if CHAT in path else USAGE})
        response = run.http().post(base + path, json=body)
        assert response.status_code == 200, response.text
    (seen,), (bill,) = provider.seen, run.close()
    assert seen.target == root + path
    assert {name: seen.headers[name] for name in KEY_HEADERS if name in seen.headers} == credentials
    assert (bill.input_tokens, bill.output_tokens, bill.reserve_charged) == (10, 70, 0)
    assert bill.cost_microusd > 0


def test_claude_deployment_is_identified_in_its_own_protocol():
    path = "/anthropic/v1/messages"
    with scripted(5_000_000) as (provider, run):
        provider.reply(path, {"model": CLAUDE, "usage": USAGE})
        assert run.http().post(f"/azure{path}", json=BODY | {"model": "ours"}).status_code == 200
    assert [seen.target for seen in provider.seen] == [path, path]


def test_azure_base_url_may_end_with_the_anthropic_prefix():
    with scripted(azure_path="/anthropic") as (provider, run):
        run.http().post("/azure/v1/messages", json=BODY | {"model": CLAUDE})
    (seen,) = provider.seen
    assert (seen.target, seen.headers["x-api-key"]) == ("/anthropic/v1/messages", KEY)


@pytest.mark.parametrize("version", ["v1", "v1beta"])
def test_gemini_upload_is_free_in_each_version(version):
    assert find_route("POST", f"/gemini/upload/{version}/files").is_free


def test_mantle_has_its_own_host():
    provider = Provider(regional_address("us-west-2"), {}, True, region="us-west-2")
    url = f"{mantle_address('us-west-2')}/v1/responses"
    assert endpoint(provider, {}, "/v1/responses") == (url, "us-west-2", "bedrock-mantle")


@pytest.mark.parametrize(
    ("path", "model"),
    [
        (f"/openai/v1/team/blue{CHAT}", None),
        ("/openai/v1/engines/big/completions", "big"),
        (f"/azure/openai/deployments/big/extensions{CHAT}", "big"),
        ("/anthropic/proxy/v1/messages", None),
        ("/gemini/v1/publishers/google/models/big:generateContent", "big"),
    ],
)
def test_unknown_prefix_is_billed_but_closed_to_confined_jobs(path, model):
    route = find_route("POST", path, is_confined=False)
    assert (route.api is not None, route.is_other, route.model) == (True, False, model)
    assert find_route("POST", path).api is None


@pytest.mark.parametrize(
    ("base", "path"),
    [
        ("/openai/v1", CHAT),
        ("/openai/v1", "/responses"),
        ("/anthropic", "/v1/messages"),
        ("/gemini", "/v1beta/models/m:generateContent"),
        ("/bedrock", "/model/m/converse"),
        ("/ollama", "/api/chat"),
    ],
)
def test_no_spelling_of_a_billed_endpoint_is_passed_through(base, path):
    spellings = [path.upper(), path.replace("/", "//"), path.replace("e", "%65")]
    spellings += [path + end for end in ("/", ";a", " ", ".", ".json", "?a", "/%2e", "/a/..;")]
    spellings += [start + path for start in ("/a b", "/é", "/a" * 20, "/a" * 2_000)]
    spellings.append("/" + path.replace("/", "\\"))
    for method in ("POST", "PUT"):
        for spelling in spellings:
            route = find_route(method, base + spelling, is_confined=False)
            assert (route.is_other, route.is_free) == (False, False), (method, spelling)


@pytest.mark.parametrize(
    "line",
    [
        "POST /openai/v1/threads/thread_1/messages",
        "GET /openai/v1/chat/completions",
        "POST /mistral/v1/agents/completions",
        "POST /mistral/v1/conversations",
    ],
)
def test_namesakes_are_neither_billed_nor_free(line):
    assert find_route(*line.split(), is_confined=False).is_other
