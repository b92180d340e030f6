"""Lists the endpoints, tools and places for tools in the installed SDKs of three providers.

It prints JSON, and imports nothing from Maxwell, so that it runs in any environment with the SDKs.
A place is written like `input[]<additional_tools>.tools[]`, where `<...>` is an object's `type`.
"""

import ast
import collections.abc
import importlib
import json
import pkgutil
import re
import sys
import tomllib
import typing
from functools import cache
from pathlib import Path

import typing_extensions

VERBS = {
    "_delete": "DELETE",
    "_get": "GET",
    "_get_api_list": "GET",
    "_patch": "PATCH",
    "_post": "POST",
    "_put": "PUT",
}
GOOGLE_COLLECTIONS = {
    "caches": "cachedContents",
    "documents": "fileSearchStores/ID/documents",
    "file_search_stores": "fileSearchStores",
    "tunings": "tunedModels",
}
"""The collection of a `{name}` in a module of Google's SDK, unless it has the module's name."""
GOOGLE_REQUESTS = {
    "POST /decisions": ["google.genai._gaos.types.decisions:CreateDecisionRequestParam"],
    "POST /interactions": ["google.genai._gaos.types.interactions:CreateModelInteractionParam"],
    "POST /models/ID:generateContent": ["google.genai.types:_GenerateContentParametersDict"],
}
GOOGLE_PARTS = re.compile(
    r"^(?:contents|parts|config\.system_instruction)(?:\[\])*(?:\.parts\[\])?"
)
"""Matches the short forms in which Google's SDK accepts the parts of a message."""
MAY_HOLD_TOOL = re.compile(r"tool|definition|function|server|plugin|skill|search|connector")
LISTS = (list, collections.abc.Iterable, collections.abc.Sequence)


def source_files(package, *parts):
    """Yields the name and syntax tree of each module in a directory of a package."""
    top = Path(importlib.import_module(package).__file__).parent
    for path in sorted(top.glob("/".join(parts))):
        name = ".".join([package, *path.relative_to(top).with_suffix("").parts])
        yield name, ast.parse(path.read_text())


def functions(tree):
    """Yields the synchronous functions with their names. The asynchronous ones repeat them."""
    for top in tree.body:
        is_class = isinstance(top, ast.ClassDef)
        for node in top.body if is_class else [top]:
            if isinstance(node, ast.FunctionDef) and not top.name.startswith("Async"):
                yield f"{top.name}.{node.name}" if is_class else node.name, node


def calls(node):
    return (inner for inner in ast.walk(node) if isinstance(inner, ast.Call))


def first_text(node):
    texts = (inner.value for inner in ast.walk(node) if isinstance(inner, ast.Constant))
    return next((text for text in texts if isinstance(text, str)), "")


def endpoint(method, template):
    path = re.sub(r"\{+api_version\}+", "v1beta", template.partition("?")[0])
    path = "/" + re.sub(r"\{\w+\}", "ID", path).lstrip("/")
    return f"{method.upper()} {re.sub(r'^/v1(beta)?/', '/', path)}"


def generated_endpoints(package):
    """Returns the endpoints of OpenAI's or Anthropic's SDK, with the methods that call each."""
    found = collections.defaultdict(list)
    for module, tree in source_files(package, "resources", "**", "*.py"):
        for name, function in functions(tree):
            for call in calls(function):
                verb = VERBS.get(getattr(call.func, "attr", ""))
                if verb and call.args and (template := first_text(call.args[0])):
                    found[endpoint(verb, template)].append(f"{module}:{name}")
    return found


def google_endpoints():
    found = set()
    for _, tree in source_files("google.genai", "_gaos", "*.py"):
        for call in calls(tree):
            options = {one.arg: first_text(one.value) for one in call.keywords}
            if options.get("method") and options.get("path"):
                found.add(endpoint(options["method"], options["path"]))
    for module, tree in source_files("google.genai", "[a-z]*.py"):
        stem = module.rpartition(".")[2]
        collection = GOOGLE_COLLECTIONS.get(stem, stem)
        for _, function in functions(tree):
            found |= google_function_endpoints(function, collection)
    return {name: GOOGLE_REQUESTS.get(name, []) for name in found}


