"""Under a dollar limit, the real SDKs' calls are counted or fail with a message that says why."""

import csv
import json
import os
import subprocess
import sys

import pytest

from support.program import CODE, HANG_S, environment
from support.provider import KEYS, serving
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = pytest.mark.slow

LIMIT = ("--spend-max", "1USD")
BLOCKED = "the dollar limit blocks a call that cannot be counted"
HELLO = 'messages=[{"role": "user", "content": "Hello"}]'
OPENAI = f'openai.OpenAI(%s).chat.completions.create(model="gpt-4.1-mini", {HELLO})'
CLAUDE = f'anthropic.%s.messages.create(model="claude-sonnet-4-6", max_tokens=9, {HELLO})'
BEDROCK = (
    'boto3.client("bedrock-runtime", "us-east-1").converse(modelId="amazon.nova-lite-v1:0", '
    'messages=[{"role": "user", "content": [{"text": "Hello"}]}])'
)
POST = """
import json, os, sys, urllib.request as u
body = json.dumps(dict(model="gpt-4.1-mini", messages=[dict(role="user", content="Hello")]))
headers = {"Authorization": "Bearer " + %s, "Content-Type": "application/json"}
ask = lambda: u.urlopen(u.Request(%s + "/chat/completions", body.encode(), headers))
"""


class Project:
    """A directory that is also the home, with a provider as the only reachable server."""

    def __init__(self, path, provider):
        self.path, self.provider = path, provider
        kept = {name: environment()[name] for name in ("PATH", "PYTHONPATH")}
        self.environ = kept | provider.environ("openai")
        self.environ |= {"HOME": str(path), "https_proxy": provider.url, "LANG": "C.UTF-8"}
        self.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "NO_GCE_CHECK": "true"}

    def write(self, name, text):
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(text)

    def python(self, *arguments, **variables):
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self.path,
            env=self.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=HANG_S,
            check=False,
        )

    def run(self, code, *options, **variables):
        self.write("agent.py", code)
        command = ("run", *LIMIT, *options, "--", sys.executable, "agent.py")
        return self.python("-c", CODE, *command, **variables)

    def batch(self, code, *options, **variables):
        self.write("tasks.csv", "question\na\nb\n")
        result = self.run(code, "--tasks", "tasks.csv", "--out", "out", *options, **variables)
        with (self.path / "out/results.csv").open() as file:
            return result.stdout, [row["score"] for row in csv.DictReader(file)]

    def write_dotenv(self, *services):
        values = self.provider.environ(*services) | {"GREETING": "hello"}
        self.write(".env", "".join(f"{name}={value}\n" for name, value in values.items()))

    def save_login(self):
        config = {"authentication": {"type": "user_oauth"}, "base_url": self.provider.url}
        self.write(".config/anthropic/configs/default.json", json.dumps(config))
        token = {"type": "oauth_token", "access_token": KEYS["anthropic"], "expires_at": 2**33}
        self.write(".config/anthropic/credentials/default.json", json.dumps(token))
        (self.path / ".config/anthropic/credentials/default.json").chmod(0o600)


@pytest.fixture
def project(tmp_path):
    with serving() as provider:
        yield Project(tmp_path, provider)


@pytest.mark.parametrize("confine", [False, True])
def test_no_variable_or_argument_has_a_real_key(project, confine):
    if confine:
        skip_without_sandbox()
    real = {
        "OPENROUTER_API_KEY": "real-openrouter",
        "COPY": "real-openrouter",
        "HEADERS": '{"Authorization": "Bearer real-openrouter"}',
        "OPENAI_API_KEY_2": "real-second",
        "CLAUDE_CODE_OAUTH_TOKEN": "real-login",
        "SPARE": "sk-ant-api03-real-0123456789abcdefgh",
        "OAI_CONFIG_LIST": '[{"api_key": "sk-proj-real-0123456789abcdefghij"}]',
    }
    others = {"AWS_SECRET_ACCESS_KEY": "general", "AZURE_OPENAI_SEARCH_KEY": "for-the-index"}
    others |= dict.fromkeys(("GITHUB_TOKEN", "CLAUDE_GITHUB_TOKEN"), "for-the-repository")
    options = [f"--env={name}={value}" for name, value in (real | others).items()]
    code = "import os, sys; print(dict(os.environ), sys.argv)"
    command = ("--", sys.executable, "-c", code, "--key=real-openrouter")
    options += ["--confine"] * confine
    home = str(project.path.with_name("home"))  # A sandbox must not contain it.
    result = project.python("-c", CODE, "run", *LIMIT, *options, *command, HOME=home)
    seen = next(line for line in result.stdout.splitlines() if line.startswith("{"))
    assert "real-" not in seen
    assert KEYS["openai"] not in seen
    assert all(f"'{name}': '{value}'" in seen for name, value in others.items())
    assert "hard-codes" not in result.stdout


