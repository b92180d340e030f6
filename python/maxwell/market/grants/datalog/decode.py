"""Decodes the facts, rules and checks of a Biscuit from its Protocol Buffers encoding.

The library exposes blocks only as source text with unescaped strings and names, which cannot be
parsed reliably. Field numbers are those of the specification's `schema.proto`. Encodings that two
decoders could read differently, such as a repeated singular field, are rejected.
"""

from __future__ import annotations

import base64
from enum import IntEnum
from typing import Final, NamedTuple

NESTING_MAX: Final = 24
TEXT_BYTES_MAX: Final = 64 << 10
"""Total length of all strings and names, counting every reference to them."""
_DEFAULT_SYMBOLS: Final = (
    "read", "write", "resource", "operation", "right", "time", "role", "owner", "tenant",
    "namespace", "user", "team", "service", "admin", "email", "group", "member", "ip_address",
    "client", "client_ip", "domain", "path", "version", "cluster", "node", "hostname", "nonce",
    "query",
)  # fmt: skip
_FIRST_SYMBOL: Final = 1024


class TooComplexError(Exception):
    """Evaluating the token could take more work than a node allows."""


class Kind(IntEnum):
    """The type of a term."""

    VARIABLE, INTEGER, STRING, DATE, BYTES, BOOL, SET, NULL, ARRAY, MAP = range(1, 11)


class Unary(IntEnum):
    """An operator with one operand."""

    NOT, PARENS, LENGTH, TYPE, EXTERN = range(5)


class Binary(IntEnum):
    """An operator with two operands."""

    LT, GT, LE, GE, STRICT_EQ, CONTAINS, PREFIX, SUFFIX, MATCHES, ADD = range(10)
    SUB, MUL, DIV, AND, OR, INTERSECTION, UNION, BIT_AND, BIT_OR, BIT_XOR = range(10, 20)
    STRICT_NE, EQ, NE, LAZY_AND, LAZY_OR, ALL, ANY, GET, EXTERN, TRY_OR = range(20, 30)


class Quantifier(IntEnum):
    """`check if`, `check all` or `reject if`."""

    ANY, ALL, NONE = range(3)


class Term(NamedTuple):
    """A value or a variable. The items of a map are arrays of a key and a value."""

    kind: Kind
    number: int = 0
    text: str = ""
    items: tuple[Term, ...] = ()


class Closure(NamedTuple):
    """A lazily evaluated operand."""

    parameters: tuple[str, ...]
    body: Expression


type Expression = tuple[Term | Unary | Binary | Closure, ...]
"""Operands and operators in postfix order."""


class Predicate(NamedTuple):
    """A fact, or a pattern that matches facts."""

    name: str
    terms: tuple[Term, ...]


class Rule(NamedTuple):
    """A rule, or one alternative of a check."""

    head: Predicate
    body: list[Predicate]
    expressions: list[Expression]
    trusts_previous: bool
    trusts_keys: bool


class Check(NamedTuple):
    """A condition on the token's use."""

    quantifier: Quantifier
    queries: list[Rule]


class Program(NamedTuple):
    """A token block's Datalog statements, plus the dates that appear in it or earlier blocks."""

    facts: list[Predicate]
    rules: list[Rule]
    checks: list[Check]
    dates: frozenset[int]


def decode(token: str) -> list[Program]:
    """Decodes every block of a token without verifying signatures.

    Raises:
        ValueError: the token is malformed.
        TooComplexError: it nests too deeply or expands to too much text.
    """
    message = _Message(base64.urlsafe_b64decode(token + "=="))
    decoder = _Decoder()
    return [decoder.block(signed) for signed in (message.child(2), *message.children(3))]


class _Message:
    """The fields of a Protocol Buffers message."""

    def __init__(self, data: bytes) -> None:
        self.fields: dict[int, list[int | bytes]] = {}
        at = 0
        while at < len(data):
            tag, at = _varint(data, at)
            value, at = _varint(data, at)
            # A tag's low bits are the wire type: 0 for an integer, 2 for bytes after their length.
            if tag & 7 == 2 and at + value <= len(data):
                value, at = data[at : at + value], at + value
            elif tag & 7:
                raise ValueError("invalid field")
            self.fields.setdefault(tag >> 3, []).append(value)

    def repeated[T: (int, bytes)](self, field: int, type_: type[T]) -> list[T]:
        values = self.fields.get(field, ())
        typed = [value for value in values if isinstance(value, type_)]
        if len(typed) != len(values):
            raise ValueError("wrong wire type")
        return typed

    def single[T: (int, bytes)](self, field: int, type_: type[T]) -> T:
        (value,) = self.repeated(field, type_) or [type_()]
        return value

    def child(self, field: int) -> _Message:
        return _Message(self.single(field, bytes))

    def children(self, field: int) -> list[_Message]:
        return [_Message(data) for data in self.repeated(field, bytes)]

    def oneof(self) -> int:
        (field,) = self.fields
        return field


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = 0
    for index, byte in enumerate(data[at : at + 10]):
        value |= (byte & 127) << 7 * index
        if byte < 128 and value < 1 << 64:
            return value, at + index + 1
    raise ValueError("invalid varint")


