"""Type stubs for the Rust extension built from `crates/python`.

The sandbox, cell and shared-memory bindings wrap `crates/kernel`; policy is implemented in Python.
They raise `KernelError` with `args == (kind, message)`, where kind is `invalid_module`,
`unknown_import`, `over_limit`, `engine`, `io`, `protocol`, `setup`, `trapped` or `bug`.

The proof-of-inference bindings wrap `crates/proofs`. They raise `ProofFailure` with `args == (kind,
message)`, where kind is `invalid_model`, `invalid_data`, `rejected`, `budget_spent` or `bug`.
Tensors are little-endian int16, batch first, row-major.
"""

import builtins
from collections.abc import Callable
from os import PathLike
from ssl import MemoryBIO, SSLError
from typing import Final, final

__all__ = [
    "BPF_JOB_SLOTS",
    "ENGINE_VERSION",
    "HOST_BYTE_FUEL",
    "HOST_CALL_FUEL",
    "PRICE_TABLE_VERSION",
    "Auction",
    "Biscuit",
    "EventTemplate",
    "KernelError",
    "Measurement",
    "ModuleInfo",
    "ProofFailure",
    "ProofModel",
    "SchedulerMaps",
    "SecretVector",
    "Slot",
    "Slots",
    "SocketReader",
    "StreamRounds",
    "TextRelay",
    "TlsReader",
    "TransformerEngine",
    "TransformerProver",
    "TransformerSession",
    "admit",
    "digest_prefixes",
    "end_at_random",
    "inspect",
    "measure",
    "outline_history",
    "proof_commit_input",
    "proof_digest",
    "proof_prove_hidden_input",
    "proof_verify",
    "proof_verify_hidden_input",
    "proof_verify_link",
    "run_cell",
    "transformer_header",
    "transformer_layout",
    "transformer_verify_embedding",
    "transformer_verify_reply",
    "transformer_witness_cells",
]

ENGINE_VERSION: Final[str]
PRICE_TABLE_VERSION: Final[int]
HOST_CALL_FUEL: Final[int]
"""Base fuel cost of a host call, excluding transferred bytes."""
HOST_BYTE_FUEL: Final[int]
"""Fuel cost per byte transferred by a host call."""

class KernelError(Exception):
    """A kernel error; `args` is `(kind, message)`."""

@final
class ModuleInfo:
    """Wasm module metadata collected during admission."""

    @property
    def module_bytes(self) -> int: ...
    @property
    def functions(self) -> int: ...
    @property
    def function_bytes_max(self) -> int: ...
    @property
    def memory_bytes_min(self) -> int: ...
    @property
    def memory_bytes_max(self) -> int | None: ...
    @property
    def has_start(self) -> bool: ...
    @property
    def imports(self) -> list[str]: ...
    @property
    def counted(self) -> list[str]: ...
    @property
    def artifact_bytes(self) -> int: ...
    @property
    def cached(self) -> bool: ...

@final
class Slot:
    """A process's credit balance and usage counters, as last published by its worker (cell).

    See docs/design/control-plane.md.
    """

    @property
    def pid(self) -> int: ...
    @property
    def state(self) -> int: ...
    @property
    def purse(self) -> int:
        """The process's spendable balance, in credits."""
    @property
    def escrow(self) -> int:
        """Credits currently reserved to pay for a CPU time slice."""
    @property
    def bond(self) -> int:
        """Credits set aside to pay for freeing memory (the erasure tax) on exit."""
    @property
    def funded(self) -> int:
        """Total credits paid into the process's spendable balance."""
    @property
    def burned(self) -> int:
        """Total credits spent on process energy."""
    @property
    def premium(self) -> int:
        """Total credits paid above the base price of one credit per microjoule."""
    @property
    def rent(self) -> int:
        """Total credits spent on memory rent and base rent."""
    @property
    def tax(self) -> int:
        """Total credits charged for freeing memory (erasure tax)."""
    @property
    def sent(self) -> int:
        """Total credits sent to other processes."""
    @property
    def returned(self) -> int:
        """Credits returned on exit."""
    @property
    def stake(self) -> int:
        """Credits held as collateral for predictions that have not been scored yet."""
    @property
    def staked(self) -> int:
        """Total credits transferred to the ledger as collateral for predictions."""
    @property
    def energy_uj(self) -> int:
        """Metered process energy in µJ."""
    @property
    def uncollected_uj(self) -> int:
        """Metered energy that the process could not pay for, in µJ."""
    @property
    def rent_unpaid(self) -> int: ...
    @property
    def fuel(self) -> int: ...
    @property
    def cpu_ns(self) -> int: ...
    @property
    def bytes(self) -> int: ...
    @property
    def calls(self) -> int: ...
    @property
    def slices(self) -> int: ...
    @property
    def wins(self) -> int: ...
    @property
    def memory_bytes(self) -> int: ...
    @property
    def memory_bytes_max(self) -> int: ...
    @property
    def memory_byte_ns(self) -> int: ...
    @property
    def erased_bits(self) -> int: ...
    @property
    def freed_bytes(self) -> int: ...
    @property
    def discarded_bytes(self) -> int: ...
    @property
    def tax_unpaid(self) -> int: ...
    @property
    def bid_ppm(self) -> int: ...
    @property
    def price_ppm(self) -> int: ...
    @property
    def born_ns(self) -> int: ...
    @property
    def died_ns(self) -> int: ...
    @property
    def stdout_bytes(self) -> int: ...
    @property
    def lost_bytes(self) -> int: ...
    @property
    def reports(self) -> int: ...
    @property
    def bankrupt_ns(self) -> int: ...

