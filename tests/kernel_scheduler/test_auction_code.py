"""Runs the BPF scheduler's auction code as a native library. Nothing is loaded into the kernel."""

import ctypes
import functools
import math
import random
import re
import struct
import subprocess

import pytest

from build_bpf import OBJECT, SOURCES, compile_bpf
from maxwell.market.reference import Auction
from support.kernel_scheduler.replay import INSPECT, SCENARIOS, SOURCE, CAuction, check_scenario
from support.siphash import cell_key, siphash

STATE_BYTES = 56 + 899 * 8 + 64 + 4096 * (32 + 32 + 8)


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    path = tmp_path_factory.mktemp("replay") / "replay.so"
    flags = [
        "-O1",
        "-shared",
        "-fPIC",
        "-fsanitize=undefined",
        "-fsanitize-undefined-trap-on-error",
    ]
    subprocess.run(["cc", *flags, "-I", SOURCES, SOURCE, "-o", path], check=True)
    return ctypes.CDLL(str(path))


@pytest.fixture
def program(library):
    memory = memoryview((ctypes.c_ubyte * STATE_BYTES).in_dll(library, "state")).cast("B")
    memory[:] = bytes(STATE_BYTES)
    return memory, lambda: library.step(None)


def test_committed_object_matches_its_sources():
    assert compile_bpf(OBJECT.with_suffix(".c")) == OBJECT.read_bytes(), "run tools/build_bpf.py"


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: f"T=2^-{s['temperature_log2']}")
def test_agrees_with_vectors(program, scenario):
    check_scenario(*program, scenario)


@pytest.mark.parametrize(("temperature_log2", "accounts"), [(0, 300), (2, 40), (4, 3), (4, 12)])
def test_agrees_with_reference_over_the_whole_bid_range(program, temperature_log2, accounts):
    """At T = 1/16 the rates span 2^128, more than a key holds, which forces rescaling."""
    rng = random.Random(accounts)
    ours = CAuction(*program, temperature_log2=temperature_log2)
    key = cell_key(bytes(16), 0)

    def draw(account, wins):
        word = siphash(key, struct.pack("<2Q", account, wins), (1, 3), wide=False)
        return -math.log((int.from_bytes(word, "little") | 1) / 2**64)

    reference = Auction(temperature=2.0**-temperature_log2, draw=draw)
    for account in range(accounts):
        ours.enter(account)
        reference.enter(account)
    for _ in range(900):
        account, bid = rng.randrange(accounts), int(10**6 * 2 ** rng.uniform(0, 8))
        is_awake = rng.random() < 0.7
        ours.bids[account] = bid
        (ours.awake.add if is_awake else ours.awake.discard)(account)
        (reference.wake if is_awake else reference.sleep)(account)
        assert ours.refresh(account) == reference.bid(account, bid)
        for row, expected in zip(ours.decide(), reference.decide(1), strict=True):
            assert (row[0], row[4]) == (expected.winner, expected.runner_up)
            # The reference starts from a bid that is rounded up, and we round the price down.
            assert row[1] == pytest.approx(expected.price_ppm, abs=2)


def test_operations_grow_logarithmically(program):
    auction, per_decision = CAuction(*program, temperature_log2=2), []
    for accounts in (10, 1000):
        for account in range(accounts):
            auction.enter(account)
            auction.bids[account] = 4_000_000
            auction.awake.add(account)
            auction.refresh(account)
        before = auction.call(INSPECT)[2]
        for _ in range(2000):
            auction.decide()
        per_decision.append((auction.call(INSPECT)[2] - before) / 2000)
    assert per_decision[1] <= 3 * per_decision[0]


def test_call_depth_fits_older_kernels():
    """Linux 6.x allows eight stack frames. The test guest's kernel allows more."""
    source = "".join(path.read_text() for path in sorted(SOURCES.glob("*.[ch]")))
    source = re.sub(r"/\*.*?\*/", "", source, flags=re.DOTALL)
    definition = (
        r"^(?:SEC\(\S+\) |GLOBAL |static (?:\S+\)\) )?|(INLINE) )[\w *]+?(\w+)\([^{;]*\n\{(.*?)^\}"
    )
    found = re.findall(definition, source, flags=re.DOTALL | re.MULTILINE)
    functions = {name: (not inline, re.findall(r"(\w+)\(", body)) for inline, name, body in found}

    @functools.cache
    def frames(name):
        has_frame, calls = functions.get(name, (False, []))
        return has_frame + max(map(frames, calls), default=0)

    assert 4 <= max(map(frames, functions)) <= 8
