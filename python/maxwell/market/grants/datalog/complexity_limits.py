"""Computes an upper bound on a token's authorization work before Biscuit evaluates it.

The library checks its limits only between iterations and between checks, so a single join, nested
closure or regular expression can run for minutes. The bound computed here depends only on the
token, never on the machine's load. One step is roughly the cost of copying one term.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.market.grants.datalog.decode import Binary, Closure, Kind, Term, TooComplexError, Unary

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.market.grants.datalog.decode import Expression, Program, Rule

STEPS_MAX: Final = 500_000
FACTS_MAX: Final = 200
ITERATIONS_MAX: Final = 20
_BYTES_PER_STEP: Final = 16
_DIGEST_SIZE: Final = 5
_MATCH_STEPS: Final = 16
_REGEX_STEPS: Final = 4_000
_UNICODE_CLASS_LENGTH: Final = 2_000
"""The compile cost of a Unicode regex class, as an equivalent number of literal characters."""


def fact_limit(programs: Sequence[Program]) -> int:
    """Returns a fact count limit that keeps authorization within `STEPS_MAX` steps.

    Recursive rules may derive facts up to the limit, so a token with such rules may get a limit
    below `FACTS_MAX`.

    Raises:
        TooComplexError: no limit is low enough.
    """
    facts = [fact for program in programs for fact in program.facts]
    rules = [rule for program in programs for rule in program.rules]
    queries = [q for program in programs for check in program.checks for q in check.queries]
    # Rules cannot compute new values, so variables only ever hold these terms or a digest.
    values = [term for fact in (*facts, *(rule.head for rule in rules)) for term in fact.terms]
    size = max([_DIGEST_SIZE, *map(term_size, values)])
    initial = Counter(["time", "module", *(fact.name for fact in facts)])
    counts, iterations = _count_facts(initial, rules)
    for limit in (FACTS_MAX, FACTS_MAX // 3, FACTS_MAX // 6):
        total = max(initial.total(), min(limit, counts.total()))  # The most facts at this limit.
        steps = iterations * sum(_rule_steps(rule, counts, total, size) for rule in rules)
        steps += sum(_rule_steps(query, counts, total, size) for query in queries)
        if steps <= STEPS_MAX:
            return limit
    raise TooComplexError


def term_size(term: Term) -> int:
    """Returns the steps needed to copy or compare a term."""
    return 1 + len(term.text) // _BYTES_PER_STEP + sum(map(term_size, term.items))


def _count_facts(initial: Counter[str], rules: Sequence[Rule]) -> tuple[Counter[str], int]:
    """Returns upper bounds on the number of facts per name and on the rule iterations needed."""
    counts = initial
    for iteration in range(1, ITERATIONS_MAX + 1):
        before, counts = counts, initial.copy()
        for rule in rules:
            counts[rule.head.name] += min(FACTS_MAX, math.prod(before[p.name] for p in rule.body))
        if counts == before:
            # A count that reached the cap says nothing about when derivation stops.
            return counts, iteration if counts.total() < FACTS_MAX else ITERATIONS_MAX
    return counts, ITERATIONS_MAX


def _rule_steps(rule: Rule, counts: Counter[str], total: int, size: int) -> int:
    """Returns an upper bound on the steps needed to evaluate a rule as a nested-loop join.

    `total` is the number of facts, and `size` is the largest `term_size` among their terms.
    """
    bindings = _MATCH_STEPS + size * sum(len(p.terms) for p in (rule.head, *rule.body))
    steps, rows = 0, 1
    for predicate in rule.body:
        matches = min(total, counts[predicate.name])
        steps += rows * (total + matches * bindings)
        rows *= matches
    return steps + rows * (
        bindings + sum(_expression_steps(e, size, bindings)[0] for e in rule.expressions)
    )


def _expression_steps(ops: Expression, variable_size: int, bindings: int) -> tuple[int, int]:
    """Returns upper bounds on an expression's steps and on the size of its result."""
    steps = 0
    stack: list[tuple[int, Term | Closure | None]] = []
    for op in ops:
        if isinstance(op, Term):
            stack.append((variable_size if op.kind is Kind.VARIABLE else term_size(op), op))
        elif isinstance(op, Closure):
            stack.append((_closure_size(op), op))
        elif isinstance(op, Unary):
            stack[-1] = (stack[-1][0], None)
        else:
            (right_size, right), (left_size, left) = stack.pop(), stack.pop()
            size = left_size + right_size
            for operand, other_size in ((left, right_size), (right, left_size)):
                if isinstance(operand, Closure):
                    calls = other_size if operand.parameters else 1  # Once for each item.
                    body, result = _expression_steps(
                        operand.body, max(variable_size, calls), bindings + calls
                    )
                    steps += bindings + calls * (_MATCH_STEPS + body)
                    size += result
            if op is Binary.MATCHES:
                steps += _regex_steps(right, left_size)
            stack.append((size, None))
        steps += 1 + stack[-1][0]
    return steps, stack[0][0]


def _closure_size(closure: Closure) -> int:
    size = len(closure.parameters)
    for op in closure.body:
        if isinstance(op, Closure):
            size += _closure_size(op)
        else:
            size += term_size(op) if isinstance(op, Term) else 1
    return size


def _regex_steps(operand: Term | Closure | None, text_size: int) -> int:
    """Returns an upper bound on the steps needed to compile and run a regular expression.

    The Biscuit library recompiles the pattern on every evaluation.
    """
    if not isinstance(operand, Term) or operand.kind is not Kind.STRING:
        raise TooComplexError
    pattern = operand.text
    # Case folding is slow for large classes, and other flags change the syntax.
    if pattern.isascii() and not re.search(r"\\[a-zA-Z]|\[[:^]", pattern):
        pattern = pattern.removeprefix("(?i)")
    if re.search(r"\(\?[^:P<]", pattern):  # A flag such as `(?x)`, but not a group.
        raise TooComplexError
    # `x{3}` compiles to copies of `x`, and nested counts, as in `(x{3}){4}`, multiply.
    counted = " ".join(re.findall(r"\{[^}]*", pattern))
    repeats = [int(digits.lstrip("0")[:9] or 0) + 1 for digits in re.findall("[0-9]+", counted)]
    may_nest = re.search(r"[)}][?*+]*\{", pattern)
    copies = math.prod(repeats) if may_nest else max(repeats, default=1)
    length = len(pattern) + 20 * (pattern.count(".") + pattern.count("[^"))
    classes = _UNICODE_CLASS_LENGTH * len(re.findall(r"\\[dDpPwW]", pattern))
    return _REGEX_STEPS + 50 * length + copies * (10 * classes + length * (10 + 8 * text_size))