def test_skipped_provider_keeps_its_key(project):
    code = "import os; print(os.environ['OPENROUTER_API_KEY'], os.environ['COPY'])"
    keys = dict.fromkeys(("OPENROUTER_API_KEY", "COPY"), "real-openrouter")
    result = project.run(code, MAXWELL_GATEWAY_SKIP="openrouter", **keys)
    assert "real-openrouter real-openrouter" in result.stdout


def test_call_with_a_copy_of_the_key_is_counted(project):
    result = project.run(
        "import os, openai\n" + OPENAI % "api_key=os.environ['MINE']", MINE=KEYS["openai"]
    )
    assert "on 1 model call" in result.stdout


@pytest.mark.parametrize(
    ("ending", "options"),
    [
        ("ask()", ()),
        ("ask()", ("--judge", "grep -q 42")),
        ("try: ask()\nexcept OSError: print('no idea')", ("--judge", "grep -q 42")),
    ],
)
def test_task_with_a_hard_coded_url_is_unscored(project, ending, options):
    code = POST % ("os.environ['OPENROUTER_API_KEY']", repr(f"{project.provider.url}/api/v1"))
    output, scores = project.batch(code + ending, *options, OPENROUTER_API_KEY=KEYS["openrouter"])
    assert scores == ["unscored"] * 2, output
    assert "withholds OPENAI_API_KEY, OPENROUTER_API_KEY" in output
    assert not project.provider.invoice.lines


def test_single_job_that_fails_without_a_call_is_told_of_its_key(project):
    code = POST % ("os.environ['OPENROUTER_API_KEY']", repr(f"{project.provider.url}/api/v1"))
    result = project.run(code + "ask()", OPENROUTER_API_KEY=KEYS["openrouter"])
    assert "withholds OPENAI_API_KEY, OPENROUTER_API_KEY" in result.stdout


def test_wrong_answer_after_a_counted_call_is_unsolved(project):
    code = POST % ("os.environ['OPENAI_API_KEY']", "os.environ['OPENAI_BASE_URL']") + "ask()"
    code += "\nprint('except AuthenticationError:')"
    output, scores = project.batch(code, "--judge", "grep -q 42")
    assert scores == ["unsolved"] * 2, output


@pytest.mark.parametrize("stray", [{}, {"OPENROUTER_API_KEY": KEYS["openrouter"]}])
def test_wrong_answer_of_a_command_that_needs_no_model_is_unsolved(project, stray):
    output, scores = project.batch("print(41)", "--judge", "grep -q 42", **stray)
    assert scores == ["unsolved"] * 2, output


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_task_that_only_prints_the_rejection_of_its_key_is_unscored(project, stream):
    call = OPENAI % f"base_url='{project.provider.url}/v1'"
    code = f"import openai, sys\ntry: {call}\n"
    code += f"except openai.APIError as error: print(error.body['message'], file=sys.{stream})"
    output, scores = project.batch(code, "--judge", "grep -q 42")
    assert scores == ["unscored"] * 2, output
    assert "withholds OPENAI_API_KEY" in output


@pytest.mark.parametrize(
    "ending", ["ask()", "try: ask()\nexcept OSError: import traceback; traceback.print_exc()"]
)
def test_task_that_sends_the_usual_key_to_a_hard_coded_url_is_unscored(project, ending):
    code = POST % ("os.environ['OPENAI_API_KEY']", repr(f"{project.provider.url}/v1"))
    output, scores = project.batch(code + ending, "--judge", "grep -q 42")
    assert scores == ["unscored"] * 2, output


