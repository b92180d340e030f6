"""Finds the paths that Python code builds for each task, such as `OUT / (name + ".txt")`.

Each unknown part becomes a field, so that this gives `out/{name}.txt` after `OUT = Path("out")`.
"""

from __future__ import annotations

import ast
import os
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

_FIELD: Final = re.compile(r"\{[^{}]*\}")
_PATH: Final = re.compile(r"[\w./*-]*\w[\w./*-]*")
"""With `*` for each field."""
_LENGTH_MAX: Final = 255
_PARTS_MAX: Final = 40
"""Variables can refer to each other, and sums can be long."""


class PathBuilder:
    """Evaluates the expressions of one module, as far as their text allows."""

    def __init__(self, assignments: Iterable[ast.Assign]) -> None:
        self._values: dict[str, ast.expr | None] = {}
        """None for a variable that has several values."""
        self._parts_left = 0
        for one in assignments:
            for name in (target.id for target in one.targets if isinstance(target, ast.Name)):
                self._values[name] = None if name in self._values else one.value

    def path(self, node: ast.expr) -> str:
        """Returns "" unless an expression looks like a path with known and unknown parts."""
        self._parts_left = _PARTS_MAX
        text = self._text(node)
        if self._parts_left <= 0 or len(text) > _LENGTH_MAX:
            return ""
        outline = _FIELD.sub("*", text)
        return text if outline != text and _PATH.fullmatch(outline) else ""

    def _text(self, node: ast.expr) -> str:
        self._parts_left -= 1
        if self._parts_left <= 0:
            return ""
        match node:
            case ast.Constant(value=str(text)):
                return text
            case ast.JoinedStr(values=parts):
                return "".join(map(self._text, parts))
            case ast.FormattedValue(value=value) | ast.Call(func=ast.Name(id="str"), args=[value]):
                return self._text(value)
            case ast.BinOp(op=ast.Add()):
                return self._text(node.left) + self._text(node.right)
            case ast.BinOp(op=ast.Div()):
                return os.path.join(self._text(node.left), self._text(node.right))
            case ast.Call(args=[_, *_]) if is_join(node):
                return os.path.join("", *map(self._text, node.args))
            case ast.Name(id=name) if value := self._values.get(name):
                return self._text(value)
            case _:
                return "{" + " ".join(_words(node)) + "}"


def is_join(node: ast.AST) -> bool:
    """Returns whether an expression may put a path together."""
    match node:
        case ast.JoinedStr() | ast.BinOp(op=ast.Add() | ast.Div()):
            return True
        case ast.Call(func=ast.Attribute(value=ast.Attribute(attr="path"), attr="join")):
            return True
        case ast.Call(func=ast.Name(id="Path") | ast.Attribute(attr="Path")):
            return True
        case _:
            return False


def _words(node: ast.expr) -> list[str]:
    """Returns the last name in an expression, which may be a column's, as in `row["id"]`."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return [name]
        case ast.Subscript(slice=ast.Constant(value=str(name))):
            return re.findall(r"\w+", name)
        case _:
            return []
