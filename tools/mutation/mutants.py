"""Compiles all the mutants of a module into it, so that a forked process can switch one on."""

from __future__ import annotations

import ast
import operator
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any, Final, cast

type Function = Callable[..., Any]

SWITCH_NAME: Final = "__mutants__"
_BOUNDARIES: Final[dict[type[ast.cmpop], tuple[Function, str, Function]]] = {
    ast.Lt: (operator.lt, "<=", operator.le),
    ast.LtE: (operator.le, "<", operator.lt),
    ast.Gt: (operator.gt, ">=", operator.ge),
    ast.GtE: (operator.ge, ">", operator.gt),
}
_EXTREMES: Final[dict[str, tuple[Function, Function]]] = {"min": (min, max), "max": (max, min)}
_TRUE: Final[dict[str, Callable[[object], object]]] = {"true": lambda value: value or True}
_FALSE: Final[dict[str, Callable[[object], object]]] = {"false": lambda value: value and False}


@dataclass(eq=False)
class Mutant:
    """One change to one expression. Its name stays the same when other lines move."""

    path: str
    line: int
    name: str
    tests: set[str] = field(default_factory=set[str])
    """The tests in which it would change the expression's value. No other can detect it."""


class Switch:
    """Evaluates the mutated expressions.

    Attributes:
        sites: the original operation of each expression, and that of each of its mutants.
        active: the mutant that is switched on.
        test: the running test, while `Mutant.tests` are recorded.
    """

    def __init__(self) -> None:
        self.sites: list[tuple[Function, dict[Mutant, Function]]] = []
        self.active: Mutant | None = None
        self.test = ""

    @property
    def mutants(self) -> list[Mutant]:
        return [mutant for _, changes in self.sites for mutant in changes]

    def is_active(self, site: int) -> bool:
        return self.active in self.sites[site][1]

    def evaluate(self, site: int, *operands: object, **options: object) -> object:
        original, changes = self.sites[site]
        if self.active in changes:
            return changes[self.active](*operands, **options)
        if original in (min, max) and len(operands) == 1:
            operands = (list(cast("Iterator[object]", operands[0])),)  # A generator runs once.
        value = original(*operands, **options)
        if self.test:
            for mutant, change in changes.items():
                if change(*operands, **options) != value:
                    mutant.tests.add(self.test)
        return value