def test_task_that_goes_around_the_gateway_after_a_counted_call_is_unscored(project):
    around = OPENAI % f"base_url='{project.provider.url}/v1'"
    code = f"import openai\n{OPENAI % ''}\n{around}"
    output, scores = project.batch(code, "--judge", "grep -q 42")
    assert scores == ["unscored"] * 2, output
    assert "went around the gateway" in output


@pytest.mark.parametrize(
    "ending", ["ask(); exit('HTTP Error 401: Unauthorized')", "print('401 means Unauthorized')"]
)
def test_another_services_rejection_leaves_a_task_unsolved(project, ending):
    code = POST % ("os.environ['OPENAI_API_KEY']", "os.environ['OPENAI_BASE_URL']") + ending
    output, scores = project.batch(code, "--judge", "grep -q 42")
    assert scores == ["unsolved"] * 2, output


def test_judge_with_a_hard_coded_url_gives_no_verdict(project):
    key = "os.environ['OPENAI_API_KEY']"
    project.write("judge.py", POST % (key, repr(f"{project.provider.url}/v1")) + "ask()")
    code = POST % (key, "os.environ['OPENAI_BASE_URL']") + "ask()"
    output, scores = project.batch(code, "--judge", f"{sys.executable} judge.py")
    assert scores == ["unscored"] * 2, output
    assert "withholds OPENAI_API_KEY" in output
    assert len(project.provider.invoice.lines) == 2


def test_blocked_call_leaves_a_task_unscored_despite_other_calls(project):
    project.save_login()
    code = f"import anthropic, openai\n{OPENAI % ''}\n{CLAUDE % 'Anthropic()'}"
    output, scores = project.batch(code, "--judge", "true && false")
    assert scores == ["unscored"] * 2, output
    assert "ANTHROPIC_API_KEY" in output


@pytest.mark.parametrize("source", ["saved", "profile", "federation", "address"])
def test_anthropics_login_fails_with_its_cause(project, source):
    if source != "federation":
        project.save_login()
    federation = ("FEDERATION_RULE_ID", "ORGANIZATION_ID", "IDENTITY_TOKEN")
    variables = {
        "saved": {},
        "profile": {"ANTHROPIC_PROFILE": "default"},
        "federation": {f"ANTHROPIC_{name}": "fake" for name in federation},
        "address": {"ANTHROPIC_BASE_URL": project.provider.url},
    }[source]
    result = project.run("import anthropic\n" + CLAUDE % "Anthropic()", **variables)
    assert f"{BLOCKED}: pass ANTHROPIC_API_KEY" in result.stdout
    assert not project.provider.requests


@pytest.mark.parametrize(
    ("call", "cause"),
    [
        (f"import boto3\n{BEDROCK}", "AWS profile"),
        ("import anthropic\n" + CLAUDE % "AnthropicBedrock(aws_region='us-east-1')", "AWS profile"),
        (
            "import anthropic\n"
            + CLAUDE % "AnthropicVertex(region='global', project_id='p', access_token='t')",
            "Vertex AI",
        ),
        (
            "from google import genai; from google.oauth2.credentials import Credentials as C\n"
            "client = genai.Client(vertexai=True, project='p', location='global', "
            "credentials=C('t'))\n"
            "client.models.generate_content(model='gemini-2.5-flash', contents='Hello')",
            "Vertex AI",
        ),
        ("import anthropic\n" + CLAUDE % "AnthropicFoundry()", "Microsoft Foundry"),
    ],
)
def test_cloud_credentials_stay_but_their_models_are_blocked(project, call, cause):
    project.write(".aws/credentials", "[work]\naws_access_key_id=a\naws_secret_access_key=b\n")
    code = f"import os; print('profile', os.environ['AWS_PROFILE'])\n{call}"
    foundry = {"ANTHROPIC_FOUNDRY_RESOURCE": "mine", "ANTHROPIC_FOUNDRY_API_KEY": "real"}
    result = project.run(code, AWS_PROFILE="work", **foundry)
    assert "profile work" in result.stdout
    errors = [line for line in result.stdout.splitlines() if "Error" in line or "Exception" in line]
    assert any(BLOCKED in line and cause in line for line in errors), result.stdout