def google_function_endpoints(function, collection):
    """Pairs the paths that a function assigns with the methods that it sends."""
    templates = {
        first_text(node.value)
        for node in ast.walk(function)
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "path"
    }
    methods = {
        first_text(call.args[0])
        for call in calls(function)
        if getattr(call.func, "attr", "") in ("request", "request_streamed") and call.args
    }
    paths = set()
    for template in templates - {"", "?", "?filter="}:
        path = template.replace("{models_url}", "models").replace("{model}", "models/ID")
        paths.add(re.sub(r"^\{\w+\}", f"{collection}/ID", path))
    return {endpoint(method, path) for method in methods for path in paths}


def unwrapped(annotation):
    wrappers = (typing.Annotated, typing_extensions.NotRequired, typing_extensions.Required)
    while True:
        if hasattr(annotation, "__value__"):
            annotation = annotation.__value__
        elif typing.get_origin(annotation) in wrappers:
            annotation = typing.get_args(annotation)[0]
        else:
            return annotation


def literals(annotation):
    annotation = unwrapped(annotation)
    if typing.get_origin(annotation) is typing.Literal:
        return list(typing.get_args(annotation))
    return [value for inner in typing.get_args(annotation) for value in literals(inner)]


def objects(annotation, suffix=""):
    """Yields the object types that a field can hold, each with `[]` for the lists around it."""
    annotation = unwrapped(annotation)
    if typing_extensions.is_typeddict(annotation):
        yield suffix, annotation
    elif (origin := typing.get_origin(annotation)) is not typing.Literal:
        for inner in typing.get_args(annotation):
            yield from objects(inner, suffix + "[]" * (origin in LISTS))


@cache
def fields(object_type):
    """Returns the fields of an object type, or the parameters of a method."""
    return typing_extensions.get_type_hints(object_type, include_extras=True)


def kinds(object_type):
    return literals(fields(object_type).get("type"))


def tools_of(request):
    """Returns the kinds of each type in a request's `tools`. Gemini's older API has keys."""
    if config := fields(request).get("config"):
        _, request = next(objects(config))
    types = [one for _, one in objects(fields(request).get("tools"))]
    return {one: kinds(one) or list(fields(one)) for one in types}


class Places:
    """Collects each place that takes a tool's type, or whose name suggests that it may."""

    def __init__(self, requests):
        self._tools = {
            one: names for request in requests for one, names in tools_of(request).items()
        }
        self._tool_kinds = {kind for names in self._tools.values() for kind in names}
        self.found = collections.defaultdict(set)
        for request in requests:
            self._walk(request, "", (), is_in_tool=False)

    def _walk(self, object_type, path, outer, *, is_in_tool):
        for name, annotation in fields(object_type).items():
            is_suspect = name == "tools" if is_in_tool else MAY_HOLD_TOOL.search(name)
            for suffix, inner in objects(annotation):
                place = GOOGLE_PARTS.sub("parts[]", f"{path}.{name}{suffix}".lstrip("."))
                names = self._tools.get(inner) or kinds(inner)
                is_tool = inner in self._tools or bool(is_suspect and self._tool_kinds & {*names})
                if is_tool or (is_suspect and not is_in_tool):
                    self.found[place].update(names)
                label = f"<{kinds(inner)[0]}>" if kinds(inner) else ""
                if inner not in outer:
                    # What a tool holds is the same in every place.
                    start = label if is_tool else place + label
                    self._walk(inner, start, (*outer, inner), is_in_tool=is_in_tool or is_tool)


def surface(billed):
    """Returns the places by provider and endpoint. Only `billed` endpoints' requests are read."""
    providers = {
        "anthropic": generated_endpoints("anthropic"),
        "gemini": google_endpoints(),
        "openai": generated_endpoints("openai"),
    }
    found = {provider: {} for provider in providers}
    for provider, endpoints in providers.items():
        for name, types in endpoints.items():
            requests = list(map(pkgutil.resolve_name, types)) if name in billed[provider] else []
            places = Places(requests).found
            found[provider][name] = {place: sorted(names) for place, names in places.items()}
    return found


if __name__ == "__main__":
    listed = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
    billed = {provider: listed[provider]["endpoints"]["bounded"] for provider in listed}
    json.dump(surface(billed), sys.stdout)
