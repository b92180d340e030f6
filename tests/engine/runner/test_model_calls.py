"""An agent's CPU time, subprocesses and model calls share one bill and its limits.

Unmodified official clients run under `maxwell.run` against a local mock provider. Expected costs
are the published prices for the token counts that the mock reports.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from typing import Any

import jsonschema
import pytest

import maxwell
from maxwell.audit.run import audit_folder
from maxwell.config import NodeConfig
from maxwell.engine.direct_engine import command_model
from maxwell.engine.drivers.model_calls.last_replies import LastReplies
from maxwell.errors import ConfigError
from maxwell.views.exit_explanation import explain_process, explain_unfinished
from maxwell.views.model_call_format import call_lines
from maxwell.views.report import Report
from support.scripted.constant_usage import ANTHROPIC_KEY, OPENAI_KEY, ConstantUsage

pytestmark = pytest.mark.slow

SCHEMA = Path(__file__).parents[3] / "docs/reference/report.schema.json"
CHAT_MICROUSD = 450
"""Cost of one call: 1,000 input tokens at 0.15 and 500 output at 0.60 USD per million."""
MESSAGE_MICROUSD = 9_420
"""Cost of one call: 600 input tokens at 3, 400 cached at 0.30, 500 output at 15 USD/million."""
SENTENCE = "Two plus two is four."
OPENAI = """
import openai
client = openai.OpenAI(max_retries=0)
def ask(text, **more):
    more = {"max_completion_tokens": 500} | more
    messages = [{"role": "user", "content": text}]
    return client.chat.completions.create(model="gpt-4o-mini", messages=messages, **more)