BPF_JOB_SLOTS: Final[int]
"""The number of job slots in the BPF scheduler, including slot 0 for system tasks."""

@final
class SchedulerMaps:
    """The BPF scheduler's shared memory. A cost is CPU time in ns times its price in ppm / 10^6."""

    def __new__(
        cls,
        descriptors: tuple[int, int, int, int],
        cpu_count: int,
        core_bytes: int,
        trace_capacity: int,
    ) -> SchedulerMaps:
        """Maps the arrays `.bss`, `jobs`, `cores` and `trace`."""

    def configure(self, seed: bytes, temperature_log2: int, slice_ns: int) -> None:
        """Writes the settings, lookup tables and PRF keys. Call before attaching the scheduler."""

    def register(self, slot: int, bidder: int, account: int) -> None:
        """Resets a slot for a new job. Its tasks are system tasks until it has a bid."""

    def release(self, slot: int) -> None:
        """Turns a job's tasks into system tasks for good."""

    def set_bid(
        self, slot: int, bid_ppm: int, reserve_ppm: int, quality_ppm: int = 1_000_000
    ) -> int:
        """Bids for a job that no cell manages. Returns the effective bid; 0 below the reserve."""

    def set_allowance(self, slot: int, cost: int) -> None:
        """Lets a job run until its cumulative cost reaches `cost`."""

    def usage(self, slot: int) -> tuple[int, int, int]:
        """Returns a job's cumulative CPU time in ns, cost and wins."""

    def counters(self, cpu: int) -> tuple[int, int]:
        """Returns the decisions and operations of a CPU's auction so far."""

    def trace(self) -> list[tuple[int, int, int, int, int]]:
        """Returns the traced decisions: CPU, winner, runner-up or 0, bidders and price in ppm."""

    @property
    def exit_reason(self) -> str | None:
        """Linux's reason for detaching the scheduler; None while it is attached."""

@final
class Slots:
    """A shared-memory table of per-process usage counters, written by workers for the engine."""

    @staticmethod
    def create(path: str | PathLike[str], capacity: int) -> Slots:
        """Creates and preallocates a table for `capacity` processes."""

    @staticmethod
    def open(path: str | PathLike[str]) -> Slots:
        """Opens an existing slot table."""

    @property
    def capacity(self) -> int: ...
    def set_lease(self, epoch: int, until_ms: int) -> None:
        """Sets the generation (`epoch`) and `CLOCK_BOOTTIME` expiry of the node's cluster lease."""

    def set_epoch(self, slot: int, epoch: int) -> None:
        """Sets the cluster lease generation of the process at index `slot`; 0 for a local job."""

    def read(self, slot: int) -> Slot:
        """Returns a consistent snapshot of the usage counters at index `slot`."""

    def read_many(self, slots: list[int]) -> list[Slot]:
        """Returns a consistent snapshot of the usage counters at each of the given indexes."""

    def watch(self, slot: int, seen: Slot, rent: int) -> None:
        """Watches index `slot` for activity, or more than `rent` credits of rent, since `seen`."""

    def take_changed(self) -> list[int]:
        """Returns the watched indexes that have changed, and stops watching them."""