@pytest.mark.parametrize("options", [(), ("--preload",)])
def test_overriding_dotenv_file_is_counted(project, options):
    project.write_dotenv("openai")
    code = "import dotenv, openai, os\nassert dotenv.load_dotenv(override=True)\n"
    code += f"assert os.environ['GREETING'] == 'hello'\n{OPENAI % ''}"
    output, scores = project.batch(code, *options)
    assert scores == ["solved"] * 2, output
    assert "2 model calls" in output
    assert "sitecustomize" not in output


@pytest.mark.parametrize("options", [(), ("--preload",)])
def test_client_with_the_values_of_a_dotenv_file_is_counted(project, options):
    project.write_dotenv("openai")
    code = "import openai\nfrom dotenv import dotenv_values\nvalues = dotenv_values('.env')\n"
    code += "assert values['GREETING'] == 'hello'\n"
    code += OPENAI % "api_key=values['OPENAI_API_KEY'], base_url=values['OPENAI_BASE_URL']"
    output, scores = project.batch(code, *options)
    assert scores == ["solved"] * 2, output
    assert "2 model calls" in output


def test_dotenv_changes_only_the_files_that_override_the_gateway(project):
    project.write_dotenv("openai")
    project.write("fixtures/sample", "OPENAI_API_KEY=sample")
    code = """
import io, os
from dotenv import dotenv_values
assert dotenv_values("fixtures/sample") == {"OPENAI_API_KEY": "sample"}
assert dotenv_values(stream=io.StringIO("OPENAI_API_KEY=text")) == {"OPENAI_API_KEY": "text"}
assert dotenv_values(stream=open(".env"))["OPENAI_API_KEY"] == os.environ.pop("OPENAI_API_KEY")
assert "OPENAI_API_KEY" not in dotenv_values(".env")
"""
    result = project.run(code)
    assert result.returncode == 0, result.stdout


def test_dotenv_pipe_is_read_once_and_does_not_override_the_gateway(project):
    os.mkfifo(project.path / ".env")
    code = """
import dotenv, os, pathlib, threading
before = os.environ["OPENAI_BASE_URL"]
text = "OPENAI_BASE_URL=other\\nGREETING=hello"
threading.Thread(target=pathlib.Path(".env").write_text, args=[text]).start()
dotenv.load_dotenv(stream=open(".env"), override=True)
assert (os.environ["OPENAI_BASE_URL"], os.environ["GREETING"]) == (before, "hello")
"""
    result = project.run(code)
    assert result.returncode == 0, result.stdout


def test_own_assignments_and_sitecustomize_still_work(project):
    project.write_dotenv("openai")
    project.write("lib/sitecustomize.py", "print('customized')")
    code = "import os; os.environ['OPENAI_API_KEY'] = 'mine'; print(os.environ['OPENAI_API_KEY'])"
    assert "customized\nmine\n" in project.run(code, "--env", "PYTHONPATH=lib").stdout


