"""Compares the CLI, the HTTP API and the Python API with a release's `surface.json`."""

import contextlib
import enum
import inspect
import io
import pkgutil
import re
from unittest import mock

import click

from maxwell.cli import main

QUANTITY = re.compile(r"\d+(?:\.\d+)? ?(?:[kM]?J|[KMG]i?B|min|s|%)?(?!\w)")


def root_command():
    """Finds the root command through the entry point, wherever it is defined."""
    with (
        mock.patch.object(
            click.Context, "__init__", autospec=True, side_effect=click.Context.__init__
        ) as made,
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.suppress(SystemExit),
    ):
        main(["--help"])
    return made.call_args_list[0].args[0].command


def describe_command(command):
    options = [p for p in command.params if isinstance(p, click.Option)]
    return {
        "flags": {
            word: "flag" if p.is_flag or p.count else "value"
            for p in options
            for word in p.opts + p.secondary_opts
        },
        "choices": {
            word: sorted(map(str, p.type.choices))
            for p in options
            if isinstance(p.type, click.Choice)
            for word in p.opts
        },
        "arguments": [p.name + "..." * (p.nargs < 0) for p in command.params if p not in options],
        "required": sum(p.required for p in command.params),
    }


def find_command(root, name):
    """Returns the command, even if it is hidden, or None."""
    command = root
    for word in name.split()[1:]:
        if not isinstance(command, click.Group):
            return None
        command = command.get_command(click.Context(command), word)
    return command


def cli_losses(old):
    root = root_command()
    for name, was in old.items():
        command = find_command(root, name)
        if command is None:
            yield name
            continue
        now = describe_command(command)
        yield from (
            f"{name} {flag}"
            for flag, kind in was["flags"].items()
            if now["flags"].get(flag) != kind
        )
        yield from (
            f"{name} {flag} {c}"
            for flag, cs in was["choices"].items()
            for c in cs
            if c not in now["choices"].get(flag, cs)
        )
        before, after = (
            99 if any("..." in a for a in d["arguments"]) else len(d["arguments"])
            for d in (was, now)
        )
        if after < before or now["required"] > was["required"]:
            yield f"{name}: arguments"


def option_changes(option, was):
    """Yields the properties of an option that changed in a way that can break a command line."""
    stated = re.search(r"default: (.*)", option.help or "", re.IGNORECASE | re.DOTALL)
    text = option.show_default if isinstance(option.show_default, str) else stated and stated[1]
    shown = {quantity.replace(" ", "") for quantity in QUANTITY.findall(text or "")}
    if was.get("default", option.default) != option.default:
        yield "default"
    if not set(was.get("stated", ())) <= {*shown, str(option.default)}:
        yield "documented default"
    low, high = (getattr(option.type, bound, None) for bound in ("min", "max"))
    if low is not None and low > was.get("min", low):
        yield "minimum"
    if high is not None and high < was.get("max", high):
        yield "maximum"
    if was.get("repeats") and not option.multiple:
        yield "repeats"


def option_losses(old):
    """Compares defaults, ranges and repeatability. `cli_losses` reports missing options."""
    root = root_command()
    for name, options in old.items():
        for option in getattr(find_command(root, name), "params", ()):
            for flag in options.keys() & set(option.opts):
                yield from (f"{name} {flag}: {c}" for c in option_changes(option, options[flag]))


def describe_metrics(text):
    """Returns `NAME TYPE` for each metric, and `NAME{LABEL}` for each label."""
    found = set(re.findall(r"^# TYPE (\S+ \S+)", text, re.MULTILINE))
    for name, labels in re.findall(r"^(\w+)\{(.*)\} ", text, re.MULTILINE):
        found |= {f"{name}{{{label}}}" for label in re.findall(r'(\w+)="(?:\\.|[^"\\])*"', labels)}
    return found


def describe_http(document):
    def fields(node, prefix="", seen=()):
        if isinstance(node, list):
            for item in node:
                yield from fields(item, prefix, seen)
        elif isinstance(node, dict):
            for key, value in node.items():
                if key == "$ref" and value not in seen:
                    target = document
                    for step in value.split("/")[1:]:
                        target = target[step]
                    yield from fields(target, prefix, (*seen, value))
                elif key == "properties":
                    for name, inner in value.items():
                        yield prefix + name
                        yield from fields(inner, f"{prefix}{name}.", seen)
                else:
                    yield from fields(value, prefix, seen)

    return {
        f"{method.upper()} {path}": {
            "query": sorted(p["name"] for p in route.get("parameters", ()) if p["in"] == "query"),
            "request": sorted(set(fields(route.get("requestBody")))),
            "response": sorted(
                set(fields([r for status, r in route["responses"].items() if status[0] == "2"]))
            ),
        }
        for path, methods in document["paths"].items()
        for method, route in methods.items()
        if "responses" in route
    }


def http_losses(old, document):
    now = describe_http(document)
    for route, was in old.items():
        if route not in now:
            yield route
        else:
            yield from (
                f"{route} {part} {n}"
                for part, names in was.items()
                for n in names
                if n not in now[route][part]
            )


def parameters(thing):
    """Returns `a`, `a=` (optional), `:a` (keyword only), `*a`, `**a`; None if not callable."""
    if not (inspect.isroutine(thing) or inspect.isclass(thing)) or isinstance(thing, enum.EnumMeta):
        return None
    try:
        found = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError, NameError):
        return None
    marks = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**", "KEYWORD_ONLY": ":"}
    return [
        marks.get(p.kind.name, "") + p.name + "=" * (p.default is not p.empty)
        for p in found
        if p.name[0] != "_" and p.name != "self"
    ]


def describe_name(name):
    thing = pkgutil.resolve_name(name)
    found = {"": parameters(thing)}
    for base in thing.__mro__ if inspect.isclass(thing) else ():
        if base.__module__.startswith("maxwell"):
            for member in sorted({*vars(base), *inspect.get_annotations(base)}):
                if member[0] != "_":
                    found[member] = parameters(getattr(thing, member, None))
    return found


def accepts(was, now):
    """Whether every call that fitted the old parameters fits the new ones."""

    def positional(names):
        return [n.rstrip("=") for n in names if n[0] not in ":*"]

    def required(names):
        return {n.lstrip(":") for n in names if n[0] != "*" and n[-1] != "="}

    named = {n.strip(":=") for n in now}
    takes_any = any(n.startswith("**") for n in now)
    return (
        positional(now)[: len(positional(was))] == positional(was)
        and required(now) <= required(was)
        and (takes_any or all(n.strip(":=") in named for n in was if n[0] == ":"))
    )


def python_losses(old):
    for name, was in old.items():
        try:
            now = describe_name(name)
        except (ImportError, AttributeError):
            yield name
            continue
        for member, names in was.items():
            if member not in now or (names is not None and not accepts(names, now[member] or [])):
                yield f"{name}.{member}".rstrip(".")