@final
class Measurement:
    """Resource usage and output of a guest that ran standalone, without an auction."""

    @property
    def fuel(self) -> int: ...
    @property
    def wall_ns(self) -> int: ...
    @property
    def cpu_ns(self) -> int: ...
    @property
    def calls(self) -> int: ...
    @property
    def bytes(self) -> int: ...
    @property
    def memory_bytes_max(self) -> int: ...
    @property
    def freed_bytes(self) -> int: ...
    @property
    def exit(self) -> str: ...
    @property
    def completed(self) -> bool: ...
    @property
    def memory_digest(self) -> int | None: ...
    @property
    def stdout(self) -> builtins.bytes: ...
    @property
    def stderr(self) -> builtins.bytes: ...

def inspect(wasm: bytes) -> ModuleInfo:
    """Validates a Wasm module against the admission limits without compiling it."""

def admit(
    wasm: bytes,
    artifact: str | PathLike[str],
    *,
    cache_dir: str | PathLike[str] | None = None,
    metered: bool = True,
    timed: bool = False,
) -> ModuleInfo:
    """Validates and compiles a Wasm module and writes the compiled code to `artifact`.

    `metered` compiles in fuel counting. `timed` overrides it and prepares the code for timer
    preemption instead.
    """

def run_cell(fd: int) -> None:
    """Runs a per-core worker until the parent stops it or disconnects.

    Takes ownership of the control socket `fd`.
    """

def measure(
    wasm: bytes,
    *,
    args: list[str],
    metered: bool = True,
    dirs: list[tuple[str, str | PathLike[str], bool]] = ...,
    env: list[tuple[str, str]] = ...,
    quantum_fuel: int = 800_000,
    fuel_max: int | None = None,
    store_fuel: int | None = None,
    calls_max: int | None = None,
    wall_ns_max: int | None = None,
    repeat: int = 1,
    digest_memory: bool = False,
    counted: bool = False,
    at_once: int = 1,
) -> list[Measurement]:
    """Compiles a module once and measures `repeat` rounds of `at_once` concurrent runs."""

def end_at_random(
    wasm: bytes,
    *,
    args: list[str],
    dirs: list[tuple[str, str | PathLike[str], bool]] = ...,
    env: list[tuple[str, str]] = ...,
    kills: int,
    life_ns_max: int,
    whole_every: int = 0,
    seed: int = 1,
    cache_dir: str | PathLike[str] | None = None,
) -> tuple[int, int, int, list[tuple[str, bytes]]]:
    """Stress-tests preemption by repeatedly killing a timed guest at a random point.

    After every `whole_every` kills, one guest runs to completion.

    Returns:
        The numbers of kills, preemptions and early exits, and the distinct `(exit, output)` pairs
            of the guests that ran to completion.
    """

class ProofFailure(Exception):
    """A proof system error; `args` is `(kind, message)`."""

@final
class ProofModel:
    """A registered model with its weights, ready to run and to prove.

    Registering checks every rule of docs/reference/proof-model.md, commits to the weights and is
    deterministic. Holds about 32 bytes per padded weight, and two to four times that when hiding.
    """

    def __new__(
        cls,
        model_json: str,
        weights: bytes,
        *,
        seed: bytes | None = None,
        openings: int = 0,
        opened: int = 0,
        security: int = 100,
    ) -> ProofModel:
        """Registers a model from its JSON form and concatenated little-endian int16 weights.

        If `seed` (32 fresh secret bytes) is given, proofs hide the weights and activations.
        `openings` (1 to 256) limits how often the weight commitment may be opened across all
        objects with that seed, and `opened` is the number already used. `security` is 100 or 128
        bits: a false statement is accepted with probability at most 2^-security.

        Raises:
            ProofFailure: `invalid_model`, naming the violated rule.
        """

    @property
    def digest(self) -> bytes:
        """The 32-byte digest D_M that identifies the model."""

    @property
    def header(self) -> bytes:
        """The public model description that a verifier needs. Contains no weights."""

    @property
    def macs(self) -> int:
        """Multiply-accumulate operations per inference, computed from the layer shapes."""

    def run(
        self,
        input: bytes,  # noqa: A002 – the tensor's usual name
        *,
        batch: int = 1,
    ) -> bytes:
        """Runs the model without a proof and returns `batch` output tensors.

        Raises:
            ProofFailure: `invalid_data` if the input does not match the model.
        """

    def prove(
        self,
        input: bytes,  # noqa: A002 – the tensor's usual name
        *,
        context: bytes,
        batch: int = 1,
    ) -> tuple[bytes, bytes]:
        """Runs the model and returns `(proof, output)`, with the proof bound to `context`.

        Raises:
            ProofFailure: `invalid_data` if the input does not match the model; `budget_spent` if no
                openings remain.
        """

    def link(self, newer: ProofModel) -> bytes:
        """Proves that the model `newer` has the same weights as this model.

        Each model's weight commitment can be opened a limited number of times. This proof counts
        once against both limits.

        Raises:
            ProofFailure: `invalid_model` if the models differ or do not hide their weights;
                `budget_spent` if no openings remain.
        """

