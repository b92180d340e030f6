"""Renders public functions and classes as stubs: signatures and docstrings without bodies.

Stubs come from the source text, because run-time introspection loses attribute docstrings and
formats annotations differently in each Python version.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
import subprocess
from typing import TYPE_CHECKING, Final

from ruff import find_ruff_bin

from docgen import REPOSITORY

if TYPE_CHECKING:
    from collections.abc import Iterator

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


def python_api(*names: str) -> Iterator[str]:
    """Yields a heading and a stub for each dotted name."""
    for name in names:
        (definition,) = ast.parse(inspect.getsource(pkgutil.resolve_name(name))).body
        yield from (f"### {name}", "", "```python", *_format(_stub(definition)), "```", "")


def _stub(node: ast.stmt) -> ast.stmt:
    """Removes function bodies and private members from a definition."""
    if isinstance(node, _FUNCTIONS):
        node.body = node.body[:1] if ast.get_docstring(node) else [ast.Expr(ast.Constant(...))]
    elif isinstance(node, ast.ClassDef):
        node.body = [_stub(member) for member in _public_members(node)]
    return node


def _public_members(definition: ast.ClassDef) -> Iterator[ast.stmt]:
    """Yields a class's docstring, constructor, public members and attribute docstrings."""
    is_public = True
    for member in definition.body:
        match member:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.AnnAssign(target=ast.Name(id=name))
                | ast.Assign(targets=[ast.Name(id=name)])
            ):
                is_public = name == "__init__" or not name.startswith("_")
            case ast.Expr(value=ast.Constant(value=str(text))) if member is not definition.body[0]:
                # `ast.unparse` would escape the line breaks of an attribute docstring.
                member.value = ast.Name(f'"""{text}"""')
        if is_public:
            yield member


def _format(definition: ast.stmt) -> list[str]:
    """Returns the source lines of a definition, wrapped by ruff."""
    return subprocess.run(
        [find_ruff_bin(), "format", "--stdin-filename", "stub.pyi"],
        input=ast.unparse(definition),
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
        encoding="utf-8",
        check=True,
    ).stdout.splitlines()
