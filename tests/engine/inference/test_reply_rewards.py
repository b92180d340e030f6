"""A sponsor pays for proved and audited replies, and for nothing else."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from unittest.mock import MagicMock

import jsonschema
import pytest
from click.testing import CliRunner

from maxwell.cli.commands import replies
from maxwell.cli.options.output_flags import Settings
from maxwell.config.reply_reward_options import minimum_stake_credits
from maxwell.config.schema import SponsorConfig
from maxwell.engine.subsystems import inference_jobs
from maxwell.engine.subsystems.reply_orders import is_drawn
from maxwell.errors import MaxwellError
from maxwell.node.services.reward_funding import fund_configured_sponsors
from maxwell.proofs import TransformerModel
from maxwell.records.reply_record import ReplyRecord
from maxwell.views.interrupted_run import unfinished_process
from support.conformance.deployment import output_of
from support.engine.inference.fleet_helpers import MLP
from support.engine.inference.reply_helpers import (
    AGENTS,
    MODEL,
    SPONSOR,
    agent,
    reply_reward,
    tiny_models,
)
from support.fleets import process, run
from support.guests import REPOSITORY
from support.tiny_transformers import write_checkpoint

pytestmark = [pytest.mark.native, pytest.mark.slow]
SCRIPT = Path(__file__).with_name("reply_agent.py")
STAKE = 7_000_000


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    with tiny_models(tmp_path_factory.mktemp("replies")) as path:
        yield path


def run_replies(directory, processes, rewards, models=(MODEL,), out=None):
    tables = {"sponsors": [SPONSOR], "rewards": rewards, "models": models}
    return run(processes, base=directory, out=out, deterministic=False, **tables)


@pytest.fixture(scope="module")
def result(directory):
    (directory / "one.jsonl").write_text('{"messages": [{"role": "user", "content": "Hi"}]}')
    certain = {"tier": "T2", "audit_probability": 1, "stake": f"{STAKE} uJ", "rounds": 9}
    rewards = [
        reply_reward(prompts="one.jsonl", rounds=9),
        reply_reward("always", **certain),
        reply_reward("brief", **certain, expires="1 s"),
        reply_reward("costly", **certain | {"stake": "1 MJ"}),
        reply_reward("rare", tier="T2", audit_probability=0.000001, pays="3 uJ"),
    ]
    names = [reward["name"] for reward in rewards]
    agents = [agent(name, SCRIPT, name, rewards=names) for name in ("prover", "cheat")]
    models = [MODEL, {"name": "cheap", "source": "cheap"}]
    return run_replies(directory, agents, rewards, models, out=directory / "run")


def outcomes(result, name):
    assert result[name].exit_code == 0, result.output.get((name, "stderr"), b"").decode()
    return json.loads(result.output[name, "stdout"])


@pytest.mark.tier("ci")
def test_only_the_proof_of_the_ordered_reply_is_paid(result):
    seen = outcomes(result, "prover")
    assert {name for name, code in seen.items() if code != "rejected"} == {"honest", "passed audit"}
    assert seen["honest"] == seen["passed audit"] == "ok"
    prover = result["prover"]
    assert (prover.earned_credits, prover.stake_lost_credits) == (2_000_000, 0)
    assert prover.replies == ReplyRecord(proved=2)
    assert prover.proof_uj > prover.inference_uj == 0


def test_invalid_calls_do_not_lock_or_release_a_stake(result):
    seen = outcomes(result, "cheat")
    order, _ = seen.pop("order"), seen.pop("not drawn")
    assert (order["tier"], order["max_tokens"], order["stake_credits"]) == (2, 4, STAKE)
    assert seen == {
        "proof before commit": "invalid_request",
        **{f"invalid reply: {n}": "invalid_request" for n in ("short", "long", "empty", "token")},
        "unknown order": "no_order",
        "infer": "no_model",
        "same commitment": True,
        "another commitment": "rejected",
        "another order": "proof_pending",
        "empty proof": "invalid_request",
        "bad proof": "rejected",
        "second attempt": "no_order",
        "paid twice": "rejected",
        "no funds": "insufficient_funds",
    }


def test_bad_proof_silence_and_exit_forfeit_the_stake_to_the_sponsor(result):
    reasons = [event.text("why") for event in result.events("stake_forfeited")]
    assert reasons == ["the proof was invalid", "the order expired", "the process exited"]
    assert result["cheat"].stake_lost_credits == 3 * STAKE
    assert result.report.credits.escrowed == 100_000_000_000 + 3 * STAKE - 2_000_003
    draws = [e for e in result.events("reply_committed") if e.text("process") == "cheat"]
    assert [e.integer("stake_credits") for e in draws] == [STAKE, STAKE, 2_999_998, STAKE]


def test_unproved_reply_is_labelled_audited_everywhere(result, directory):
    response = outcomes(result, "cheat")["not drawn"]
    assert (response["proof_required"], response["paid_credits"]) == (False, 3)
    expected = ReplyRecord(audited=1, audit_probability_ppm=1, failed_audits=3)
    assert result["cheat"].replies == expected  # `run` has compared it with the receipts.
    schema = json.loads((REPOSITORY / "docs/reference/report.schema.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(result.report.to_json())
    assert unfinished_process(directory / "run/events.jsonl", "cheat").replies == expected
    text = output_of("replies", str(directory / "run"), "--reward", "rare")
    assert "audited with probability 0.000001" in text
    assert "proved" not in text
    assert "  > Hi\n  | \\x01\\x02\\x03\\x04\n" in text


def test_sponsor_reads_the_reply_and_the_receipt(result, directory):
    out = str(directory / "run")
    (reply,) = output_of("replies", out, "--reward", "answer", "--json").splitlines()
    reply, model = json.loads(reply), TransformerModel.stored("tiny")
    assert reply["digest"] == model.digest
    prompt = model.codec.encode_chat([{"role": "user", "content": "Hi"}])
    tokens = list(model.generate(prompt, max_tokens=4))
    assert (reply["prompt"], reply["line"], reply["verification"]) == ("Hi", 1, "proved")
    assert (reply["reply_tokens"], reply["reply"]) == (tokens, model.codec.decode(tokens))
    why = " ".join(output_of("why", "cheat", "--run", out).split())
    assert "1 audited with probability 0.000001. Failed audits: 3;" in why
    receipt = json.loads(output_of("receipt", "show", out, "cheat", "--json"))
    assert receipt["replies"]["audited"] == 1
    assert receipt["replies"]["audit_probability_ppm"] == "1"


@pytest.mark.parametrize("probability_ppm", [1, 250_000, 333_333, 1_000_000])
def test_default_stake_is_the_smallest_that_makes_cheating_lose(probability_ppm):
    def expected_gain(stake):
        return (1_000_000 - probability_ppm) * 700 - probability_ppm * stake

    stake = minimum_stake_credits(700, probability_ppm)
    assert expected_gain(stake) < 0 <= expected_gain(stake - 1)
    draws = [is_drawn(n.to_bytes(32), probability_ppm) for n in (0, probability_ppm - 1, 999_999)]
    assert draws == [True, True, probability_ppm == 1_000_000]


UNSUPPORTED = {
    "encoder": ({"model": {"source": "bert"}}, "MX1757", "rewards for embeddings"),
    "onnx": ({"model": {"onnx": str(MLP)}}, "MX1757", "is an ONNX model"),
    "inputs": (
        {"reward": {"inputs": "x.npy", "prompts": None, "max_tokens": None, "chat": None}},
        "MX1757",
        "requires `prompts`",
    ),
    "wasm-reward": ({"wasm": {"rewards": ["answer"]}}, "MX1757", "maxwell_order"),
    "wasm-model": ({"wasm": {"models": ["tiny"]}}, "MX1757", "maxwell_infer"),
    "not-hiding": ({"reward": {"tier": "T4"}}, "MX1731", "does not hide its weights"),
    "digest": ({"model": {"source": "tiny", "digest": "0" * 64}}, "MX1731", "has digest"),
    "context": ({"reward": {"max_tokens": 252}}, "MX1755", "prompts.txt:3: the prompt has"),
}


@pytest.mark.parametrize("case", UNSUPPORTED)
def test_unsupported_use_is_rejected_by_name(directory, case):
    changes, code, message = UNSUPPORTED[case]
    write_checkpoint(directory / "bert", "bert")
    worker = agent("a", "-c", "")
    if "wasm" in changes:
        worker = process("a", "samples:hello.wasm", **changes["wasm"])
    model = {"name": "tiny", **changes.get("model", MODEL)}
    with pytest.raises(MaxwellError, match=message) as raised:
        run_replies(directory, [worker], [reply_reward(**changes.get("reward", {}))], [model])
    assert raised.value.code == code


def test_order_whose_proof_could_not_be_delivered_is_rejected(directory):
    write_checkpoint(directory / "long", "llama", max_position_embeddings=8_192)
    model, reward = {"name": "tiny", "source": "long"}, reply_reward(max_tokens=5_500)
    with pytest.raises(MaxwellError, match=r"prompts.txt:1: .* too large to deliver"):
        run_replies(directory, [agent("a", "-c", "")], [reward], [model])


def test_registered_model_with_hidden_weights_is_paid_at_tier_4(directory, tmp_path):
    source = write_checkpoint(tmp_path / "secret", "gpt2")
    model = {"name": "tiny", "digest": TransformerModel.register(source, hiding=True).digest}
    honest = agent("honest", AGENTS / "honest.py", 9)
    result = run_replies(directory, [honest], [reply_reward(tier="T4")], [model], tmp_path / "run")
    assert result["honest"].replies == ReplyRecord(proved=2)


def test_replies_as_json_escape_terminal_controls(result, directory, tmp_path):
    del result
    copy = shutil.copytree(directory / "run", tmp_path / "run")
    events = copy / "events.jsonl"
    events.write_text(events.read_text().replace(r"\u0001", r"\u009b"))
    line = output_of("replies", str(copy), "--reward", "rare", "--json")
    assert line.isascii()
    assert json.loads(line)["reply"].startswith("\x9b")


def test_example_agent_retries_when_the_prover_is_busy(directory, monkeypatch):
    capacity, submit = inference_jobs.PENDING_MAX, inference_jobs.InferenceSubsystem._submit_job

    def reject_and_free_capacity(*arguments):
        submit(*arguments)
        monkeypatch.setattr(inference_jobs, "PENDING_MAX", capacity)

    monkeypatch.setattr(inference_jobs, "PENDING_MAX", 0)
    monkeypatch.setattr(inference_jobs.InferenceSubsystem, "_submit_job", reject_and_free_capacity)
    reward = reply_reward(tier="T2", audit_probability=1)
    result = run_replies(directory, [agent("honest", AGENTS / "honest.py", 1)], [reward])
    assert result["honest"].replies == ReplyRecord(proved=1)


def test_example_agent_refreshes_a_hiding_model_before_it_stakes(directory, tmp_path):
    source = write_checkpoint(tmp_path / "secret", "gpt2", seed=1)
    stored = TransformerModel.register(source, hiding=True, openings=4)
    count = stored.proofs_left + 1
    honest = agent("honest", AGENTS / "honest.py", count)
    reward = reply_reward(tier="T2", audit_probability=1, rounds=count)
    result = run_replies(directory, [honest], [reward], [{"name": "tiny", "digest": stored.digest}])
    assert result["honest"].replies == ReplyRecord(proved=count)


def test_undeliverable_proof_is_refused_before_the_work_and_the_stake(directory):
    source = write_checkpoint(directory / "hidden", "llama", seed=1)
    model = TransformerModel.register(source, hiding=True)
    model.refresh()
    link = model.files.directory / "hiding/1/link.bin"
    models = [{"name": "tiny", "source": "hidden", "hiding": True}]
    agents = [agent("agent", SCRIPT, "oversized", link)]
    result = run_replies(directory, agents, [reply_reward(tier="T4")], models, directory / "t4")
    assert outcomes(result, "agent") == {"commit": "too_large", "order": "too_large"}
    assert not list(result.events("reply_committed"))


def test_replies_names_the_rewards_that_have_replies(result, directory):
    del result
    shown = CliRunner().invoke(
        replies.command, [str(directory / "run"), "--reward", "nope"], obj=Settings()
    )
    assert "answer" in shown.exception.hint


def test_escrow_warning_names_the_budget_option():
    persistent, ledger = MagicMock(), MagicMock()
    persistent.endowed.load.return_value, ledger.balance.return_value = {}, 0
    (warning,) = fund_configured_sponsors(
        persistent, ledger, [SponsorConfig(name="s", escrow_uj=1)]
    )
    assert "--budget" in warning
