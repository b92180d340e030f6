"""Tests hidden-input proofs through the Python API and the CLI.

Proofs must verify without containing the input, and the opening must identify that input. The cases
include wrong, modified and missing files and secrets.
"""

from __future__ import annotations

import json
import pickle
import stat
from dataclasses import replace
from pathlib import Path
from typing import Any

import cbor2
import numpy as np
import pytest

from maxwell.config.proof_reward_options import parse_proof
from maxwell.errors import ConfigError, ProofError
from maxwell.proofs import (
    InputOpening,
    Model,
    ModelStore,
    Network,
    Payments,
    Proof,
    SignedClaim,
    Tier,
    native_backend,
    prove,
)
from maxwell.proofs.quantise import Grid
from maxwell.proofs.signed_claims import commit_tensor
from support.cli.invocation import Maxwell, here, maxwell
from support.proofs.random_models import random_input, random_model
from support.proofs.sample_claims import BUYER_NONCE, ORDER, PROCESS, claim

pytestmark = pytest.mark.slow

__all__ = ["here", "maxwell"]


EXAMPLES = Path(__file__).resolve().parents[2] / "examples/models"
MLP = str(EXAMPLES / "digits_mlp.onnx")
INT8 = str(EXAMPLES / "digits_mlp_int8.onnx")
SAMPLES = EXAMPLES / "digits_calibration.npy"


def with_weights(number: int) -> bool:
    model = random_model(number)
    lo, hi = model.input_range
    return any(w is not None for w in model.weights) and lo <= 0 <= hi


@pytest.fixture(scope="module")
def network() -> Network:
    model = random_model(next(filter(with_weights, range(40))))
    grid = Grid(1.0, 0, *model.input_range)
    return Network("m", model, ("a",) * 9, grid, grid, model.output_shape, "", "")


@pytest.fixture(scope="module")
def x(network: Network) -> Any:
    return random_input(network.proof_model, np.random.default_rng(1), 2)


@pytest.fixture(scope="module")
def model(network: Network) -> Model:
    return Model(network, hiding=True, openings=64)


@pytest.fixture(scope="module")
def proof(model: Model, x: Any) -> Proof:
    return model.prove(x, context=b"c", hide_input=True)


def opening_of(proof: Proof) -> InputOpening:
    assert proof.opening is not None
    return proof.opening


def assert_rejected(code: str, attempt: Any, *arguments: Any, **kwargs: Any) -> ProofError:
    with pytest.raises(ProofError) as caught:
        attempt(*arguments, **kwargs)
    assert caught.value.code == code
    return caught.value


@pytest.mark.tier("ci")
def test_proof_verifies_and_round_trips(
    model: Model, network: Network, x: Any, proof: Proof, tmp_path: Path
) -> None:
    proof.verify(model, context=b"c")
    assert proof.hides_input
    assert np.array_equal(proof.output_ints, Model(network).prove(x).output_ints)
    path = tmp_path / "p.bin"
    proof.save(path)
    loaded = Proof.load(path, ModelStore(tmp_path / "none"))
    loaded.verify(model.digest, context=b"c")
    assert (loaded.input, loaded.opening) == (b"", None)
    assert (loaded.input_commitment, loaded.batch) == (proof.input_commitment, 2)
    assert_rejected("MX1717", lambda: loaded.input_ints)
    assert "hidden: " + proof.input_commitment.hex() in proof._repr_html_()  # pyright: ignore[reportPrivateUsage]


