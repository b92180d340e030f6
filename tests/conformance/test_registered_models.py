"""A command calls a registered transformer through the OpenAI API, and pays for its CPU time."""

import base64
import json

import pytest

from support.conformance.deployment import cli
from support.conformance.job import Job, millionths, toml_table
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import NodeMode
from support.conformance.steps import chat
from support.tiny_transformers import write_checkpoint

PROVED_CALL = chat(model="tiny", max_tokens=4, maxwell_proof={"context": "01ab"})


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    directory = tmp_path_factory.mktemp("checkpoint") / "tiny-llama"
    return write_checkpoint(directory, "llama", max_position_embeddings=1_024)


@pytest.fixture(scope="module")
def model_table(checkpoint):
    return toml_table("[[model]]", {"name": "tiny", "source": str(checkpoint)})


@pytest.fixture
def run_job(mode_name, private_mode, checkpoint, model_table):
    """Runs steps in a job that has the model `tiny` and no provider."""

    def run(*steps, supply=("--budget", "1MJ"), **options):
        mode = private_mode(supply, tables=model_table)
        name = f"tiny={checkpoint}" if mode_name == "command" else "tiny"
        job = Job(list(steps), services=(), models=(name,), **{"funds": "1kJ", **options})
        if mode_name == "fleet":
            return mode.run(job, model_table)
        if mode_name == "cluster":
            # Even with --carry, the job stays on the node that it is submitted to.
            mode.home.request("node", "drain", "--off", "home")
            return NodeMode.run(mode, job)
        return mode.run(job)

    return run


def assert_proved_and_paid(result, tmp_path):
    assert (result.record["outcome"], result.statuses) == ("finished", [200]), result.summary
    reply = json.loads(result.run.events("call")[0]["text"])
    proof = tmp_path / "reply.proof"
    proof.write_bytes(base64.b64decode(reply["maxwell_proof"]))
    verify = ("verify", proof, "--context", "01ab", "--model")
    verified = cli(*verify, reply["maxwell_digest"])
    assert (verified.code, "prompt was not compared" in verified.err) == (0, True), verified.err
    assert b"checkpoint: unknown" in verified.out
    assert b"<|im_start|>assistant" in verified.out
    misnamed = cli(*verify, "hf:openai-community/gpt2")
    assert (misnamed.code, "unknown model" in misnamed.err) == (1, True), misnamed.err
    assert result.billed("output_tokens") == reply["usage"]["completion_tokens"]
    assert result.billed("energy_uj") > 0
    explanation = result.mode.why(result.run)
    assert "model calls" in explanation.partition("cost breakdown")[2]
    assert "not charged" not in explanation
    assert "GPU energy of the model server" not in explanation
    result.mode.audit(result.run)


@pytest.mark.tier("ci", cases=["command"])
@also_in_vm
def test_reply_is_proved_and_billed(run_job, tmp_path):
    assert_proved_and_paid(run_job(PROVED_CALL), tmp_path)


@only("command")
def test_confined_command_calls_the_model(run_job, tmp_path):
    assert_proved_and_paid(run_job(PROVED_CALL, confine=True), tmp_path)


@only("node")
def test_calls_are_charged_under_a_power_cap(run_job, tmp_path):
    assert_proved_and_paid(run_job(PROVED_CALL, supply=("--power", "5kW"), funds="100J"), tmp_path)


@only("command", "fleet")
def test_proof_is_cut_off_at_the_energy_limit(run_job):
    result = run_job(chat("a" * 900, model="tiny", maxwell_proof=True), energy_max="3J")
    assert (result.record["outcome"], result.billed("refused")) == ("bankrupt", 1), result.summary
    assert result.statuses in ([402], [])  # SIGTERM may arrive before the job logs the response.
    assert result.billed("energy_uj") - result.billed("overrun_uj") <= millionths("3J")
    result.mode.audit(result.run)


@only("node")
def test_submitted_fleet_file_defines_the_model(mode, model_table):
    run = mode.prepare(Job([chat(model="tiny", max_tokens=4)], services=()))
    keys = {"name": run.name, "command": run.job.command(run.directory), "models": ["tiny"]}
    (run.directory / "fleet.toml").write_text(
        toml_table("[[process]]", keys | {"funds": "1 kJ"}) + model_table
    )
    done = cli("submit", "--node", mode.home.state, "fleet.toml", cwd=run.directory)
    assert done.code == 0, done.err
    assert mode.wait(run).statuses == [200]


def test_hosted_reply_cannot_be_proved(mode):
    result = mode.run(Job([chat(maxwell_proof=True)]))
    assert result.statuses == [400]
    assert "cannot be proved" in result.run.events("call")[0]["text"]
    assert result.invoice.total_microusd == result.billed("cost_microusd") == 0
