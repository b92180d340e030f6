"""Pins the tables and row types of the state database to its schema version."""

import ast
import hashlib
import importlib
from pathlib import Path

import msgspec
from msgspec import inspect

import maxwell
from maxwell.records.api.database_version import DATABASE_VERSION

FINGERPRINTS = {
    2: "3d87447f013de642",
    3: "eac2f1cf242c8fa8",
    4: "c9c831a6ab405036",
    5: "8e00b95015359424",
    6: "1c39fa950e1905a3",
    7: "d58d172a45cf5de8",
}
"""Never change the entry of a released version. Version 1 had several schemas."""


def describe(kind, parents=()):
    """Returns the encoded shape of a type. Python names and the order of JSON keys are omitted."""
    if isinstance(kind, inspect.Metadata):
        return describe(kind.type, parents)
    if isinstance(kind, inspect.EnumType):
        return sorted(repr(member.value) for member in kind.cls)
    if isinstance(kind, inspect.LiteralType):
        return sorted(map(repr, kind.values))
    if isinstance(kind, inspect.UnionType):
        return sorted(repr(describe(member, parents)) for member in kind.types)
    if hasattr(kind, "fields"):
        return describe_record(kind, parents)
    inner = [getattr(kind, name, None) for name in ("key_type", "value_type", "item_type")]
    inner += getattr(kind, "item_types", ())
    return [type(kind).__name__, *(describe(item, parents) for item in inner if item is not None)]


def describe_record(kind, parents):
    if kind.cls in parents:
        return parents.index(kind.cls)
    config = getattr(kind.cls, "__struct_config__", None)
    fields = []
    for field in kind.fields:
        fields.append(
            [field.encode_name, field.required, describe(field.type, (*parents, kind.cls))]
        )
        if config and config.omit_defaults and field.default is not msgspec.NODEFAULT:
            # An omitted default is part of the stored value.
            fields[-1].append(msgspec.json.encode(field.default, enc_hook=str).decode())
    is_array = isinstance(kind, inspect.NamedTupleType) or bool(config and config.array_like)
    return [is_array, config and config.tag, fields if is_array else sorted(fields)]


def tables():
    """Returns the row type of each table, from the calls of `Store.table` in the source."""
    found = {}
    root = Path(maxwell.__file__).parent
    for path in sorted(root.rglob("*.py")):
        if ".table(" not in (source := path.read_text()):
            continue
        name = ".".join(path.relative_to(root.parent).with_suffix("").parts)
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "table":
                scope = vars(importlib.import_module(name))
                table, kind = (eval(ast.unparse(argument), scope) for argument in node.args)
                assert found.setdefault(table, kind) == kind, f"{table} has two row types"
    return found


def fingerprint(kinds):
    shapes = [(name, describe(inspect.type_info(kinds[name]))) for name in sorted(kinds)]
    return hashlib.sha256(repr(shapes).encode()).hexdigest()[:16]


def test_schema_changes_only_with_its_version():
    kinds = tables()
    assert {"balances", "processes", "progress", "usage", "outbox", "reward_jobs"} <= kinds.keys()
    assert max(FINGERPRINTS) == DATABASE_VERSION
    assert fingerprint(kinds) == FINGERPRINTS[DATABASE_VERSION], (
        "the stored schema changed: raise DATABASE_VERSION, add a migration, add the new "
        "fingerprint to FINGERPRINTS and name the version in CHANGELOG.md"
    )


def test_fingerprint_detects_changes_to_stored_rows_only():
    def schema(*fields, name="Inner", table="rows", **options):
        inner = msgspec.defstruct(name, fields, **options)
        return fingerprint({table: msgspec.defstruct("Row", [("inner", list[inner] | None)])})

    a, b = ("a", int), ("b", int)
    assert schema(a, b) == schema(b, a, name="Renamed")
    changed = [
        schema(a),
        schema(a, b),
        schema(a, table="other"),
        schema(("a", str)),
        schema(a, rename={"a": "c"}),
        schema(a, b, array_like=True),
        schema(b, a, array_like=True),
        schema(("a", int, 1), omit_defaults=True),
        schema(("a", int, 2), omit_defaults=True),
    ]
    assert len(set(changed)) == len(changed)