def test_modified_statement_is_rejected(model: Model, x: Any, proof: Proof) -> None:
    """Verification fails if the commitment, output, batch, context or input visibility changes."""
    other = model.prove(x, context=b"c", hide_input=True)
    for changed in (
        replace(proof, input_commitment=other.input_commitment),
        replace(proof, input_commitment=bytes(32)),
        replace(proof, input_commitment=proof.input_commitment[:-1]),
        replace(proof, output=other.output[:-2] + b"\x7f\x00"),
        replace(proof, batch=1, output=proof.output[: len(proof.output) // 2]),
        replace(proof, input=native_backend.to_bytes(x), input_commitment=b""),
    ):
        assert_rejected("MX1706", changed.verify, model, context=b"c")
    assert_rejected("MX1706", proof.verify, model, context=b"d")
    shown = model.prove(x, context=b"c")
    assert_rejected(
        "MX1706", replace(shown, input_commitment=bytes(32)).verify, model, context=b"c"
    )


def test_file_does_not_contain_input(model: Model, network: Network, tmp_path: Path) -> None:
    """No distinctive run of four input values appears in the proof file."""
    shape = network.proof_model.input_shape
    x = random_input(network.proof_model, np.random.default_rng(7), 16)
    proof = model.prove(x, hide_input=True)
    proof.save(tmp_path / "hidden.bin")
    model.prove(x).save(tmp_path / "shown.bin")
    hidden = (tmp_path / "hidden.bin").read_bytes()
    shown = (tmp_path / "shown.bin").read_bytes()
    flat = x.reshape(-1)
    found = {True: 0, False: 0}
    for begin in range(0, flat.size - 3, 4):
        part = flat[begin : begin + 4]
        for width in ("<i2", "<i4", "<i8"):
            window = part.astype(width).tobytes()
            if len(set(window)) > 4:  # Zeros and small numbers occur by chance.
                found[True] += window in hidden
                found[False] += window in shown
    assert found[True] == 0
    assert found[False] > 0, f"the public-input control must contain the {shape} input"
    assert opening_of(proof).seed not in hidden


def test_proofs_of_same_input_are_randomised(model: Model, x: Any) -> None:
    one, two = (model.prove(x, hide_input=True) for _ in range(2))
    assert opening_of(one).seed != opening_of(two).seed
    assert one.output == two.output
    shares = sum(a == b for a, b in zip(one.input_commitment, two.input_commitment, strict=True))
    assert shares <= 4, "32 bytes agree in five places with probability 2^-22"
    windows = {one.proof[i : i + 16] for i in range(len(one.proof) - 16)}
    again = {two.proof[i : i + 16] for i in range(len(two.proof) - 16)}
    # Allow some overlap: both proofs may open the same weight position (8 bytes per row).
    common = windows & again
    assert len(common) < len(windows) // 20


def test_tampered_file_is_rejected(model: Model, proof: Proof, tmp_path: Path) -> None:
    """Flips bits throughout the file, then adds, removes and alters CBOR fields."""
    path = tmp_path / "p.bin"
    proof.save(path)
    data = path.read_bytes()
    rng = np.random.default_rng(3)
    head = range(200)
    tail = rng.integers(200, len(data), 200)
    for place in [*head, *map(int, tail)]:
        path.write_bytes(data[:place] + bytes([data[place] ^ 1 << place % 8]) + data[place + 1 :])
        assert_rejected("MX1706", lambda: Proof.load(path).verify(model, context=b"c"))
    values: Any = cbor2.loads(data)
    assert values["format"] == "maxwell-proof/2"
    for changed in (
        values | {"input": b"\0\0"},
        values | {"format": "maxwell-proof/1"},
        values | {"format": "maxwell-proof/3"},
        values | {"format": ["maxwell-proof/2"]},
        values | {"lineage": b""},
        values | {"input_commitment": b""},
        values | {"input_commitment": bytes(31)},
        values | {"input_commitment": "0" * 32},
        values | {"opening": opening_of(proof).seed},
        values | {"batch": 0},
        values | {"header": values["header"][:4] + b"\x01" + values["header"][9:]},
        {key: values[key] for key in values if key != "input_commitment"},
    ):
        path.write_bytes(cbor2.dumps(changed, canonical=True))
        assert_rejected("MX1706", lambda: Proof.load(path).verify(model, context=b"c"))
    path.write_bytes(cbor2.dumps(dict(reversed(values.items()))))
    assert "canonical" in assert_rejected("MX1706", Proof.load, path).message
    path.write_bytes(data[:-1])
    assert_rejected("MX1706", Proof.load, path)


def test_opening_verifies_input(
    model: Model, network: Network, x: Any, proof: Proof, tmp_path: Path
) -> None:
    secret = tmp_path / "p.opening"
    opening_of(proof).save(secret)
    assert stat.S_IMODE(secret.stat().st_mode) == 0o600
    opening = InputOpening.load(secret)
    assert opening == opening_of(proof)
    assert opening.seed.hex() not in repr(opening)
    proof.check_input(x, opening)
    # Without the model's scales, only quantised integers can be checked.
    path = tmp_path / "p.bin"
    proof.save(path)
    stranger = Proof.load(path, ModelStore(tmp_path / "none"))
    stranger.check_input(x, opening)
    assert_rejected("MX1705", stranger.check_input, x.astype(np.float32) + 0.25, opening)
    assert_rejected("MX1705", stranger.check_input, x.astype(np.int64) + 70_000, opening)
    wrong = x.copy()
    lo, _ = network.proof_model.input_range
    wrong.reshape(-1)[0] = lo if wrong.reshape(-1)[0] != lo else 0
    assert_rejected("MX1706", proof.check_input, wrong, opening)
    assert_rejected("MX1717", proof.check_input, x)
    other = model.prove(x, context=b"c", hide_input=True)
    assert_rejected("MX1706", proof.check_input, x, opening_of(other))
    # A forged seed does not open the proof's commitment.
    assert_rejected("MX1706", proof.check_input, x, replace(opening, seed=bytes(32)))
    assert_rejected("MX1706", proof.check_input, x, replace(opening, seed=b"short"))
    # A proof with a public input needs no opening.
    shown = model.prove(x)
    shown.check_input(x)
    assert_rejected("MX1706", shown.check_input, wrong)


def test_malformed_opening_is_rejected(proof: Proof, tmp_path: Path) -> None:
    path = tmp_path / "o"
    data = opening_of(proof).encode()
    values: Any = cbor2.loads(data)
    for junk in (
        b"", b"\xff", data[:-1], data + b"\0", bytes(5_000), cbor2.dumps([1]),
        *(cbor2.dumps(values | change, canonical=True) for change in (
            {"seed": bytes(31)}, {"commitment": b""}, {"batch": 0}, {"batch": True},
            {"format": "maxwell-input-opening/2"}, {"more": 1},
        )),
    ):  # fmt: skip
        path.write_bytes(junk)
        assert_rejected("MX1706", InputOpening.load, path)
    assert_rejected("MX1706", InputOpening.load, tmp_path / "none")
    assert_rejected("MX1700", opening_of(proof).save, tmp_path / "none" / "o")
    assert sorted(tmp_path.iterdir()) == [path]


def test_opening_is_excluded_from_pickle_and_repr(proof: Proof) -> None:
    opening = opening_of(proof)
    assert opening.seed not in pickle.dumps(proof)
    assert pickle.loads(pickle.dumps(proof)).opening is None
    assert repr(opening.seed) not in repr(proof)


def test_hidden_input_requires_hiding_model(network: Network, x: Any) -> None:
    error = assert_rejected("MX1717", prove, network, x, hide_input=True)
    assert "zk=True" in str(error.hint)
    made = prove(network, x, zk=True, hide_input=True)
    made.verify(made.digest)
    # A non-hiding header with an input commitment is rejected without crashing.
    plain = Model(network)
    forged = replace(plain.prove(x), input=b"", input_commitment=bytes(32))
    assert_rejected("MX1706", forged.verify, plain)


def test_an_input_range_without_zero_cannot_be_hidden(network: Network) -> None:
    tensor = replace(network.proof_model, input_range=(1, 5))
    model = Model(replace(network, proof_model=tensor), hiding=True)
    left = model.proofs_left
    ones = np.ones((1, *tensor.input_shape), np.int16)
    assert "zero" in assert_rejected("MX1717", model.prove_ints, ones, hide_input=True).message
    assert model.proofs_left == left, "a rejected call must not use an opening"
    model.prove_ints(ones).verify(model)


def test_openings_are_counted_and_survive_a_refresh(network: Network, x: Any) -> None:
    model = Model(network, hiding=True, openings=4)
    model.prove(x, hide_input=True)
    model.prove(x)
    assert model.proofs_left == 0
    assert_rejected("MX1716", model.prove, x, hide_input=True)
    model.refresh()
    proof = model.prove(x, hide_input=True)
    proof.verify(model.digest)
    proof.check_input(x, opening_of(proof))


def test_native_prover_enforces_stored_opening_count(
    network: Network, x: Any, tmp_path: Path
) -> None:
    """The native prover enforces the stored opening count even if `Model` is bypassed."""
    store = ModelStore(tmp_path)
    saved = Model(network, hiding=True, openings=4)
    saved.save(store)
    shape = network.proof_model.output_shape
    saved.prove(x)
    saved.prove(x)
    registered = Model.stored(saved.digest, store)._registered  # pyright: ignore[reportPrivateUsage]
    for _ in range(2):
        native_backend.prove(registered, x, shape, b"")
    assert_rejected("MX1716", native_backend.prove, registered, x, shape, b"")
    assert_rejected("MX1716", native_backend.prove_hidden_input, registered, x, b"")
    # A missing counter is treated as exhausted.
    (tmp_path / saved.digest / "hiding/0/openings").unlink()
    registered = Model.stored(saved.digest, store)._registered  # pyright: ignore[reportPrivateUsage]
    assert_rejected("MX1716", native_backend.prove, registered, x, shape, b"")


def test_a_claim_on_a_hidden_input_needs_its_opening(model: Model, x: Any) -> None:
    y = Model(model.network).prove(x).output_ints
    made = claim(
        model_digest=bytes.fromhex(model.digest),
        input_commitment=commit_tensor(b"in", x, BUYER_NONCE),
        output_commitment=commit_tensor(b"out", y, BUYER_NONCE),
        tier=Tier.ZERO_KNOWLEDGE.value,
    )
    order = replace(
        ORDER,
        model_digest=made.model_digest,
        input_commitment=made.input_commitment,
        tier=Tier.ZERO_KNOWLEDGE,
    )
    proof = model.prove(x, context=made.digest(), hide_input=True)
    opening = opening_of(proof)
    assert_rejected("MX1717", proof.verify_claim, made)
    assert_rejected("MX1717", proof.verify_claim, made, x=x)
    payments, signed = Payments(), SignedClaim.sign(made, PROCESS)
    assert_rejected("MX1717", payments.accept, signed, order, epoch=5, verify=proof.verify_claim)
    assert len(payments) == 0

    def verify(paid: Any) -> None:
        proof.verify_claim(paid, x=x, opening=opening)

    payments.accept(signed, order, epoch=5, verify=verify)
    wrong = x.copy()
    wrong.reshape(-1)[0] ^= 1
    assert_rejected("MX1706", proof.verify_claim, made, x=wrong, opening=opening)
    # The proof covers x, but the claim commits to a different input.
    other = replace(made, input_commitment=commit_tensor(b"in", wrong, BUYER_NONCE))
    bound = model.prove(x, context=other.digest(), hide_input=True)
    error = assert_rejected("MX1712", bound.verify_claim, other, x=x, opening=opening_of(bound))
    assert "input" in error.message


def test_reward_config_rejects_hide_input() -> None:
    options = {"model": "m", "inputs": "x.npy", "tier": "T4", "hide_input": True}
    with pytest.raises(ConfigError) as caught:
        parse_proof(options, what="reward 'r'")
    assert caught.value.code == "MX1012"
    assert "the sponsor supplies the input" in caught.value.message


@pytest.fixture
def own_store(here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    return here


def test_the_command_line_hides_an_input(maxwell: Maxwell, own_store: Path) -> None:
    samples = np.load(SAMPLES)[:2]
    np.save(own_store / "x.npy", samples)
    np.save(own_store / "y.npy", samples[::-1])
    made: Any = json.loads(
        maxwell("prove", INT8, "x.npy", "-o", "p.bin", "--zk", "--hide-input", "--json").out
    )
    assert (len(made["input_commitment"]), made["hiding"]) == (64, True)
    assert stat.S_IMODE((own_store / "p.bin.opening").stat().st_mode) == 0o600
    digest = made["model"]
    result = maxwell("verify", "p.bin", "--model", digest)
    assert result.code == 0
    assert f"input hidden; commitment {made['input_commitment']}" in result.err
    opened = ("--input", "x.npy", "--opening", "p.bin.opening")
    shown: Any = json.loads(maxwell("verify", "p.bin", "--model", digest, "--json", *opened).out)
    assert (shown["output"], shown["input_commitment"], shown["input_checked"]) == (
        made["output"], made["input_commitment"], True,
    )  # fmt: skip
    assert "input matches x.npy" in maxwell("verify", "p.bin", "--model", digest, *opened).err
    for wrong in (("y.npy", "p.bin.opening"), ("x.npy", "p.bin")):
        options = ("--input", wrong[0], "--opening", wrong[1])
        result = maxwell("verify", "p.bin", "--model", digest, *options)
        assert (result.code, result.out, "[MX1706]" in result.err) == (1, "", True)
    result = maxwell("verify", "p.bin", "--model", digest, "--input", "x.npy")
    assert (result.code, "[MX1717]" in result.err) == (125, True)
    # `--hide-input` does not need `--zk` if the model is already hiding.
    result = maxwell("prove", digest, "x.npy", "-o", "q.bin", "--hide-input", "--opening", "secret")
    assert (result.code, (own_store / "secret").exists()) == (0, True)
    assert "keep secret private:" in result.err
    assert maxwell("verify", "q.bin", "--model", digest).code == 0
    # Failing to write a proof must not overwrite the previous proof's opening.
    secret = (own_store / "secret").read_bytes()
    full = ("-o", "/dev/full", "--hide-input", "--opening", "secret")
    assert "failed to write /dev/full" in maxwell("prove", digest, "x.npy", *full).err
    assert (own_store / "secret").read_bytes() == secret
    # A public input can be checked without an opening.
    maxwell("prove", digest, "x.npy", "-o", "r.bin")
    assert maxwell("verify", "r.bin", "--model", digest, "--input", "x.npy").code == 0
    assert maxwell("verify", "r.bin", "--model", digest, "--input", "y.npy").code == 1


def test_default_opening_path_is_not_overwritten(maxwell: Maxwell, own_store: Path) -> None:
    (own_store / "p.opening").write_text("precious")
    result = maxwell("prove", INT8, "x.npy", "-o", "p", "--zk", "--hide-input")
    assert (result.code, "refusing to overwrite p.opening" in result.err) == (125, True)
    assert (own_store / "p.opening").read_text() == "precious"


def test_cli_reports_invalid_option_combinations(maxwell: Maxwell, own_store: Path) -> None:
    np.save(own_store / "x.npy", np.load(SAMPLES)[:1])
    result = maxwell("prove", INT8, "x.npy", "-o", "p", "--hide-input")
    assert (result.code, "[MX1717]" in result.err, "--zk" in result.err) == (125, True, True)
    assert not (own_store / "p").exists()
    plain = maxwell("model", "register", INT8).out.strip()
    result = maxwell("prove", plain, "x.npy", "-o", "p", "--hide-input")
    assert (result.code, "[MX1717]" in result.err) == (125, True)
    for arguments in (
        ("prove", INT8, "x.npy", "-o", "p", "--opening", "o"),
        ("prove", INT8, "x.npy", "-o", "p", "--zk", "--hide-input", "--opening", "p"),
        ("verify", "p", "--model", plain, "--opening", "o"),
    ):
        result = maxwell(*arguments)
        assert (result.code, "--opening" in result.err) == (2, True)
