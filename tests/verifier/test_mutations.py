"""Compares the verdicts of the page and the native verifier on mutated proof files."""

from __future__ import annotations

import random
import zlib
from collections import Counter

import cbor2
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import TransformerProof
from support.verifier.driver import ACCEPTED

pytestmark = [pytest.mark.slow, pytest.mark.native]

SEEDS, MUTATIONS_PER_SEED = range(4), 250
# Includes values that wrap in a 32-bit `usize`.
INTEGERS = (0, 1, 255, 8192, 8193, 2**31, 2**32 - 1, 2**32, 2**32 + 3, 2**63, 2**64 - 1)


def encode(value):
    return cbor2.dumps(value, canonical=True)


def edit_bytes(rng, data):
    """Makes one edit, often near the start, where the lengths and tags are."""
    at = rng.randrange(min(len(data), rng.choice((64, len(data), len(data)))))
    before, after = data[:at], data[at:]
    integer = rng.choice(INTEGERS).to_bytes(8, "little")[: rng.choice((4, 8))]
    return (
        before
        + rng.choices(
            [
                bytes([after[0] ^ 1 << rng.randrange(8)]) + after[1:],
                integer + after[len(integer) :],
                rng.randbytes(rng.choice((1, 4, 8))) + after,
                after[rng.choice((1, 4, 8)) :],
                after + bytes(rng.choice((1, 4, 8))),
                b"",
            ],
            weights=(6, 2, 1, 1, 1, 1),
        )[0]
    )


def edit_file(rng, fields, _other):
    return edit_bytes(rng, encode(fields))


def edit_field(rng, fields, _other):
    name = rng.choice([name for name in fields if isinstance(fields[name], bytes)])
    return encode(fields | {name: edit_bytes(rng, fields[name])})


def edit_header_or_proof(rng, fields, _other):
    name = rng.choice(("header", "proof"))
    return encode(fields | {name: edit_bytes(rng, fields[name])})


def edit_statement(rng, fields, _other):
    prompt, name = fields["prompt"], "reply" if "reply" in fields else "output"
    changes = [
        {"prompt": prompt + fields[name][:4], name: fields[name][4:]},
        {"prompt": prompt * rng.choice((2, 100, 10_000))},
        {name: fields[name][:-4]},
        {"max_tokens": rng.choice(INTEGERS)},
        {"max_tokens": fields.get("max_tokens", 0) + 2**32},
        {"format": f"maxwell-proof/{rng.randrange(6)}"},
    ]
    return encode(fields | rng.choice(changes))


def replace_field(rng, fields, other):
    name = rng.choice([*other, "name"])
    wrong = rng.choice((b"", "text", -1, 3.0, True, None, [], {}))
    return encode(fields | {name: rng.choice((other.get(name), wrong))})


def remove_fields(rng, fields, _other):
    names = rng.choice(([rng.choice(list(fields))], ["tokenizer"], ["tokenizer", "chat_template"]))
    return encode({name: value for name, value in fields.items() if name not in names})


def recompress(rng, fields, _other):
    name = rng.choice([name for name in ("tokenizer", "chat_template") if name in fields])
    content = zlib.decompress(fields[name])
    content = rng.choice((content, content, edit_bytes(rng, content)))
    packed = zlib.compress(content, rng.randrange(10), rng.choice((9, 12, 15, 15, -15, 31)))
    return encode(fields | {name: rng.choice((packed, packed, packed, packed[:-1], packed * 2))})


def edit_lineage(rng, fields, other):
    links = cbor2.loads(fields.get("lineage", encode([[other["header"], fields["proof"]]])))
    header, link = links[-1]
    changes = [
        links[1:],
        links[:-1],
        links[::-1],
        links * 2,
        [*links[:-1], [edit_bytes(rng, header), link]],
        [*links[:-1], [header, edit_bytes(rng, link)]],
        [*links[:-1], [header, link, b""]],
    ]
    return encode(fields | {"lineage": encode(rng.choice(changes))})


def encode_non_canonically(rng, fields, _other):
    entries = encode(fields)[1:]
    duplicate = encode("prompt") + encode(fields["prompt"])
    return rng.choice(
        [
            cbor2.dumps(dict(rng.sample(list(fields.items()), len(fields)))),
            b"\xbf" + entries + b"\xff",  # indefinite length
            bytes([0xB8, len(fields)]) + entries,  # padded length
            bytes([0xA1 + len(fields)]) + entries + duplicate,
            encode(cbor2.CBORTag(55799, fields)),
        ]
    )


WEIGHTS = {
    edit_file: 3,
    edit_field: 3,
    edit_header_or_proof: 4,
    edit_statement: 2,
    replace_field: 1,
    remove_fields: 1,
    recompress: 2,
    edit_lineage: 1,
    encode_non_canonically: 1,
}


def native_verdict(data, model="", context=""):
    """Returns the digest of a valid proof. Like the page, defaults to the file's own values."""
    try:
        proof = TransformerProof.from_bytes(data)
        proof.verify(model or proof.digest, context=bytes.fromhex(context) or proof.context)
    except ProofError:
        return "rejected"
    return proof.digest


@pytest.mark.parametrize("seed", SEEDS)
def test_page_agrees_with_native_verifier(verifier, proofs, seed):
    accepted = Counter()
    for number in range(MUTATIONS_PER_SEED):
        rng = random.Random(f"{seed}/{number}")
        proof, other = rng.sample(list(proofs.values()), 2)
        (mutate,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        if mutate is edit_lineage and rng.random() < 0.8:
            proof = proofs["refreshed"]
        data = original = proof.to_bytes()
        while data == original:
            data = mutate(rng, cbor2.loads(original), cbor2.loads(other.to_bytes()))
        # Without an expected digest, a changed header reaches the parser and the verifier.
        expected = rng.choice(({}, {"model": proof.digest, "context": proof.context.hex()}))
        shown = verifier.check(data, **expected)
        verdict = shown["digest"] if shown["state"] in ACCEPTED else shown["state"]
        case = f"{number}, {mutate.__name__}, {verifier.file}: {shown['reason']}"
        assert verdict == native_verdict(data, **expected), case
        accepted[shown["state"] in ACCEPTED] += 1
    assert 0 < accepted[True] < accepted[False]