@final
class Biscuit:
    """A Biscuit token whose signatures have been verified. Every failure is a `ValueError`."""

    def __new__(cls, text: str, public_key: bytes) -> Biscuit:
        """Decodes a base64 token and verifies it against the issuer's Ed25519 key."""

    @staticmethod
    def sign(code: str, private_key: bytes) -> str:
        """Returns a new token whose authority block is the Datalog source `code`."""

    @staticmethod
    def check_encoding(text: str) -> None:
        """Checks that a token can be decoded, without verifying its signatures."""

    def signatures(self) -> list[bytes]:
        """Returns the signature (revocation ID) of each block."""

    def block_source(self, index: int) -> str:
        """Renders a block as Datalog source."""

    def append(self, code: str) -> str:
        """Returns the encoded token with one more block."""

    def denial(self, code: str, facts_max: int, iterations_max: int) -> str | None:
        """Runs the authorizer `code`, and returns the reason if it rejects the token."""

@final
class SecretVector:
    """A secret vector that verifies matrix products without recomputing them (tier 1)."""

    def __new__(cls, weights: bytes, bias: bytes, seed: bytes) -> SecretVector:
        """Precomputes the values needed to verify `x · W + bias`, in one pass over the weights.

        Args:
            weights: `[K, N]` little-endian int16, row-major.
            bias: N little-endian int64.
            seed: 32 secret random bytes, used for nothing else.

        Raises:
            ProofFailure: `invalid_model` or `invalid_data` for other sizes.
        """

    def holds(self, rows: bytes, sums: bytes) -> bool:
        """Checks `sums == rows · W + bias`. A wrong row passes with probability 2^-63.9.

        Args:
            rows: `[rows, K]` little-endian int16.
            sums: `[rows, N]` little-endian int64. The correct sums must be within ±2^62.
        """

def proof_verify(
    header: bytes,
    proof: bytes,
    *,
    input: bytes,  # noqa: A002 – the tensor's usual name
    output: bytes,
    context: bytes,
    batch: int = 1,
) -> None:
    """Verifies that the model described by `header` maps `input` to `output`.

    The caller must compare `proof_digest(header)` with a trusted digest.

    Raises:
        ProofFailure: `rejected` if the proof is invalid; `invalid_data` or `invalid_model` if the
            statement or header is malformed.
    """

def proof_digest(header: bytes) -> bytes:
    """Returns the 32-byte model digest D_M of a header.

    Raises:
        ProofFailure: `invalid_model` if the header is malformed.
    """

def proof_verify_link(old: bytes, new: bytes, proof: bytes) -> None:
    """Verifies that two model headers commit to the same weights.

    Raises:
        ProofFailure: `rejected` if the proof is invalid; `invalid_model` if a header is malformed
            or the headers differ in more than the weight commitment.
    """

def proof_prove_hidden_input(
    model: ProofModel,
    input: bytes,  # noqa: A002 – the tensor's usual name
    *,
    context: bytes,
    batch: int = 1,
) -> tuple[bytes, bytes, bytes, bytes]:
    """Runs a model with hidden weights and proves the output without revealing the input.

    Returns:
        `(proof, output, commitment, seed)`. The secret seed is unique to this proof and lets
            `proof_commit_input` reproduce the input commitment.

    Raises:
        ProofFailure: `invalid_data` if the input does not match or the model does not hide its
            weights; `budget_spent` if no openings remain.
    """

