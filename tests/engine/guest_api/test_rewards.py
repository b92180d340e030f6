"""Commands earn prediction and inference rewards under the same rules as Wasm guests."""

from __future__ import annotations

import json
import math
import struct
import sys

import pytest

from maxwell.market.recompute_scores import recompute_bits
from maxwell.proofs import semantics
from maxwell.proofs.freivalds_check import sums_of
from support.engine.guest_api.programs import PREDICATE, SPONSORS, program, run_programs, shown
from support.engine.inference.fleet_helpers import inputs, network, run_inference_fleet
from support.fleets import process
from support.guests import wasm, write

pytestmark = [pytest.mark.slow, pytest.mark.native]

STREAM = {
    "sponsor": "s", "resolver": "stream", "file": "text", "alphabet": "abc", "chunk": 7,
    "pays": "100 uJ",
}  # fmt: skip
TEXT = "aab" * 100 + "cb" * 150
"""The prediction below gains bits on the first block and loses them on the other two."""
BELIEF = (0.75, 0.25, 0.0)


@pytest.mark.tier("test")
def test_predicate_claims_are_paid_or_lose_their_stake(tmp_path):
    code = """
    right, wrong = guest.claim(1000003), guest.claim(1000001, 0.5)
    again = guest.claim(1000003)
    datagrams = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    datagrams.sendto(b"1000033 0.9", os.environ["MAXWELL_GUEST"])
    wait_for(lambda: guest.status()["earned_credits"] > right["paid_credits"])
    show(right=right, wrong=wrong, again=again, status=guest.status())
    """
    found = run_programs(
        tmp_path,
        program("agent", code, rewards=["sieve"]),
        program("poor", "show(**guest.claim(7))", rewards=["dear"]),
        sponsors=SPONSORS,
        rewards=[PREDICATE, PREDICATE | {"name": "dear", "pays": "12 J"}],
    )
    values, record = shown(found, "agent"), found["agent"]
    prior = 1 / math.log(1000003)
    assert values["right"]["paid_credits"] == int(1000 * math.log2((1 - 2**-16) / prior))
    assert values["wrong"]["lost_credits"] == math.ceil(1000 * math.log2((1 - prior) / 0.5))
    assert values["again"]["rejected"] == "resolved already"
    assert values["status"]["rewards"] == [{"name": "sieve", "type": "predicate"}]
    total = recompute_bits(found.events())["agent"]
    assert (record.beliefs, record.bits_q32) == (3, total.bits_q32)
    assert record.earned_credits == total.paid_credits == values["status"]["earned_credits"]
    assert record.stake_lost_credits == total.lost_credits == values["wrong"]["lost_credits"]
    assert "cannot cover a stake" in shown(found, "poor")["rejected"]


def test_stream_scores_equal_those_of_a_wasm_guest(tmp_path):
    (tmp_path / "text").write_text(TEXT)
    words = struct.pack("<3I", *(int(p * 2**32) for p in BELIEF))
    module = wasm(f"""(module
      (import "maxwell" "believe" (func $believe (param i32 i32 i32) (result i32)))
      (import "maxwell" "observe" (func $observe (param i32 i32 i32) (result i32)))
      (memory (export "memory") 1)
      (data (i32.const 0) "{"".join(f"{chr(92)}{byte:02x}" for byte in words)}")
      (func (export "_start") (loop $next
        (drop (call $believe (i32.const 0) (i32.const 0) (i32.const 12)))
        (br_if $next (call $observe (i32.const 0) (i32.const 64) (i32.const 7))))))""")
    code = f"""
    errors = [failure(guest.believe, p) for p in ([1, 1, 1], [1, 0], [2, -1, 0])]
    errors.append(failure(guest.observe, reward="other"))
    text = b""
    while failure(guest.believe, {BELIEF}) is None:
        text += bytes(guest.observe()["symbols"])
    show(text=text.decode(), errors=errors, end=guest.observe()["symbols"])
    """
    quits = """
    guest.believe([1, 0, 0]), guest.observe(), guest.believe([1, 0, 0])
    show()
    """
    found = run_programs(
        tmp_path,
        process("module", write(tmp_path, "m.wasm", module), rewards=["w"], funds="50 J"),
        program("command", code, rewards=["c"]),
        program("quitter", quits, rewards=["c"]),
        sponsors=SPONSORS,
        rewards=[STREAM | {"name": "w"}, STREAM | {"name": "c"}],
    )
    errors = [*["invalid_request"] * 3, "no_reward"]
    assert shown(found, "command") == {"text": TEXT, "errors": errors, "end": []}
    for field in ("beliefs", "bits_q32", "earned_credits", "stake_lost_credits"):
        assert getattr(found["command"], field) == getattr(found["module"], field) != 0, field
    totals = recompute_bits(found.events())
    assert totals["command"] == totals["module"]
    # Exiting in the middle of a block does not avoid its loss.
    assert found["quitter"].beliefs == 7
    assert found["quitter"].stake_lost_credits == totals["quitter"].lost_credits > 0