"""
ASK = """
import json, os, urllib.request
def send(wanted):
    request = urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        data=json.dumps({"model": "gpt-4o-mini"} | wanted).encode(),
        headers={"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    )
    return urllib.request.urlopen(request)
def ask(wanted):
    with send(wanted) as answer:
        return json.load(answer)["choices"][0]["message"]["content"]
"""


@pytest.fixture
def provider() -> Iterator[ConstantUsage]:
    with ConstantUsage() as server:
        yield server


def run(provider: ConstantUsage | None, code: str, **options: Any) -> maxwell.CompletedCommand:
    environ = {**os.environ, **(provider.environ if provider else {}), **options.pop("env", {})}
    words = [sys.executable, "-c", dedent(code)]
    return maxwell.run(words, env=environ, capture_output=True, text=True, name="agent", **options)


def models(done: maxwell.CompletedCommand) -> dict[str, tuple[int, int]]:
    return {bill.model: (bill.calls, bill.cost_microusd) for bill in done.bill.models}


def test_official_client_calls_are_billed(provider: ConstantUsage, tmp_path: Path) -> None:
    code = OPENAI + dedent("""
        import anthropic, os
        print(ask("2+2?").choices[0].message.content)
        print("".join(c.choices[0].delta.content or "" for c in ask("2+2?", stream=True)))
        claude = anthropic.Anthropic(max_retries=0)
        question = {"model": "claude-sonnet-4-5", "max_tokens": 600,
                    "messages": [{"role": "user", "content": "2+2?"}]}
        print(claude.messages.create(**question).content[0].text)
        with claude.messages.stream(**question) as stream:
            print(stream.get_final_text())
        print(any("the-callers-own" in value for value in os.environ.values()))
    """)
    done = run(provider, code, budget="100 kJ", spend_max="0.50 USD", out=tmp_path / "run")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [SENTENCE] * 4 + ["False"]
    assert models(done) == {
        "gpt-4o-mini": (2, 2 * CHAT_MICROUSD),
        "claude-sonnet-4-5": (2, 2 * MESSAGE_MICROUSD),
    }
    keys = [
        seen.headers.get("authorization") or seen.headers["x-api-key"] for seen in provider.seen
    ]
    assert keys == [f"Bearer {OPENAI_KEY}"] * 2 + [ANTHROPIC_KEY] * 2
    bill = done.bill
    drawn_uj = sum(model.energy_uj for model in bill.models)
    assert bill.request_credits == drawn_uj > 1_000_000_000, "the budget pays for their joules"
    assert bill.energy_uj == done.report.energy.processes, "this machine's joules are its own"
    assert bill.energy_uj + drawn_uj < bill.paid_credits < 100_000_000_000
    assert bill.paid_credits + bill.returned_credits == 100_000_000_000
    assert done.report.conservation_ok
    assert audit_folder(tmp_path / "run").violation is None
    schema = json.loads(SCHEMA.read_text())
    jsonschema.Draft202012Validator(schema).validate(done.report.to_json())
    saved = Report.load(tmp_path / "run")
    assert saved.record.processes[0].models == bill.models
    facts = "\n".join(explain_process(saved, "agent").what_happened)
    assert "gpt-4o-mini: 2 calls, 2,000 tokens in, 1,000 out" in facts
    assert "0.0009 USD (genai-prices" in facts
    assert "(ecologits" in facts


def test_cli_prints_model_bill(provider: ConstantUsage) -> None:
    options = ["--budget", "100kJ", "--spend-max", "0.50USD", "--name", "agent", "-v"]
    code = ASK + "print(ask({'messages': [{'role': 'user', 'content': '2+2?'}]}))"
    done = subprocess.run(
        [sys.executable, "-m", "maxwell", "run", *options, "--", sys.executable, "-c", code],
        env={**os.environ, **provider.environ},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout) == (0, f"{SENTENCE}\n"), done.stderr
    lines = done.stderr.splitlines()
    (total,) = [line for line in lines if "0.00045 USD" in line]
    assert total == "maxwell: spent 0.00045 USD of 0.50 USD on 1 model call"
    (model,) = [line for line in lines if "gpt-4o-mini" in line]
    assert "1 call, 1,000 tokens in, 500 out" in model
    assert "energy: ecologits" in model
    assert "cost: genai-prices" in model
    assert "within a factor of 7" in model
    assert "not counted:" not in done.stderr


@pytest.mark.parametrize("input_energy", ["", ', input_energy = "0 J"'], ids=["unset", "zero"])
def test_bill_names_input_tokens_that_the_tariff_leaves_out(
    provider: ConstantUsage, tmp_path: Path, input_energy: str
) -> None:
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(f'"gpt-4o-mini" = {{ output_energy = "1 mJ"{input_energy} }}')
    code = ASK + "ask({'messages': [{'role': 'user', 'content': '2+2?'}]})"
    done = run(provider, code, env={"MAXWELL_TARIFF": str(tariff)})
    omission = "not counted: the energy of 1,000 input tokens, for which the tariff file has no"
    assert (omission in call_lines(done.bill)[-1]) == (not input_energy)


def test_ineffective_tariff_entry_keeps_calls_metered(
    provider: ConstantUsage, tmp_path: Path
) -> None:
    tariff = tmp_path / "tariff.toml"
    tariff.write_text('"gpt-4o@flex" = { input = "1 USD", output = "1 USD" }')
    code = "import os; print(os.environ['OPENAI_API_KEY'])"
    done = run(provider, code, env={"MAXWELL_TARIFF": str(tariff)})
    assert done.stdout.strip() not in ("", provider.environ["OPENAI_API_KEY"])
    assert any("'gpt-4o@flex' has no effect" in text for text in done.report.warnings)


@pytest.mark.parametrize("limit", [{}, {"spend_max": "1 USD"}])
def test_calls_without_a_limit_are_sent_with_one_warning(provider: ConstantUsage, limit) -> None:
    code = ASK + "ask({'messages': [{'role': 'user', 'content': '2+2?'}]})\n" * 2
    done = run(provider, code, **limit)
    assert (done.returncode, done.bill.models[0].calls) == (0, 2)
    assert sum("is not limited" in text for text in done.bill.warnings) == (not limit)


def test_call_exceeding_budget_suggests_option(
    provider: ConstantUsage, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The suggestion allows for twice the first run's CPU time, which a loaded machine can exceed.
    # At 1 mW, its rounding alone covers minutes.
    model = command_model(NodeConfig(core_power_mw=1, idle_power_mw=0))
    monkeypatch.setattr("maxwell.engine.direct_engine.command_model", lambda _: model)
    code = ASK + "print(ask({'messages': [{'role': 'user', 'content': '2+2?'}]}))"
    done = run(provider, code, budget="10 J")
    assert provider.seen == []
    assert done.returncode == 120
    assert "HTTP Error 402" in done.stderr
    assert done.bill.outcome == "bankrupt"
    assert done.bill.reason.startswith("a model call was refused: gpt-4o-mini may need up to")
    option, budget = done.bill.larger_purse.split()
    assert option == "--budget"
    # This provider ignores the output maximum; the conformance suite checks the rest of the run.
    assert run(provider, code, budget=budget).bill.models[0].calls == 1


def test_concurrent_calls_respect_spend_limit(provider: ConstantUsage) -> None:
    code = OPENAI + dedent("""
        from concurrent.futures import ThreadPoolExecutor
        def call(number):
            try:
                ask("slow")
            except openai.APIStatusError as error:
                return error.status_code
            return 200
        with ThreadPoolExecutor(50) as pool:
            codes = list(pool.map(call, range(50)))
        print(codes.count(200), codes.count(402))
    """)
    done = run(provider, code, budget="1 MJ", spend_max=f"{10 * CHAT_MICROUSD} uUSD")
    assert done.returncode == 0, done.stderr
    succeeded, refused = map(int, done.stdout.split())
    # The last call may be rejected, because its reservation exceeds its actual cost.
    assert 9 <= succeeded <= 10
    assert succeeded + refused == 50
    (bill,) = done.bill.models
    assert (bill.calls, bill.refused) == (succeeded, refused)
    assert len(provider.seen) == succeeded
    assert bill.cost_microusd == succeeded * CHAT_MICROUSD
    assert done.report.conservation_ok


def test_truncated_stream_is_charged_an_estimate(provider: ConstantUsage) -> None:
    code = OPENAI + dedent("""
        try:
            list(ask("cut 3", stream=True))
        except Exception as error:
            print(type(error).__module__.split(".")[0])
    """)
    done = run(provider, code, budget="100 kJ", spend_max="1 USD")
    (bill,) = done.bill.models
    assert (bill.calls, bill.reserve_charged) == (1, 1), done.stderr
    assert 0 < bill.cost_microusd == bill.unconfirmed_microusd < 300
    assert done.bill.request_credits == bill.energy_uj > 0
    assert done.report.conservation_ok


def test_command_killed_during_a_stream_is_charged_its_usage(
    provider: ConstantUsage, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = OPENAI + dedent("""
        import os, signal
        next(stream := ask("step", stream=True))
        os.kill(os.getpid(), signal.SIGKILL)
    """)
    provider.steps.release()  # The rest follows once the run says that it waits.
    monkeypatch.setattr(LastReplies, "notice", property(lambda _: provider.steps.release(100)))
    done = run(provider, code, budget="100 kJ", spend_max="1 USD")
    (bill,) = done.bill.models
    assert done.returncode == -signal.SIGKILL
    assert (bill.calls, bill.reserve_charged, bill.cost_microusd) == (1, 0, CHAT_MICROUSD)
    assert done.bill.request_credits == bill.energy_uj > 0
    assert done.report.conservation_ok


def test_run_killed_during_call_records_the_reservation(
    provider: ConstantUsage, tmp_path: Path
) -> None:
    agent = OPENAI + "ask('2+2?'); ask('hold')"
    program = (
        "import maxwell, sys; maxwell.run([sys.executable, '-c', sys.argv[1]], budget='100 kJ', "
        "spend_max='1 USD', name='agent', out=sys.argv[2])"
    )
    words = [sys.executable, "-c", program, agent, str(tmp_path)]
    with subprocess.Popen(words, env={**os.environ, **provider.environ}) as parent:
        _wait(lambda: len(provider.seen) == 2 or parent.poll() is not None)
        parent.send_signal(signal.SIGKILL)
    facts = "\n".join(explain_unfinished(tmp_path / "events.jsonl", "agent").what_happened)
    assert "gpt-4o-mini: 2 calls, 1,000 tokens in, 500 out" in facts
    assert "1 without usage data (" in facts


@pytest.mark.parametrize(
    ("budget", "spend_max", "needs", "option"),
    [
        ("50 J", "1 USD", " J, and ", "--budget"),
        ("100 kJ", "0.0001 USD", " USD, and ", "--spend-max"),
    ],
)
def test_energy_or_spend_limit_ends_the_run(
    provider: ConstantUsage, budget: str, spend_max: str, needs: str, option: str
) -> None:
    code = ASK + "ask({'messages': [{'role': 'user', 'content': '2+2?'}]})"
    done = run(provider, code, budget=budget, spend_max=spend_max)
    assert (done.returncode, done.bill.outcome) == (120, "bankrupt"), done.stderr
    assert needs in done.bill.reason
    assert done.bill.larger_purse.startswith(option)
    assert provider.seen == []


def test_retrying_after_exhaustion_is_terminated(
    provider: ConstantUsage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("maxwell.engine.drivers.model_calls.retries.REFUSED_NS", 100_000_000)
    code = OPENAI + dedent("""
        import time
        while True:
            try:
                ask("2+2?")
            except openai.APIStatusError:
                time.sleep(0.01)
    """)
    done = run(provider, code, budget="1 MJ", spend_max=f"{10 * CHAT_MICROUSD} uUSD")
    assert (done.returncode, done.bill.outcome) == (120, "bankrupt"), done.stderr
    assert "USD are left" in done.bill.reason
    assert 9 <= done.bill.models[0].calls <= 10


def test_recovery_from_rejected_call_finishes(provider: ConstantUsage) -> None:
    code = OPENAI + dedent("""
        try:
            ask("2+2?", n=100)
        except openai.APIStatusError:
            print(ask("2+2?").choices[0].message.content)
    """)
    done = run(provider, code, budget="1 kJ", spend_max="1 USD")
    assert (done.returncode, done.stdout) == (0, f"{SENTENCE}\n"), done.stderr
    assert (done.bill.outcome, done.bill.larger_purse) == ("finished", "")
    assert (done.bill.models[0].calls, done.bill.models[0].refused) == (1, 1)


def test_subprocess_is_limited_by_sub_budget(provider: ConstantUsage) -> None:
    helper = OPENAI + dedent("""
        calls = 0
        try:
            while True:
                ask("2+2?")
                calls += 1
        except openai.APIStatusError as error:
            print(calls, error.status_code, "larger sub-budget" in str(error))
    """)
    code = dedent(f"""
        import json, os, subprocess, sys, urllib.request
        request = urllib.request.Request(
            os.environ["MAXWELL_GATEWAY"] + "/parts",
            data=json.dumps({{"budget": "10 kJ", "spend_max": "0.002 USD"}}).encode(),
            headers={{"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}},
        )
        part = json.load(urllib.request.urlopen(request))
        subprocess.run([sys.executable, "-c", {helper!r}], env=os.environ | part, check=True)
    """)
    done = run(provider, code + OPENAI + "ask('2+2?')", budget="100 kJ", spend_max="0.50 USD")
    assert (done.returncode, done.stdout) == (0, "4 402 True\n"), done.stderr
    assert models(done) == {"gpt-4o-mini": (5, 5 * CHAT_MICROUSD)}
    # The unused sub-budget was refunded automatically.
    assert done.bill.paid_credits + done.bill.returned_credits == 100_000_000_000
    assert done.report.conservation_ok


def test_command_pauses_while_energy_is_reserved(provider: ConstantUsage, tmp_path: Path) -> None:
    second_uj = command_model(NodeConfig()).core_power_mw * 1_000
    # The call reserves 16,000 tokens and uses 500, leaving 1.25 s of CPU time until it settles.
    token_uj = 15 * second_uj // 4 // 16_000
    tariff = tmp_path / "tariff.toml"
    terms = f'input = "0 USD", output = "0 USD", output_energy = "{token_uj} uJ"'
    tariff.write_text(f'"gpt-4o-mini" = {{ {terms} }}')
    code = ASK + dedent("""
        import time
        wanted = {"messages": [{"role": "user", "content": "step"}], "stream": True}
        with send(wanted | {"max_completion_tokens": 16_000}) as answer:
            answer.readline()
            end = time.process_time() + 2
            while time.process_time() < end:
                pass
            print(b"[DONE]" in answer.read())
    """)
    # Finish the stream once the command should be paused. Finishing earlier is harmless.
    timer = threading.Timer(4, provider.steps.release, (100,))
    timer.start()
    budget = f"{5 * second_uj} uJ"
    done = run(provider, code, budget=budget, env={"MAXWELL_TARIFF": str(tariff)})
    timer.join()
    assert (done.returncode, done.stdout) == (0, "True\n"), (done.stderr, done.bill.reason)
    assert done.bill.request_credits == 500 * token_uj
    assert done.bill.paid_credits + done.bill.returned_credits == 5 * second_uj
    assert done.report.conservation_ok


def test_energy_that_ends_long_before_the_dollars_is_warned_about(provider: ConstantUsage) -> None:
    code = ASK + dedent("""
        urllib.request.urlopen(urllib.request.Request(
            os.environ["MAXWELL_GATEWAY"] + "/parts",
            data=b'{"budget": "10 kJ", "spend_max": "0.10 USD"}',
            headers={"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
        ))
    """)
    warnings = "".join(run(provider, code, spend_max="5 USD", energy_max="50 kJ").report.warnings)
    assert '"budget" of 10 kJ may run out' in warnings
    assert "--energy-max of 50 kJ may run out" in warnings


def test_unused_sub_budget_does_not_hang_command(provider: ConstantUsage) -> None:
    second_uj = command_model(NodeConfig()).core_power_mw * 1_000
    code = ASK + dedent(f"""
        request = urllib.request.Request(
            os.environ["MAXWELL_GATEWAY"] + "/parts",
            data=json.dumps({{"budget": "{3 * second_uj} uJ"}}).encode(),
            headers={{"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}},
        )
        urllib.request.urlopen(request)
        while True:
            pass
    """)
    done = run(provider, code, budget=f"{4 * second_uj} uJ")
    assert (done.returncode, done.bill.outcome) == (120, "bankrupt"), done.stderr
    assert "sub-budgets" in done.bill.reason
    assert done.bill.paid_credits + done.bill.returned_credits == 4 * second_uj
    assert done.bill.returned_credits == 3 * second_uj
    assert done.report.conservation_ok


def test_power_cap_records_call_energy_without_charging_it(provider: ConstantUsage) -> None:
    done = run(provider, OPENAI + "ask('2+2?')", power="50 W", spend_max="1 USD")
    assert done.returncode == 0, done.stderr
    assert models(done) == {"gpt-4o-mini": (1, CHAT_MICROUSD)}
    assert done.bill.models[0].energy_uj > 0
    assert done.bill.request_credits == 0
    assert done.report.conservation_ok


def test_gateway_is_absent_without_provider() -> None:
    hidden = {
        f"{vendor}_{name}": ""
        for vendor in ("OPENAI", "ANTHROPIC")
        for name in ("API_KEY", "BASE_URL")
    }
    code = "import os; print([name for name in os.environ if name.startswith('MAXWELL_GATEWAY')])"
    done = run(None, code, env=hidden)
    assert (done.returncode, done.stdout) == (0, "[]\n")
    with pytest.raises(ConfigError, match="no provider's key is set") as caught:
        run(None, code, env=hidden, spend_max="1 USD")
    assert caught.value.code == "MX1050"


def test_invalid_base_url_only_warns_without_limit(
    provider: ConstantUsage,
) -> None:
    invalid = {"OPENAI_BASE_URL": "https://models.invalid/v1?version=3"}
    code = "import os; print(os.environ['OPENAI_BASE_URL'])"
    done = run(provider, code, env=invalid)
    assert (done.returncode, done.stdout) == (0, f"{invalid['OPENAI_BASE_URL']}\n")
    assert any("model calls are not counted" in text for text in done.report.warnings)
    with pytest.raises(ConfigError, match="OPENAI_BASE_URL"):
        run(provider, code, env=invalid, spend_max="1 USD")


def _wait(done: Any) -> None:
    """Waits for a condition, failing on timeout."""
    for _ in range(20_000):
        if done():
            return
        time.sleep(0.005)
    raise AssertionError("it never came true")