def proof_verify_hidden_input(
    header: bytes,
    proof: bytes,
    *,
    commitment: bytes,
    output: bytes,
    context: bytes,
    batch: int = 1,
) -> None:
    """Verifies that the input committed to by `commitment` produces `output`.

    Raises:
        ProofFailure: `rejected` if the proof is invalid; `invalid_model` if the header is
            malformed; `invalid_data` if the output or commitment has the wrong size or the model
            does not hide its weights.
    """

def proof_commit_input(
    header: bytes,
    input: bytes,  # noqa: A002 – the tensor's usual name
    *,
    seed: bytes,
    batch: int = 1,
) -> bytes:
    """Returns the commitment to `input` under `seed`.

    Raises:
        ProofFailure: `invalid_model` if the header is malformed; `invalid_data` if the input or
            seed is invalid or the model does not hide its weights.
    """

def transformer_layout(architecture_json: str) -> list[tuple[str, list[int], str]]:
    """Validates an architecture and lists its weight file's tensors: name, shape and NumPy type."""

def transformer_witness_cells(architecture_json: str, positions: int, reply_tokens: int) -> int:
    """Estimates a proof's committed cells. Raises `ProofFailure` if it would exceed the limit."""

@final
class TransformerEngine:
    """Runs a transformer in integer arithmetic. Methods release the GIL and are thread-safe."""

    def __new__(cls, architecture_json: str, weights_path: str) -> TransformerEngine: ...
    def embed(self, tokens: list[int]) -> list[int]:
        """Returns an encoder's pooled output: the first row, or the sum of all rows."""
    def session(self) -> TransformerSession:
        """Starts decoding with an empty key/value cache."""

@final
class TransformerSession:
    """A decoder's key/value cache. Use it from one thread at a time."""

    def next_token(self, tokens: list[int]) -> int:
        """Appends tokens and returns the greedy next token."""
    def logits(self, tokens: list[int], rows: int = 1) -> bytes:
        """Appends tokens and returns the little-endian int64 logits of the last `rows` of them."""

@final
class TransformerProver:
    """A transformer with its weight commitment.

    Without `commitment`, the constructor commits to the weights. With the value saved from an
    earlier instance, it only checks that the weights, seed and profile are unchanged.
    """

    def __new__(
        cls,
        engine: TransformerEngine,
        *,
        seed: bytes | None = None,
        openings: int = 0,
        opened: int = 0,
        security: int = 100,
        commitment: bytes | None = None,
    ) -> TransformerProver: ...
    @property
    def digest(self) -> bytes: ...
    @property
    def header(self) -> bytes: ...
    @property
    def commitment(self) -> bytes: ...
    def link(self, newer: TransformerProver) -> bytes:
        """Proves that `newer` commits to the same weights; see `proof_verify_link`."""
    def prove_reply(
        self, prompt: list[int], reply: list[int], *, max_tokens: int, context: bytes
    ) -> bytes:
        """Proves a greedy reply, which ends with an end token or has `max_tokens` tokens."""
    def prove_embedding(self, tokens: list[int], *, context: bytes) -> tuple[bytes, list[int]]:
        """Returns the proof and the pooled output."""

def transformer_header(header: bytes) -> tuple[str, int, int]:
    """Decodes a header into its architecture JSON, security bits and openings (0 unless hiding)."""

def transformer_verify_reply(
    header: bytes,
    proof: bytes,
    *,
    prompt: list[int],
    reply: list[int],
    max_tokens: int,
    context: bytes,
) -> None: ...
def transformer_verify_embedding(
    header: bytes, proof: bytes, *, tokens: list[int], output: list[int], context: bytes
) -> None: ...
def digest_prefixes(
    key: list[int], settings: bytes, data: bytes, start: int, sizes: list[int]
) -> list[str]:
    """Hashes `settings` with `data[start : start + size]`, for each of the ascending `sizes`."""

def outline_history(
    data: bytes, key: str, words: str, complexity_max: int
) -> tuple[bytes, list[tuple[int, bool]], int, int, int] | None:
    """Locates the elements of the array under `key` in a JSON object, which it validates.

    An element is notable if it may contain one of the space-separated `words`. Returns None if the
    object is invalid or unusual, and otherwise:

    - each element's start and end, as native 32-bit integers;
    - for each notable element and each run of others, the index of its end and whether it is one;
    - the size of the others as compact JSON, each with a comma;
    - the object's complexity, and the part of it that is in those others.
    """