@pytest.mark.parametrize("override", [False, True])
def test_key_that_is_only_in_a_dotenv_file_fails_with_its_cause(project, override):
    project.write_dotenv("anthropic")
    code = f"import anthropic, dotenv\ndotenv.load_dotenv(override={override})\n"
    result = project.run(code + CLAUDE % "Anthropic()")
    assert f"{BLOCKED}: pass ANTHROPIC_API_KEY with --env or --env-file" in result.stdout
    assert not project.provider.requests


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        (("sh", "-c", "set -a; . ./.env; touch started"), ".env"),
        (("sh", "start.sh"), ".env"),
        (("bash", "-eu", "-c", "source .env; touch started"), ".env"),
        (("sh", "-c", '. "$(dirname "$0")/.env"; touch started'), ".env"),
        (("python3", "-m", "dotenv", "run", "touch", "started"), ".env"),
        (("sh", "-c", "touch started || PYTHONPATH=. python3 agent.py"), ".env"),
        (("sh", "-c", "touch started || node agent.js"), ".env"),
        (("sh", "-c", "touch started || codex exec hi"), "Codex"),
    ],
)
def test_command_that_would_avoid_the_limit_is_refused(project, command, cause):
    project.write_dotenv("openai")
    project.write("start.sh", "export $(cat .env | xargs)\ntouch started")
    project.write("agent.py", "import dotenv; dotenv.load_dotenv(override=True)")
    project.write("agent.js", "require('dotenv').config({ override: true })")
    result = project.python("-c", CODE, "run", *LIMIT, "--", *command)
    (error,) = (line for line in result.stdout.splitlines() if "would not hold" in line)
    assert cause in error
    assert not (project.path / "started").exists()


def test_coding_agents_are_turned_from_their_logins(project):
    project.write(".claude/.credentials.json", '{"accessToken": "real"}')
    project.write(".codex/auth.json", '{"access_token": "real"}')
    project.write(".gemini/oauth_creds.json", '{"access_token": "real"}')
    output = project.run("import json, os; print(json.dumps(dict(os.environ)))").stdout
    seen = json.loads(next(line for line in output.splitlines() if line.startswith("{")))
    for name in ("ANTHROPIC_BASE_URL", "CODE_ASSIST_ENDPOINT"):
        assert seen[name].startswith(seen["MAXWELL_GATEWAY"])
    assert seen["CODEX_API_KEY"] == seen["OPENAI_API_KEY"]


@pytest.mark.parametrize("directory", [".local/share", "moved"])
def test_opencode_is_turned_from_its_login(project, directory):
    project.write(f"{directory}/opencode/auth.json", '{"openai": {"type": "api", "key": "real"}}')
    code = "import os; print('logins:', os.environ.get('OPENCODE_AUTH_CONTENT')); exit(1)"
    moved = {"XDG_DATA_HOME": str(project.path / directory)} if directory == "moved" else {}
    output = project.run(code, **moved).stdout
    assert "logins: {}" in output
    login = f"the login saved in {project.path / directory}/opencode/auth.json"
    assert login not in output
    project.write("opencode", "#!/bin/sh\nexit 1")
    (project.path / "opencode").chmod(0o755)
    assert login in project.python("-c", CODE, "run", *LIMIT, "--", "./opencode", **moved).stdout
    assert "logins: None" in project.run(code, MAXWELL_GATEWAY_SKIP="opencode", **moved).stdout


@pytest.mark.parametrize(
    ("agent", "name", "text", "harmless"),
    [
        ("opencode", "opencode.json", '{"apiKey": "@"}', '{"apiKey": "{env:OPENAI_API_KEY}"}'),
        (
            "qwen",
            ".qwen/settings.json",
            '{"modelProviders": {"openai": [{"baseUrl": "https://a.invalid"}]}}',
            '{"security": {"auth": {"apiKey": "@", "baseUrl": "https://a.invalid"}}}',
        ),
        ("aider", ".aider.model.settings.yml", "api_key: @", "# api_key: @\napi_key: ollama"),
    ],
)
def test_agent_that_prefers_its_own_settings_is_refused(project, agent, name, text, harmless):
    def run(*command, **variables):
        return project.python("-c", CODE, "run", *LIMIT, "--", *command, **variables).stdout

    project.write(agent, "#!/bin/sh\necho has started")
    (project.path / agent).chmod(0o755)
    project.write(name, text.replace("@", "real-0123456789"))
    for command in ([f"./{agent}"], ["sh", "-c", f"cd . && A=1 ./{agent} hi"]):
        output = run(*command)
        assert f"would not hold: {agent} prefers the settings in {project.path / name}" in output
        assert f"MAXWELL_GATEWAY_SKIP={agent}" in output
        assert "has started" not in output
    assert "has started" in run(f"./{agent}", MAXWELL_GATEWAY_SKIP=agent)
    assert "would not hold" not in run("echo", "--model", agent)
    project.write(name, harmless.replace("@", "real-0123456789"))
    assert "has started" in run(f"./{agent}")