def serve_orders(directory, tier, processes, **options):
    return run_inference_fleet(
        processes, tier=tier, directory=directory, deterministic=False, budget="1 kJ",
        duration="200 s", **options,
    )  # fmt: skip


@pytest.mark.parametrize("tier", ["T0", "T3"])
def test_command_runs_models_and_is_paid_for_orders(tier, tmp_path):
    code = """
    paid, outputs = 0, []
    for _ in range(2):
        order = guest.order()
        result = guest.infer("digits", order["input"], tier=order["tier"], order=order["order"])
        forged = failure(guest.deliver, {**result, "output": [1] * len(result["output"])})
        paid += guest.deliver(result)["paid_credits"]
        outputs += result["output"]
    errors = [
        forged, failure(guest.deliver, result), failure(guest.order),
        failure(guest.infer, "other", [0] * 64), failure(guest.infer, "digits", [0] * 63),
        failure(guest.infer, "digits", [0] * 64, tier=1),
    ]
    own = guest.infer("digits", order["input"][:64])["output"]
    show(paid=paid, outputs=outputs, own=own, errors=errors)
    """
    bystander = program("bystander", "show(code=failure(guest.infer, 'digits', [0] * 64))")
    found = serve_orders(tmp_path, tier, [program("agent", code, rewards=["digits"]), bystander])
    values, record = shown(found, "agent"), found["agent"]
    expected = semantics.run(network().proof_model, inputs(8))
    assert values["outputs"] == expected.ravel().tolist()
    assert values["own"] == expected[4].tolist()
    assert values["errors"] == [
        "rejected", "rejected", "reward_closed", "no_model", "invalid_request", "invalid_request",
    ]  # fmt: skip
    assert (record.claims_paid, record.inferences) == (2, 9)
    assert record.earned_credits == values["paid"] > 0
    assert record.inference_uj > 0
    assert shown(found, "bystander") == {"code": "no_model"}


def test_tier_1_accumulators_are_verified(tmp_path):
    sums = [n for part in sums_of(network().proof_model, inputs(4)) for n in part.ravel().tolist()]
    code = f"""
    number, sums = guest.order()["order"], {sums}
    wrong = failure(guest.deliver, {{"order": number, "accumulators": [sums[0] + 1, *sums[1:]]}})
    show(wrong=wrong, **guest.deliver({{"order": number, "accumulators": sums}}))
    """
    found = serve_orders(tmp_path, "T1", [program("agent", code, rewards=["digits"])], rows=4)
    values = shown(found, "agent")
    assert values["wrong"] == "rejected"
    assert values["output"] == semantics.run(network().proof_model, inputs(4)).ravel().tolist()
    assert values["paid_credits"] == found["agent"].earned_credits > 0


def test_subcommands_form_an_inference_pipeline(tmp_path):
    guest = f"{sys.executable} -m maxwell guest"
    script = f"{guest} order --json | {guest} infer --json | {guest} deliver --json"
    shell = {"name": "sh", "command": ["sh", "-c", script], "rewards": ["digits"], "funds": "200 J"}
    found = serve_orders(tmp_path, "T0", [shell], rows=4)
    paid = json.loads(found.output["sh", "stdout"])["paid_credits"]
    assert paid == found["sh"].earned_credits > 0
