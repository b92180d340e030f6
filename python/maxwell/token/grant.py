"""Grants: energy that can be handed over, narrowed offline, and shown to the node that holds it.

A grant is a Biscuit (version 3, https://www.biscuitsec.org): a block that the node's mint has
signed, and a further one for each time that somebody narrowed it. Who holds it can only take
something away. How much of each block is spent, the node counts by the hash of its signature
(`maxwell.market.allowances`): copies share one count, and so do all children with their parent.

    mint("…"); holder("alice"); energy_uj(50000000);
    check if time($time), $time <= 2027-01-01T00:00:00Z;

Blocks in the form that Maxwell writes are read directly. Any other block is analysed by
`maxwell.token.datalog`, which rejects tokens that would be expensive to authorize.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.errors import ConfigError, GrantError

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    import biscuit_auth

    from maxwell.token.datalog.decode import Program
    from maxwell.token.datalog.expiry import Period

BLOCKS_MAX: Final = 8
"""The grant, and seven who narrow it one after the other."""
BYTES_MAX: Final = 8 << 10
"""Of a token as text: HTTP servers take so much in one header."""
MODULES_MAX: Final = 16
PREFIX: Final = "grant:"
"""Begins the name of the account that a grant is in the books."""
_SHORT_BYTES_MAX: Final = 2 << 10
"""Longer tokens are decoded before they are printed: shared strings can expand to megabytes."""
_AMOUNTS: Final = ("energy_uj", "spend_microusd")
_TIME_MAX: Final = timedelta(hours=1)
_INFO: Final = b"maxwell grants 1"
_NAMED: Final = re.compile(r'(mint|holder)\("([\w.:-]{1,80})"\);')
_MINT_SYMBOLS: Final = re.compile(rb"\x0a\x04mint\x0a\x40([0-9a-f]{64})")
"""The start of the encoded symbol table of every token that `Mint` signs."""
_EXPIRY: Final = re.compile(r"check if time\(\$time\), \$time <= ([0-9TZ:-]{20});")
_ONE: Final = r'module\("sha256:[0-9a-f]{64}"\)'
_PLAIN: Final = re.compile(
    r'(?:mint\("[0-9a-f]{64}"\);\nholder\("[\w.:-]{1,80}"\);\n)?'
    r"(?:energy_uj\((\d{1,19})\);\n)?"
    r"(?:spend_microusd\((\d{1,19})\);\n)?"
    r"(?:check if time\(\$time\), \$time <= ([0-9TZ:-]{20});\n)?"
    rf"(?:check if ({_ONE}(?: or {_ONE})*);\n)?"
)
"""A block as `Terms` writes it: whatever it says is read out, and needs no logic engine."""
_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
_MODULE: Final = re.compile(r'module\("(sha256:[0-9a-f]{64})"\)')


class Block(msgspec.Struct, frozen=True):
    """What one block of a grant allows; None is as much as the block before it."""

    id: str
    """16 hexadecimal digits: of the SHA-256 of its signature."""
    energy_uj: int | None = None
    cost_microusd: int | None = None
    expires_s: int | None = None
    modules: tuple[str, ...] = ()
    """What may be run, as `sha256:…`; anything when empty."""


class Grant(msgspec.Struct, frozen=True):
    """What a token says."""

    mint: str
    """Who has signed it."""
    holder: str
    """For whom it was made."""
    blocks: tuple[Block, ...]

    @property
    def id(self) -> str:
        """The name of the whole grant at its node."""
        return self.blocks[0].id

    @property
    def accounts(self) -> list[str]:
        """What the books call the grant and each of its parts, the narrowest last."""
        first, *rest = (block.id for block in self.blocks)
        return [f"{PREFIX}{first}", *(f"{PREFIX}{first}.{part}" for part in rest)]

    @property
    def energy_uj(self) -> int:
        """The most that it can be good for."""
        return min(b.energy_uj for b in self.blocks if b.energy_uj is not None)

    @property
    def cost_microusd(self) -> int | None:
        """The most that model calls may cost; None when nothing limits it."""
        limits = [b.cost_microusd for b in self.blocks if b.cost_microusd is not None]
        return min(limits, default=None)

    @property
    def expires_s(self) -> int:
        """When it ends, in seconds since 1970."""
        return min(b.expires_s for b in self.blocks if b.expires_s is not None)


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """What a new block says."""

    energy_uj: int | None = None
    cost_microusd: int | None = None
    expires_s: int | None = None
    modules: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if min(self.energy_uj or 0, self.cost_microusd or 0) < 0:
            raise GrantError("the amounts of a grant cannot be negative")

    @property
    def code(self) -> str:
        """The block as Biscuits have it."""
        lines: list[str] = []
        if self.energy_uj is not None:
            lines.append(f"energy_uj({self.energy_uj});")
        if self.cost_microusd is not None:
            lines.append(f"spend_microusd({self.cost_microusd});")
        if self.expires_s is not None:
            lines.append(f"check if time($time), $time <= {_date(self.expires_s)};")
        if self.modules:
            known = " or ".join(f'module("{module}")' for module in self.modules)
            lines.append(f"check if {known};")
        return "\n".join(lines)


class Mint:
    """Signs the grants of a node, and knows them again.

    Args:
        secret: the 32 bytes of a user's Ed25519 key; the mint's own is derived from them, so that
            no signature of one can be taken for one of the other.
    """

    def __init__(self, secret: bytes) -> None:
        from biscuit_auth import KeyPair, PrivateKey
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        own = HKDF(algorithm=SHA256(), length=32, salt=None, info=_INFO).derive(secret)
        self._key = PrivateKey(f"ed25519-private/{own.hex()}")
        public = KeyPair.from_private_key(self._key).public_key
        self.name: Final = bytes(public.to_bytes()).hex()

    def sign(self, holder: str, terms: Terms) -> str:
        """Returns a new grant; its energy must be set apart before anybody sees it."""
        from biscuit_auth import BiscuitBuilder

        assert terms.energy_uj is not None, "a grant has an amount"
        assert terms.expires_s is not None, "a grant ends some day"
        code = f'mint("{self.name}");\nholder("{holder}");\n{terms.code}'
        return BiscuitBuilder(code).build(self._key).to_base64()


def grant_of(account: str) -> str:
    """Returns the grant that an account is, or is a part of; empty for any other account.

    >>> grant_of("grant:00aa.11bb"), grant_of("default")
    ('grant:00aa', '')
    """
    return account.partition(".")[0] if account.startswith(PREFIX) else ""


def node_mint() -> Mint:
    """Returns the mint of this user's nodes.

    Raises:
        ConfigError: MX1601 when there is no key.
    """
    from maxwell.token.key import node_key

    return Mint(node_key().private_bytes_raw())


def read_grant(text: str, mint: str | None = None) -> Grant:
    """Reads a grant, and checks that every block of it is signed.

    Args:
        text: the token.
        mint: who must have signed it; None takes the word of the token for that.

    Raises:
        GrantError: MX1620 when it is none, was changed, or is somebody else's.
    """
    return Token(text, mint).grant


def narrow(text: str, terms: Terms) -> str:
    """Returns a grant that allows less than another one; no node is asked.

    Raises:
        GrantError: MX1620 when the other one is none, or was narrowed too often.
        ConfigError: MX1003 when nothing is taken away.
    """
    from biscuit_auth import BlockBuilder

    read_grant(text)
    token = _load(text, None)
    if not terms.code:
        raise ConfigError(
            "nothing is narrowed", code="MX1003", hint="such as --energy 5J or --expires 1h"
        )
    if token.block_count() >= BLOCKS_MAX:
        raise GrantError(
            f"this grant was narrowed {BLOCKS_MAX - 1} times", hint="narrow one that it was made of"
        )
    return token.append(BlockBuilder(terms.code)).to_base64()


def check_use(text: str, mint: str, *, now_s: float, module: str | None) -> None:
    """Checks all conditions of a grant for something that it is to run; see `Token.check`."""
    Token(text, mint).check(now_s=now_s, module=module)


class Token:
    """A grant whose signatures were checked.

    Args:
        text: the token.
        mint: who must have signed it; None takes the word of the token for that.

    Attributes:
        grant: what it says.

    Raises:
        GrantError: MX1620 when it is none, was changed, or is somebody else's.
    """

    def __init__(self, text: str, mint: str | None) -> None:
        self._token = _load(text, mint)
        self._timeline: list[Period] = []
        self._facts_max = 0
        with _rejecting_malformed():
            programs = _decode(text) if len(text) > _SHORT_BYTES_MAX else None
            ids = [sha256(bytes.fromhex(s)).hexdigest()[:16] for s in self._token.revocation_ids]
            self._sources = [self._token.block_source(index) for index in range(len(ids))]
            plain = list(map(_plain_block, ids, self._sources))
            blocks = [block for block in plain if block is not None]
            self._is_plain = len(blocks) == len(ids)
            if not self._is_plain:
                blocks = self._analyse(programs or _decode(text), ids, plain)
            named = dict(_NAMED.findall(self._sources[0]))
            self.grant = Grant(named["mint"], named.get("holder", ""), tuple(blocks))
        if blocks[0].energy_uj is None or blocks[0].expires_s is None:
            raise _no_grant("it has no amount or no end")

    def _analyse(
        self, programs: list[Program], ids: list[str], plain: list[Block | None]
    ) -> list[Block]:
        """Bounds the cost of authorization, and reads the blocks that other tools wrote."""
        from maxwell.token.datalog import cost, expiry

        self._facts_max = cost.fact_limit(programs)
        self._timeline = expiry.periods(programs)
        return [
            plain[index]
            or _custom_block(id_, programs[index], expiry.expiry_s(self._timeline, index))
            for index, id_ in enumerate(ids)
        ]

    def check_time(self, now_s: float) -> None:
        """Checks the conditions that apply to every request, whatever the module.

        Raises:
            GrantError: MX1620 when the grant has expired or such a condition does not hold.
        """
        if self.grant.expires_s < int(now_s):
            raise _refusal(Terms(expires_s=self.grant.expires_s).code.rstrip(";"), None)
        failed = next((p.failed for p in self._timeline if int(now_s) <= p.until_s), ())
        for source, index in zip(self._sources, failed, strict=False):
            if index is not None:
                why = "".join(re.findall(r"(?m)^(?:check|reject) .*", source)[index : index + 1])
                raise GrantError(f"a condition of this grant does not hold: {why.rstrip(';')}")

    def check(self, *, now_s: float, module: str | None) -> None:
        """Checks all its conditions for something that it is to run.

        Args:
            now_s: the time, in seconds since 1970.
            module: the digest of what is to run; None for a command.

        Raises:
            GrantError: MX1620 when one does not hold.
        """
        self.check_time(now_s)
        if self._is_plain:
            for block in self.grant.blocks:
                if block.modules and module not in block.modules:
                    raise _refusal(Terms(modules=block.modules).code, module)
            return
        from biscuit_auth import AuthorizationError, AuthorizerBuilder

        from maxwell.token.datalog.cost import ITERATIONS_MAX

        facts = f"time({_date(now_s)});\n"
        if module is not None:
            facts += f'module("{module}");\n'
        # The package's stubs leave its limits out.
        builder: Any = AuthorizerBuilder(f"{facts}allow if true;")
        limits = builder.limits()
        limits.max_facts, limits.max_iterations = self._facts_max, ITERATIONS_MAX
        limits.max_time = _TIME_MAX
        builder.set_limits(limits)
        with _rejecting_malformed():
            try:
                builder.build(self._token).authorize()
            except AuthorizationError as error:
                failed = re.search(r"block n°\d+: (.+?)(?:, Check n°|\n|$)", str(error))
                raise _refusal(failed[1] if failed else str(error), module) from error


def _decode(text: str) -> list[Program]:
    from maxwell.token.datalog.decode import decode

    return decode(text)


@contextmanager
def _rejecting_malformed() -> Generator[None]:
    """Turns failures to decode, analyse or evaluate a token into `GrantError`."""
    try:
        yield
    except (GrantError, KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:  # A panic in the library is not an `Exception`.
        from maxwell.token.datalog.decode import TooComplexError

        if isinstance(error, TooComplexError):
            raise GrantError(
                "the conditions of this grant are too expensive to evaluate",
                hint="narrow the parent grant again, with smaller joins, closures and patterns",
            ) from error
        raise _no_grant("it is malformed") from error


def _refusal(why: str, module: str | None) -> GrantError:
    """Says which condition does not hold."""
    if _MODULE.search(why) is not None:
        what = "a command" if module is None else f"module {module}"
        return GrantError(
            f"this grant is not good for {what}", hint="`maxwell grant show` says for which"
        )
    if _EXPIRY.fullmatch(f"{why};") is not None:
        return GrantError(f"this grant has expired: {why}")
    return GrantError(f"a condition of this grant does not hold: {why}")


def _load(text: str, mint: str | None) -> biscuit_auth.Biscuit:
    from biscuit_auth import Biscuit, PublicKey

    if len(text) > BYTES_MAX:
        raise _no_grant(f"longer than {BYTES_MAX:,} characters")
    named = _mint_of(text) if mint is None else mint
    try:
        token = Biscuit.from_base64(text, PublicKey(f"ed25519/{named}"))
    except Exception as error:  # the package has several kinds, and not all of them are its own
        if _mint_of(text) != named:
            raise GrantError(
                "this grant is of another node",
                hint="MAXWELL_NODE or --node names the one it is of",
            ) from error
        raise GrantError(
            "this grant is not what its node has signed: it was changed or forged",
            hint="was it copied to its end?",
        ) from error
    if token.block_count() > BLOCKS_MAX:
        raise GrantError(f"this grant was narrowed more than {BLOCKS_MAX - 1} times")
    return token


def _mint_of(text: str) -> str:
    """Returns the mint that an unverified token names, without the cost of printing a block."""
    from biscuit_auth import UnverifiedBiscuit

    try:
        UnverifiedBiscuit.from_base64(text)
        return str(_MINT_SYMBOLS.findall(urlsafe_b64decode(text + "=="))[0], "ascii")
    except Exception as error:
        raise _no_grant("it was changed or cut, or never was one") from error


def _plain_block(id_: str, source: str) -> Block | None:
    """Reads a block in the form that `Terms` writes; returns None for any other."""
    plain = _PLAIN.fullmatch(source)
    if plain is None:
        return None
    energy, cost, ends, modules = plain.groups()
    return Block(
        id=id_,
        energy_uj=int(energy) if energy else None,
        cost_microusd=int(cost) if cost else None,
        expires_s=_seconds(ends) if ends else None,
        modules=tuple(_MODULE.findall(modules)) if modules else (),
    )


def _custom_block(id_: str, program: Program, expires_s: int | None) -> Block:
    """Reads the limits of a block that another tool wrote."""
    from maxwell.token.datalog.decode import Kind, Quantifier

    amounts: dict[str, int] = {}
    for name, terms in program.facts:
        if name in _AMOUNTS:
            if len(terms) != 1 or terms[0].kind is not Kind.INTEGER or terms[0].number < 0:
                raise _invalid_amount(name)
            amounts[name] = min(terms[0].number, amounts.get(name, terms[0].number))
    for rule in program.rules:
        if rule.head.name in _AMOUNTS:
            raise _invalid_amount(rule.head.name)
    modules: tuple[str, ...] = ()
    for check in program.checks:
        terms = [t for q in check.queries for p in q.body if p.name == "module" for t in p.terms]
        if check.quantifier is not Quantifier.NONE:
            modules = tuple(t.text for t in terms if _DIGEST.fullmatch(t.text)) or modules
    return Block(id_, amounts.get("energy_uj"), amounts.get("spend_microusd"), expires_s, modules)


def _invalid_amount(name: str) -> GrantError:
    return GrantError(
        f"invalid amount in this grant: {name} must be a fact with one non-negative integer",
        hint=f"narrow the parent grant again, with a fact such as {name}(1000000)",
    )


def read_modules(texts: Sequence[str]) -> tuple[str, ...]:
    """Reads the digests of modules that somebody names.

    Raises:
        ConfigError: MX1006 when one is none, or there are too many.
    """
    for text in texts:
        if _DIGEST.fullmatch(text) is None:
            raise ConfigError(
                f"not the digest of a module: {text[:80]!r}",
                code="MX1006",
                hint="`sha256:` and 64 hexadecimal digits, as `sha256sum` prints them",
            )
    if len(texts) > MODULES_MAX:
        raise ConfigError(f"a grant names at most {MODULES_MAX} modules", code="MX1006")
    return tuple(texts)


def common_modules(blocks: Sequence[Block]) -> list[str] | None:
    """Returns the modules that all blocks allow; None for any."""
    named = [set(block.modules) for block in blocks if block.modules]
    return sorted(named[0].intersection(*named)) if named else None


def _no_grant(why: str) -> GrantError:
    return GrantError(f"not a grant: {why}", hint="`maxwell grant new 50J` prints one")


def _seconds(date: str) -> int:
    return int(datetime.fromisoformat(date).timestamp())


def _date(seconds: float) -> str:
    return datetime.fromtimestamp(int(seconds), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
