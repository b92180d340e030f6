"""Tests the evaluation cost, expiry and amounts of blocks added with a Biscuit library."""

import base64
import random
from datetime import UTC, datetime, timedelta

import pytest
from biscuit_auth import (
    AuthorizationError,
    AuthorizerBuilder,
    Biscuit,
    BlockBuilder,
    PrivateKey,
    PublicKey,
)
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.errors import GrantError
from maxwell.market.grants.datalog.decode import _Message
from maxwell.market.grants.token import BLOCKS_MAX, MODULES_MAX, Terms, Token, narrow, read_grant
from support.market.grants.expensive_blocks import EXPENSIVE, numbers
from support.market.grants.sample_tokens import (
    MINT,
    NOW_S,
    ROOT_TERMS,
    A,
    B,
    grant,
    split_token,
    use,
)

KEY = PublicKey(f"ed25519/{MINT.name}")


def date(offset_s):
    return datetime.fromtimestamp(NOW_S + offset_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def attenuate(*blocks, token=None):
    biscuit = Biscuit.from_base64(token or grant(), KEY)
    for block in blocks:
        biscuit = biscuit.append(BlockBuilder(block))
    return biscuit.to_base64()


END = date(10)


@pytest.mark.parametrize("name", EXPENSIVE)
def test_expensive_token_is_rejected_when_read(name):
    token = attenuate(*EXPENSIVE[name])
    for read in (read_grant, use, lambda text: narrow(text, Terms(energy_uj=1))):
        with pytest.raises(GrantError, match="too expensive"):
            read(token)


@pytest.mark.parametrize(
    "block",
    [
        'check if module($m), $m.starts_with("sha256:a")',
        'check if module($m), $m.matches("^sha256:a[0-9a-f]{63}$")',
        r'check if module($m), $m.matches("^\\w+:a")',
        'check if module($m), $m.matches("(?i)^SHA256:A")',
        f'check if module($m), {{"{A}", "other"}}.contains($m)',
        f'check if module($m), ["{A}", "other"].any($x -> $x == $m)',
        f'reject if module("{B}")',
        f'allowed("{A}"); ok($m) <- allowed($m), module($m); check if ok($m), holder("alice")',
        f'{numbers(190)} check if n($n), module("{A}"), $n == 189',
        f'{numbers(16)} check if n($a), n($b), module("{A}"), $a + $b == 30',
        f'e(1, 2); e(2, 3); e(3, "{A}"); path($a, $b) <- e($a, $b);'
        "path($a, $c) <- path($a, $b), e($b, $c); check if path(1, $m), module($m)",
    ],
)
def test_ordinary_conditions_are_evaluated(block):
    token = attenuate(block)
    use(token, module=A)
    with pytest.raises(GrantError, match=r"condition failed|does not allow"):
        use(token, module=B)


def test_largest_native_token_accepts_a_custom_block():
    modules = (A, *(f"sha256:{n:064x}" for n in range(MODULES_MAX - 1)))
    terms = [
        Terms(energy_uj=9, expires_s=NOW_S + n, modules=modules) for n in range(BLOCKS_MAX - 1)
    ]
    use(grant(*terms))
    use(attenuate(f"check if time($t), $t < {END}", token=grant(*terms[1:])))


@pytest.mark.parametrize(
    "block",
    [
        f"check if time($t), $t <= {END}",
        f"check if time($t), {date(11)} > $t",
        f"check all time($t), !($t > {END})",
        f"reject if time($t), $t > {END}",
        f"check if time($t), $t >= {date(0)} && $t <= {END}",
        f"check if time($t), $t < {date(5)} or time({END})",
        f'check if module($m), time($t), $m.starts_with("sha") && $t <= {END}',
        f"deadline({END}); check if deadline($d), time($t), $t <= $d",
        f"late(true) <- time($t), $t > {END}; reject if late(true)",
        f"check if time($t), [{END}, {date(20)}].all($d -> $t <= $d)",
        f'check if time($t), $t <= {{"end": [{END}]}}.get("end").get(0)',
        f"check if time($t), ($t <= {END}).try_or(true)",
        f"check if time($t), $t <= {END} trusting previous",
    ],
)
def test_expiry_is_found_in_any_spelling(block):
    token = attenuate(block, f"time({date(0)}); deadline({date(99)}); energy_uj(1)")
    assert [b.expires_s for b in read_grant(token).blocks] == [
        ROOT_TERMS.expires_s,
        NOW_S + 10,
        None,
    ]
    use(token, now_s=NOW_S + 10)
    with pytest.raises(GrantError, match="expired"):
        Token(token, MINT.name).check_time(NOW_S + 11)


def test_externally_signed_block_has_its_own_symbols():
    biscuit, signer = Biscuit.from_base64(grant(), KEY), PrivateKey.random()
    source = BlockBuilder(f'team("x"); energy_uj(7); check if time($t), $t <= {END}')
    block = biscuit.third_party_request().create_block(signer, source)
    token = biscuit.append_third_party(signer.public_key, block).to_base64()
    token = attenuate(f'n(1); check if n(1), team("x") trusting {signer.public_key}', token=token)
    use(token)
    assert (read_grant(token).energy_uj, read_grant(token).expires_s) == (7, NOW_S + 10)


def test_text_in_a_string_is_not_a_limit():
    assert read_grant(attenuate('note("\nenergy_uj(1);\n")')).energy_uj == ROOT_TERMS.energy_uj


@pytest.mark.parametrize("name", ["energy_uj", "spend_microusd"])
@pytest.mark.parametrize("rest", ["(-1)", f"({-(2**63)})", '("5")', "(1, 2)", "(1) <- time($t)"])
def test_invalid_amount_is_rejected(name, rest):
    with pytest.raises(GrantError, match=f"{name} must be a fact with one non-negative integer"):
        read_grant(attenuate(name + rest, "energy_uj(1)"))


def test_negative_amount_cannot_be_written():
    with pytest.raises(GrantError, match="negative"):
        grant(Terms(energy_uj=-1))


def random_block(rng):
    def condition(depth):
        if depth and rng.random() < 0.6:
            both = f"{condition(depth - 1)} {rng.choice(['&&', '||', '=='])} {condition(depth - 1)}"
            return f"({rng.choice(['', '!'])}({both}))"
        left, right = rng.sample(["$t", rng.choice(["$d", date(rng.randrange(1, 6))])], 2)
        return f"({left} {rng.choice(['<', '<=', '>', '>=', '==', '!=', '==='])} {right})"

    kind = rng.choice(["check if", "check all", "reject if", "check if ok(1); ok(1) <-"])
    count = rng.choice([1, 2]) if kind in ("check if", "check all") else 1
    queries = " or ".join(f"time($t), d($d), {condition(2)}" for _ in range(count))
    return f"d({date(rng.randrange(6))}); d({date(rng.randrange(6))}); {kind} {queries}"


def test_time_checks_agree_with_the_library():
    rng, verdicts = random.Random(1), []
    for _ in range(60):
        text = attenuate(*(random_block(rng) for _ in range(rng.choice([1, 2]))))
        token, biscuit = Token(text, MINT.name), Biscuit.from_base64(text, KEY)
        for offset_s in range(-1, 8):
            builder = AuthorizerBuilder(f"time({date(offset_s)}); allow if true;")
            limits = builder.limits()
            limits.max_time = timedelta(hours=1)
            builder.set_limits(limits)
            try:
                builder.build(biscuit).authorize()
            except AuthorizationError:
                verdicts.append(False)
                with pytest.raises(GrantError):
                    token.check_time(NOW_S + offset_s)
            else:
                verdicts.append(True)
                token.check_time(NOW_S + offset_s)
    assert 0.2 < sum(verdicts) / len(verdicts) < 0.8


def append_raw(token, block):
    """Appends arbitrary bytes as a correctly signed block."""

    def field(number, data):
        return bytes([number << 3 | 2, len(data) & 127 | 128, len(data) >> 7]) + data

    authority, _, proof = split_token(base64.urlsafe_b64decode(token))
    key = Ed25519PrivateKey.from_private_bytes(proof[-32:])
    public = key.public_key().public_bytes_raw()
    signed = field(1, block) + field(2, b"\x08\x00" + field(2, public))
    signed += field(3, key.sign(block + bytes(4) + public))
    return base64.urlsafe_b64encode(authority + field(3, signed) + proof).decode()


def test_fuzzed_signed_blocks_raise_only_grant_errors():
    rng, parent, accepted = random.Random(2), grant(), 0
    source = f"""energy_uj(5); n({{"a": [1, hex:00, null, {{1}}]}}); m($x) <- n($x);
        check if time($t), m($x), [{END}].any($d -> !($t > $d)) && "a".matches("a{{1}}")"""
    message = _Message(base64.urlsafe_b64decode(attenuate(source, token=parent)))
    block = message.child(3).single(1, bytes)
    use(append_raw(parent, block))
    for _ in range(600):
        mutated = bytearray(block)
        mutated[rng.randrange(len(block))] = rng.randrange(rng.choice([32, 256]))
        try:
            use(append_raw(parent, bytes(mutated)))
        except GrantError:
            continue
        accepted += 1
    assert 0 < accepted < 300