class Instrumenter(ast.NodeTransformer):
    """Routes conditions through a `Switch`. See `Target` for `functions` and `lines`."""

    def __init__(
        self, switch: Switch, path: str, functions: Collection[str], lines: str = ""
    ) -> None:
        self._switch = switch
        self._path = path
        self._functions = functions
        self._pattern = re.compile(lines)
        self._lines: list[str] = []
        self._function = ""
        self._conditions: set[ast.AST] = set()
        self._names = Counter[str]()

    def instrument(self, source: str) -> ast.Module:
        tree = ast.parse(source)
        self._lines = source.splitlines()
        missing = set(self._functions)
        for function in _functions_in(tree):
            if function.name in self._functions or not self._functions:
                missing.discard(function.name)
                self._function = function.name
                self.visit(function)
        if missing:
            raise LookupError(f"{self._path} has no function {min(missing)}")
        return ast.fix_missing_locations(tree)

    def visit(self, node: ast.AST) -> ast.AST:
        match node:
            case ast.Assert():
                return node
            case ast.If(test=test) | ast.IfExp(test=test) | ast.While(test=test):
                self._conditions.add(test)
            case ast.comprehension(ifs=tests):
                self._conditions.update(tests)
            case _:
                pass
        if isinstance(node, ast.expr):
            return self._expression(node, _TRUE | _FALSE if self._is_condition(node) else {})
        return self.generic_visit(node)

    def _is_condition(self, node: ast.expr) -> bool:
        return node in self._conditions or isinstance(node, ast.Compare)

    def _expression(self, node: ast.expr, changes: dict[str, Function]) -> ast.expr:
        text = ast.unparse(node)
        match node:
            case ast.Compare():
                changes = changes | {"negated": operator.not_}
                result = self._comparison(node, text)
            case ast.BoolOp():
                result = self._operands(node)
            case ast.Call(func=ast.Name(id=name)) if name in _EXTREMES:
                result = self._extreme(node, text, *_EXTREMES[name])
            case _:
                self.generic_visit(node)
                result = node
        if not changes:
            return result
        return _call("evaluate", self._site(node, text, _unchanged, changes), result)

    def _comparison(self, node: ast.Compare, text: str) -> ast.expr:
        """Moves each boundary. The middle operand of a chain is evaluated twice."""
        self.generic_visit(node)
        links: list[ast.expr] = []
        pairs = pairwise([node.left, *node.comparators])
        for relation, (left, right) in zip(node.ops, pairs, strict=True):
            if type(relation) in _BOUNDARIES:
                original, symbol, changed = _BOUNDARIES[type(relation)]
                site = self._site(node, text, original, {symbol: changed})
                links.append(_call("evaluate", site, left, right))
            else:
                links.append(ast.Compare(left, [relation], [right]))
        return _joined(ast.And(), links)

    def _operands(self, node: ast.BoolOp) -> ast.expr:
        """Ignores each operand. The last is cut off, because it may be a value such as 0."""
        is_and = isinstance(node.op, ast.And)
        *others, last = node.values
        first = [self._expression(one, _TRUE if is_and else _FALSE) for one in others]
        dropped = partial(_unless_neutral, is_and)
        site = self._site(last, ast.unparse(last), _unchanged, {"dropped": dropped})
        whole = ast.BoolOp(node.op, [*first, _call("evaluate", site, self._expression(last, {}))])
        return ast.IfExp(_call("is_active", site), _joined(node.op, first), whole)

    def _extreme(self, node: ast.Call, text: str, original: Function, other: Function) -> ast.expr:
        """Exchanges `min` and `max`, and omits each argument."""
        changes: dict[str, Function] = {other.__name__: other}
        for index, argument in enumerate(node.args if len(node.args) > 1 else ()):
            end = None if isinstance(argument, ast.Starred) else index + 1
            changes[f"without argument {index + 1}"] = partial(_omit, original, slice(index, end))
        self.generic_visit(node)
        call = _call("evaluate", self._site(node, text, original, changes), *node.args)
        call.keywords = node.keywords
        return call

    def _site(
        self, node: ast.expr, text: str, original: Function, changes: dict[str, Function]
    ) -> int:
        mutants: dict[Mutant, Function] = {}
        is_selected = self._pattern.search(self._lines[node.lineno - 1])
        for label, change in changes.items() if is_selected else ():
            name = f"{self._function}: {text} -> {label}"
            self._names[name] += 1
            if self._names[name] > 1:
                name += f" #{self._names[name]}"
            mutants[Mutant(self._path, node.lineno, name)] = change
        self._switch.sites.append((original, mutants))
        return len(self._switch.sites) - 1


def _functions_in(scope: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node
        elif isinstance(node, ast.ClassDef):
            yield from _functions_in(node)


def _call(method: str, site: int, *operands: ast.expr) -> ast.Call:
    function = ast.Attribute(ast.Name(SWITCH_NAME, ast.Load()), method, ast.Load())
    return ast.Call(function, [ast.Constant(site), *operands], [])


def _joined(kind: ast.boolop, operands: list[ast.expr]) -> ast.expr:
    return ast.BoolOp(kind, operands) if len(operands) > 1 else operands[0]


def _unchanged(value: object) -> object:
    return value


def _unless_neutral(neutral: bool, value: object) -> object:
    """Returns something other than `value`, unless that cannot affect its `and` or `or`."""
    return value if value is neutral else object()


def _omit(extreme: Function, omitted: slice, *operands: object, **options: object) -> object:
    kept = list(operands)
    del kept[omitted]
    return extreme(kept, **options)
