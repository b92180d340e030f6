"""`score.cbor` follows its specification, and no edit of it is accepted."""

import hashlib
import io

import cbor2
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from hypothesis import given
from hypothesis import strategies as st

from maxwell.errors import BadReceipt
from maxwell.market.receipts.score_statement import (
    BatchTotals,
    ScoreStatement,
    SignedFile,
    read_score,
    sign_score,
)
from support.market.receipts import reference_verifier
from support.market.receipts.synthetic_run import signer

FILES = [SignedFile(f"node/logs/{n}.log", n, bytes([n]) * 32) for n in range(3)]
STATEMENT = ScoreStatement(
    public_key=signer().public_key,
    name="quiz",
    signed_unix_ns=7,
    maxwell="1.0",
    totals=BatchTotals(4, bytes(32), ("model",), 2, 1, 180),
    files=FILES,
)
DATA = sign_score(STATEMENT, signer())


def test_other_libraries_read_and_verify_it():
    stream = io.BytesIO(DATA)
    message, *entries = (cbor2.load(stream) for _ in range(4))
    protected, _, payload, signature = cbor2.loads(message).value
    signed = cbor2.dumps(["Signature1", protected, b"", payload])
    Ed25519PublicKey.from_public_bytes(signer().public_key).verify(signature, signed)
    leaves = [hashlib.sha256(b"\0" + cbor2.dumps(entry)).digest() for entry in entries]
    assert cbor2.loads(payload) == {
        0: 1,
        1: 5,
        2: signer().public_key,
        3: "quiz",
        4: 7,
        5: "1.0",
        6: 3,
        7: reference_verifier.root(leaves),
        8: [4, bytes(32), ["model"], 2, 1, 180],
    }
    assert entries == [[file.path, file.size, file.digest] for file in FILES]
    assert read_score(DATA, what="score") == STATEMENT


@given(st.integers(0, len(DATA)), st.integers(0, 40), st.binary(max_size=8))
def test_any_edit_is_rejected(start, removed, added):
    edited = DATA[:start] + added + DATA[start + removed :]
    if edited != DATA:
        with pytest.raises(BadReceipt):
            read_score(edited, what="score")


@pytest.mark.parametrize(
    "changes", [{1: 3}, {3: 0}, {6: 2**63}, {8: None}, {8: [-1, bytes(32), [], 0, 0, 0]}]
)
def test_signed_nonsense_is_rejected(changes):
    fields = {0: 1, 1: 5, 2: signer().public_key, 3: "", 4: 0, 5: "", 6: 0}
    fields[7] = hashlib.sha256().digest()
    assert read_score(cbor2.dumps(signer().sign(cbor2.dumps(fields))), what="score").files == []
    with pytest.raises(BadReceipt):
        read_score(cbor2.dumps(signer().sign(cbor2.dumps(fields | changes))), what="score")