def test_routed_codex_is_refused_for_a_token_in_its_settings(project):
    project.write(".codex/config.toml", 'experimental_bearer_token = "real-0123456789"')
    script = "touch started || codex exec -c openai_base_url=$OPENAI_BASE_URL hi"
    command = ("-c", CODE, "run", *LIMIT, "--", "sh", "-c", script)
    output = project.python(*command).stdout
    assert f"codex prefers the settings in {project.path}/.codex/config.toml" in output
    assert not (project.path / "started").exists()
    project.python(*command, MAXWELL_GATEWAY_SKIP="openai", **project.provider.environ("anthropic"))
    assert (project.path / "started").exists()


def test_function_that_overrides_its_variables_is_counted(project):
    project.write_dotenv("openai")
    code = f"""
import dotenv, maxwell, openai
def solve(question):
    dotenv.load_dotenv(".env", override=True)
    return {OPENAI % ""}.choices[0].message.content
batch = maxwell.run_batch(solve, [{{"question": "a"}}], spend_max="1 USD", out="out")
"""
    project.write("main.py", code)
    result = project.python("main.py")
    assert len(project.provider.invoice.lines) == 1, result.stdout
    with (project.path / "out/results.csv").open() as file:
        (row,) = csv.DictReader(file)
    assert int(row["cost_microusd"]) == project.provider.invoice.total_microusd


def test_payers_limit_blocks_a_login_without_any_key(project):
    project.save_login()
    project.write("agent.py", "import anthropic\n" + CLAUDE % "Anthropic()")
    project.environ = {n: v for n, v in project.environ.items() if not n.startswith("OPENAI")}
    code = """
import sys
from maxwell.records.api.models import NewGrant
from maxwell.client.sync import SyncNode
from maxwell.client.temporary_node import LocalNode
with LocalNode(["--cells=1"]) as local, SyncNode(local.address) as node:
    token = node.make_grant(NewGrant(holder="a", expires="1 h", spend_max="1 USD")).token
    with SyncNode(local.address._replace(grant=token)) as holder:
        job = holder.submit([sys.executable, "agent.py"])
        job.wait()
        print(job.info())
"""
    result = project.python("-c", code)
    assert BLOCKED in result.stdout
    assert not project.provider.requests


def test_block_refuses_other_clients_and_keeps_its_variables(project):
    project.write_dotenv("openai")
    project.save_login()
    code = f"""
import os, anthropic, boto3, dotenv, maxwell, openai
from google import genai
ask = lambda client: client.chat.completions.create(model="gpt-4.1-mini", {HELLO})
early, claude, gemini = openai.OpenAI(), anthropic.Anthropic(), genai.Client(api_key="real")
aws = boto3.client("bedrock-runtime", "us-east-1", aws_access_key_id="a", aws_secret_access_key="b")
before = dict(os.environ)
with maxwell.spend_limit("1 USD") as limit:
    for call in (
        lambda: ask(early),
        lambda: ask(early.with_options(timeout=9)),
        lambda: claude.messages.create(model="claude-sonnet-4-6", max_tokens=9, {HELLO}),
        lambda: gemini.models.generate_content(model="gemini-2.5-flash", contents="Hello"),
        lambda: aws.converse(modelId="amazon.nova-lite-v1:0"),
        lambda: {CLAUDE % "Anthropic()"},
    ):
        try:
            call()
        except Exception as error:
            print("failed:", error)
    dotenv.load_dotenv(".env", override=True)
    ask(openai.OpenAI(api_key=os.environ["MINE"]))
assert dict(os.environ) == before | {{"GREETING": "hello"}}
ask(early)
print("billed", limit.bill().cost_microusd)
"""
    output = project.python("-c", code, MINE=KEYS["openai"]).stdout
    assert output.count("created before the block") == 5, output
    assert f"{BLOCKED}: pass ANTHROPIC_API_KEY" in output
    counted, _ = project.provider.invoice.lines
    assert f"billed {counted.cost_microusd}\n" in output
    assert "Warning" not in output
