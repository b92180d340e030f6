"""Determines when each block of a grant token expires by analysing its Datalog checks.

Most requests name no Wasm module, and running processes need a deadline in advance, so the
library's verdict for one time and one module is not enough. Checks are evaluated here in
three-valued logic with the module unknown. This analysis can only reject a token; the Biscuit
library must still authorize each submission.

Biscuit has no date arithmetic, so a result can change only at a date that occurs in the token.
"""

from __future__ import annotations

import operator
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.market.grants.datalog.complexity_limits import term_size
from maxwell.market.grants.datalog.decode import (
    Binary,
    Closure,
    Kind,
    Quantifier,
    Term,
    TooComplexError,
    Unary,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from maxwell.market.grants.datalog.decode import Check, Expression, Program, Rule

STEPS_MAX: Final = 30_000
END_S: Final = 253_402_300_799
"""The last second of the year 9999."""
_NO, _MAYBE, _YES = -1, 0, 1
"""Truth values: `min` is conjunction, `max` disjunction and `-` negation."""
_UNKNOWN: Final = Term(Kind.VARIABLE)
_TERMS: Final = {_NO: Term(Kind.BOOL, 0), _MAYBE: _UNKNOWN, _YES: Term(Kind.BOOL, 1)}
_COMPARISONS: Final[dict[Binary, Callable[[Term, Term], bool]]] = {
    Binary.LT: operator.lt,
    Binary.GT: operator.gt,
    Binary.LE: operator.le,
    Binary.GE: operator.ge,
    Binary.EQ: operator.eq,
    Binary.NE: operator.ne,
    Binary.STRICT_EQ: operator.eq,
    Binary.STRICT_NE: operator.ne,
}
type _Facts = dict[str, dict[tuple[Term, ...], int]]
"""The truth value of each fact, by its name and then by its terms."""
type _Bindings = dict[str, Term]


class Period(NamedTuple):
    """An interval in which a token's check results are constant; ends at `until_s`, inclusive."""

    until_s: int
    failed: list[int | None]
    """For each token block, the index of a check that fails for every Wasm module, or None."""


def periods(programs: Sequence[Program]) -> list[Period]:
    """Splits time into periods in which a token's check results are constant, earliest first.

    Raises:
        TooComplexError: this takes more than `STEPS_MAX` steps.
    """
    ends = {end for date in programs[-1].dates for end in (date - 1, date) if 0 <= end < END_S}
    evaluator = _Evaluator()
    return [Period(end, list(evaluator.failures(programs, end))) for end in (*sorted(ends), END_S)]


def expiry_s(timeline: Sequence[Period], block: int) -> int | None:
    """Returns a token block's last valid Unix time; None if it never expires or is never valid."""
    last = max((p.until_s for p in timeline if p.failed[block] is None), default=END_S)
    return last if last < END_S else None


class _Evaluator:
    """Evaluates a token's blocks in order, within `STEPS_MAX`. Later blocks are not consulted."""

    def __init__(self) -> None:
        self._steps = 0
        self._ambient: _Facts = {}
        self._blocks: list[_Facts] = []

    def failures(self, programs: Sequence[Program], now_s: int) -> Iterator[int | None]:
        self._ambient = {"time": {(Term(Kind.DATE, now_s),): _YES}, "module": {(_UNKNOWN,): _MAYBE}}
        self._blocks = []
        for program in programs:
            self._derive(program)
            yield next((i for i, check in enumerate(program.checks) if self._fails(check)), None)

    def _spend(self, steps: int, terms: Sequence[Term] = ()) -> None:
        self._steps += steps + sum(map(term_size, terms))
        if self._steps > STEPS_MAX:
            raise TooComplexError

    def _derive(self, program: Program) -> None:
        facts: _Facts = {}
        self._blocks.append(facts)
        for name, terms in program.facts:
            self._spend(1, terms)
            facts.setdefault(name, {})[terms] = _YES
        changed = True
        while changed:
            changed = False
            for rule in program.rules:
                known = facts.setdefault(rule.head.name, {})
                for bindings, exists in self._join(rule):
                    terms = tuple(_resolve(term, bindings) for term in rule.head.terms)
                    self._spend(1, terms)
                    truth = min(exists, self._holds(rule, bindings))
                    if truth > known.get(terms, _NO):
                        known[terms], changed = truth, True

    def _fails(self, check: Check) -> bool:
        """Returns whether a check fails for certain, whatever the module.

        `reject if` fails on a certain match. `check if` passes on a possible one, and so does
        `check all`, unless a row that certainly exists breaks its conditions.
        """
        self._spend(1)
        for query in check.queries:
            rows = [(exists, self._holds(query, row)) for row, exists in self._join(query)]
            truth = max((min(row) for row in rows), default=_NO)
            if check.quantifier is Quantifier.NONE:
                if truth == _YES:
                    return True
            elif truth != _NO and (check.quantifier is Quantifier.ANY or (_YES, _NO) not in rows):
                return False
        return check.quantifier is not Quantifier.NONE

    def _join(self, rule: Rule) -> list[tuple[_Bindings, int]]:
        """Returns the matches of a rule's body, each marked as certain or only possible."""
        blocks = self._blocks
        visible = blocks if rule.trusts_previous else blocks[:1] + blocks[1:][-1:]  # First and own.
        rows: list[tuple[_Bindings, int]] = [({}, _YES)]
        self._spend(2 + 2 * len(rule.body))
        for name, pattern in rule.body:
            facts = [
                f for source in (self._ambient, *visible) for f in source.get(name, {}).items()
            ]
            if rule.trusts_keys and name != "time":  # A later block may supply any such fact.
                facts.append(((_UNKNOWN,) * len(pattern), _MAYBE))
            self._spend(len(facts) + len(rows) * len(facts) * len(pattern))
            partial, rows = rows, []
            for bindings, exists in partial:
                for terms, certainty in facts:
                    self._spend(1)
                    row = dict(bindings)
                    truth = min(exists, certainty, _unify(pattern, terms, row))
                    if truth != _NO:
                        rows.append((row, truth))
        return rows

    def _holds(self, rule: Rule, bindings: _Bindings) -> int:
        return min((_truth(self._evaluate(e, bindings)) for e in rule.expressions), default=_YES)

    def _evaluate(self, ops: Expression, bindings: _Bindings) -> Term:
        self._spend(len(ops))
        stack: list[Term | Closure] = []
        for op in ops:
            if isinstance(op, Term):
                stack.append(_resolve(op, bindings))
            elif isinstance(op, Closure):
                stack.append(op if op.parameters else self._evaluate(op.body, bindings))
            elif isinstance(op, Binary):
                right, left = stack.pop(), stack.pop()
                stack.append(self._apply(op, left, right, bindings))
            elif op is not Unary.PARENS:
                stack[-1] = _TERMS[-_truth(stack[-1])] if op is Unary.NOT else _UNKNOWN
        return stack[0] if isinstance(stack[0], Term) else _UNKNOWN

    def _apply(
        self, op: Binary, left: Term | Closure, right: Term | Closure, bindings: _Bindings
    ) -> Term:
        if op in (Binary.AND, Binary.LAZY_AND):
            return _TERMS[min(_truth(left), _truth(right))]
        if op in (Binary.OR, Binary.LAZY_OR):
            return _TERMS[max(_truth(left), _truth(right))]
        if isinstance(left, Closure) or _UNKNOWN in (left, right):
            return _UNKNOWN
        self._spend(0, [left])
        if isinstance(right, Closure):
            rows = (bindings | {right.parameters[0]: item} for item in left.items)
            truths = [_truth(self._evaluate(right.body, row)) for row in rows]
            return _TERMS[min([_YES, *truths]) if op is Binary.ALL else max([_NO, *truths])]
        if op in _COMPARISONS and (left.kind is right.kind or op in (Binary.EQ, Binary.NE)):
            return Term(Kind.BOOL, _COMPARISONS[op](left, right))
        if op is Binary.CONTAINS and right.kind is Kind.DATE:
            return Term(Kind.BOOL, right in left.items)
        if op is Binary.GET and left.kind is Kind.MAP:
            return next((e.items[1] for e in left.items if e.items[0] == right), _UNKNOWN)
        if op is Binary.GET and right.kind is Kind.INTEGER and 0 <= right.number < len(left.items):
            return left.items[right.number]
        # The remaining operators take no dates.
        return left if op is Binary.TRY_OR else _UNKNOWN


def _unify(pattern: Sequence[Term], terms: Sequence[Term], bindings: _Bindings) -> int:
    """Returns whether a fact matches a pattern, and adds the pattern's variables to `bindings`."""
    if len(pattern) != len(terms):
        return _NO
    truth = _YES
    for wanted, term in zip(pattern, terms, strict=True):
        value = bindings.setdefault(wanted.text, term) if wanted.kind is Kind.VARIABLE else wanted
        if _UNKNOWN in (value, term):
            truth = _MAYBE
        elif value != term:
            return _NO
    return truth


def _resolve(term: Term, bindings: _Bindings) -> Term:
    return bindings.get(term.text, _UNKNOWN) if term.kind is Kind.VARIABLE else term


def _truth(value: Term | Closure) -> int:
    return _YES if value == _TERMS[_YES] else _NO if value == _TERMS[_NO] else _MAYBE