class _Decoder:
    """Decodes blocks in order, resolving their symbols."""

    def __init__(self) -> None:
        self._token_symbols: list[str] = []
        self._symbols: list[str] = []
        self._dates: set[int] = set()
        self._text_bytes = 0

    def block(self, signed: _Message) -> Program:
        block = signed.child(1)
        # A block with an external signature has its own symbol table.
        self._symbols = [] if 4 in signed.fields else self._token_symbols
        # Latin-1 keeps one character per byte, which is how Biscuit measures strings.
        self._symbols.extend(symbol.decode("latin-1") for symbol in block.repeated(1, bytes))
        trust = _trust(block.children(7))
        facts = [self._predicate(fact.child(1)) for fact in block.children(4)]
        rules = [self._rule(rule, trust) for rule in block.children(5)]
        checks = [
            Check(
                Quantifier(check.single(2, int)),
                [self._rule(query, trust) for query in check.children(1)],
            )
            for check in block.children(6)
        ]
        return Program(facts, rules, checks, frozenset(self._dates))

    def _symbol(self, index: int) -> str:
        if index < len(_DEFAULT_SYMBOLS):
            return _DEFAULT_SYMBOLS[index]
        if not 0 <= index - _FIRST_SYMBOL < len(self._symbols):
            raise ValueError("unknown symbol")
        symbol = self._symbols[index - _FIRST_SYMBOL]
        self._text_bytes += len(symbol)
        if self._text_bytes > TEXT_BYTES_MAX:
            raise TooComplexError
        return symbol

    def _rule(self, rule: _Message, trust: tuple[bool, bool]) -> Rule:
        return Rule(
            self._predicate(rule.child(1)),
            [self._predicate(predicate) for predicate in rule.children(2)],
            [self._expression(expression.children(1), 0) for expression in rule.children(3)],
            *(_trust(rule.children(4)) if 4 in rule.fields else trust),
        )

    def _predicate(self, predicate: _Message) -> Predicate:
        terms = tuple(self._term(term, 0) for term in predicate.children(2))
        return Predicate(self._symbol(predicate.single(1, int)), terms)

    def _term(self, term: _Message, depth: int) -> Term:
        if depth > NESTING_MAX:
            raise TooComplexError
        match kind := Kind(term.oneof()):
            case Kind.VARIABLE | Kind.STRING:
                return Term(kind, text=self._symbol(term.single(kind, int)))
            case Kind.BYTES | Kind.NULL:
                return Term(kind, text=term.single(kind, bytes).decode("latin-1"))
            case Kind.INTEGER:
                return _integer(term.single(kind, int))
            case Kind.BOOL:
                return Term(kind, bool(term.single(kind, int)))
            case Kind.DATE:
                self._dates.add(seconds := term.single(kind, int))
                return Term(kind, seconds)
            case Kind.SET | Kind.ARRAY | Kind.MAP:
                read = self._entry if kind is Kind.MAP else self._term
                items = [read(item, depth + 1) for item in term.child(kind).children(1)]
                return Term(kind, items=tuple(items if kind is Kind.ARRAY else sorted(items)))

    def _entry(self, entry: _Message, depth: int) -> Term:
        message = entry.child(1)
        if message.oneof() == 1:
            key = _integer(message.single(1, int))
        else:
            key = Term(Kind.STRING, text=self._symbol(message.single(2, int)))
        return Term(Kind.ARRAY, items=(key, self._term(entry.child(2), depth)))

    def _expression(self, messages: list[_Message], depth: int) -> Expression:
        if depth > NESTING_MAX:
            raise TooComplexError
        ops = tuple(self._op(message, depth) for message in messages)
        height = 0
        for op in ops:
            height += -1 if isinstance(op, Binary) else 0 if isinstance(op, Unary) else 1
            if height < 1:
                break
        if height != 1:
            raise ValueError("unbalanced expression")
        return ops

    def _op(self, message: _Message, depth: int) -> Term | Unary | Binary | Closure:
        field = message.oneof()
        op = message.child(field)
        if field == 1:
            return self._term(op, depth)
        if field == 4:
            parameters = tuple(map(self._symbol, op.repeated(1, int)))
            return Closure(parameters, self._expression(op.children(2), depth + 1))
        self._symbol(op.single(2, int))  # The name of an external function counts as text.
        return (Unary if field == 2 else Binary)(op.single(1, int))


def _integer(unsigned: int) -> Term:
    return Term(Kind.INTEGER, unsigned - (unsigned >> 63 << 64))


def _trust(scopes: list[_Message]) -> tuple[bool, bool]:
    """Returns whether Datalog `trusting` scopes include previous blocks, and public keys."""
    return any(scope.single(1, int) for scope in scopes), any(2 in scope.fields for scope in scopes)
