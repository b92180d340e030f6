"""Points a framework's agent at the provider, and checks its bill."""

from support.provider import ANSWER, KEYS


def settings(provider, service, model):
    environ = {**provider.environ(service), "MODEL": model}
    if service == "azure":
        environ["OPENAI_API_VERSION"] = "2025-04-01-preview"
    return environ


def write_dotenv(project, environ):
    lines = [f'{name}="{value}"\n' for name, value in environ.items()]
    (project.directory / ".env").write_text("".join(lines))


def assert_served_and_billed(run, provider):
    assert run.code == 0, run.stderr
    assert set(run.stdout.splitlines()) == {ANSWER}
    lines = provider.invoice.lines
    expected = {
        "calls": len(lines),
        "refused": 0,
        "input_tokens": sum(line.input_tokens for line in lines),
        "output_tokens": sum(line.output_tokens for line in lines),
        "cost_microusd": provider.invoice.total_microusd,
    }
    assert {field: run.billed(field) for field in expected} == expected, run.stderr
    assert not any(line.truncated for line in lines)
    assert not any(key in run.stderr for key in KEYS.values())