@final
class Auction:
    """The auction that allocates CPU time. Its methods raise `ValueError` for invalid arguments."""

    def __new__(cls, temperature_log2: int, reserve_ppm: int, seed: bytes) -> Auction: ...
    def add(self, account: int) -> int:
        """Adds a sleeping bidder, and returns its ID. `account` selects its random draws."""

    def remove(self, bidder: int) -> None: ...
    def bid(self, bidder: int, bid_ppm: int, quality_ppm: int) -> None:
        """Sets a bidder's bid and multiplier, and wakes it."""

    def sleep(self, bidder: int) -> None: ...
    def decide(self) -> tuple[int, int] | None:
        """Returns the winner and its price in ppm; None if no bid reaches the reserve price."""

@final
class EventTemplate:
    """The form of a stream event: literals, with one gap between each pair.

    A gap is `t` for generated text, `p` for the content of another string, or `n` for a number.
    """

    def __new__(cls, received: list[bytes], forwarded: list[bytes], gaps: str) -> EventTemplate: ...
    def match_run(self, data: bytes) -> tuple[int, int, bytes]:
        """Returns the length of the matching events that start `data`, and that of their text.

        The third value is those events with the `forwarded` literals.
        """

@final
class TextRelay:
    """Sends the events that match a template to a client, in HTTP's chunked coding.

    Args:
        client: the descriptor of the client's socket. Call `disconnect` before closing it.
        digest: gets the forwarded events, many at a time, as one event with all of their text.
        is_chunked: whether the provider's data is in that coding too.
    """

    def __new__(
        cls,
        template: EventTemplate,
        client: int,
        digest: Callable[[bytes], None],
        is_chunked: bool,
    ) -> TextRelay: ...
    @property
    def text_bytes(self) -> int: ...
    @property
    def unsent(self) -> bytes | None:
        """The bytes that the client's socket did not take."""

    def disconnect(self) -> None:
        """Makes the relay decline all further data."""

    def flush(self) -> None:
        """Passes the remaining events to `digest`."""

    def silent_s(self) -> float:
        """Returns the time since the latest event, or since the relay was created."""

@final
class TlsReader:
    """The receiving half of a TLS session, given its input and its `read` method."""

    def __new__(cls, incoming: MemoryBIO, read: Callable[[int], bytes]) -> TlsReader: ...
    @property
    def is_closed(self) -> bool: ...
    @property
    def error(self) -> SSLError | None:
        """The alert or the corrupt record that ended the session."""

    def decrypt(self, received: bytes) -> bytes:
        """Returns the content of the records that are now complete."""

@final
class SocketReader:
    """Reads and decrypts a socket, which must stay open while it is read."""

    relay: TextRelay | None
    """Takes the data. It is removed when it declines some, or its client falls behind."""

    def __new__(cls, descriptor: int, sessions: list[TlsReader]) -> SocketReader: ...
    @property
    def end_errno(self) -> int | None:
        """Why the connection has ended; 0 for an orderly close."""

    def read(self) -> tuple[bytes | None, bool] | None:
        """Reads once, and returns None unless the caller must act.

        The first value is any data for the caller; empty if only the relay has ended. The second is
        whether the socket or a session may have ended, or a session may owe a reply.
        """

@final
class StreamRounds:
    """Reads a set of sockets in rounds. Remove each before closing it.

    Args:
        streams_min: fewer sockets are read as soon as they have data.
        period_s: how often more are read, unless that takes over half of the time.
    """

    def __new__(cls, streams_min: int, period_s: float) -> StreamRounds: ...
    def add(self, reader: SocketReader) -> None: ...
    def remove(self, descriptor: int) -> None: ...
    def run(
        self, selector: int, timeout_s: float
    ) -> tuple[bool, float, list[tuple[int, tuple[bytes | None, bool]]]]:
        """Runs rounds until the caller must act, or the time is up.

        Returns whether the descriptor `selector` may be readable, the time spent asleep, and
        descriptors paired with the results of `SocketReader.read` other than None.
        """
