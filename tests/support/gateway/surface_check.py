"""Compares the output of `sdk_surface.py` with `sdk_surface.toml`, and that with the gateway."""

import json
import re
import subprocess
import tomllib
from pathlib import Path

from maxwell.gateway.worker.parsing.request_history import EncodedHistory
from maxwell.gateway.worker.parsing.settings_cache import SettingsCache
from maxwell.gateway.worker.serving.routes import find_route

SCRIPT = Path(__file__).with_name("sdk_surface.py")
LISTED = tomllib.loads(SCRIPT.with_suffix(".toml").read_text())
MODELS = {"anthropic": "claude-opus-5-5", "gemini": "gemini-2.5-flash", "openai": "gpt-5"}
STEP = re.compile(r"(\w+)(\[\])?(?:<(\w+)>)?")


def read_surface(python):
    return json.loads(subprocess.check_output([python, "-I", SCRIPT]))


def listed_as(provider, section, *names):
    groups = LISTED[provider][section].items()
    return next((group for name in names for group, listed in groups if name in listed), None)


def route_of(provider, endpoint):
    method, path = endpoint.split()
    version = "/v1beta" if provider == "gemini" else "/v1"
    path = path if path.startswith("/upload/") else version + path
    path = path.replace("/models/ID", f"/models/{MODELS[provider]}")
    return find_route(method, f"/{provider}{path}", is_confined=False)


def request_with(place, value):
    """Returns the fields of a request that has a value in a place."""
    place = place.removeprefix("config.")
    for name, is_list, kind in reversed(
        STEP.findall(f"tools[]{place}" if place[0] == "<" else place)
    ):
        value = {"type": kind, **value} if kind else value
        value = {name: [value] if is_list else value}
    return value


def treatment(provider, endpoint, fields):
    """Parses a request as a worker does, and returns how a hard limit treats its tools."""
    route = route_of(provider, endpoint)
    data = json.dumps({"model": MODELS[provider], "store": False, **fields}).encode()
    history = EncodedHistory.find(data, route.api.history_key, route.api.notable_words)
    request = SettingsCache().parse(route.api, data, route.model, history)
    return "refused" if request.unbounded else "bounded" if request.has_searches else "free"


def disagreements(surface):
    """Yields what is not classified, or is treated differently by the gateway."""
    for provider, endpoints in surface.items():
        for endpoint, places in endpoints.items():
            route = route_of(provider, endpoint)
            actual = "bounded" if route.api else "free" if route.is_free else "refused"
            collection = re.split("[/:]", endpoint)[1]
            listed = listed_as(provider, "endpoints", endpoint, collection)
            if listed != actual:
                yield f"{provider} {endpoint}: listed as {listed}, but {actual}"
            for place, tools in places.items():
                for text in place_disagreements(provider, endpoint, place, tools):
                    yield f"{provider} {endpoint}, {place}: {text}"


def place_disagreements(provider, endpoint, place, tools):
    holds = listed_as(provider, "places", place)
    if holds is None:
        yield "the place is not listed"
    elif (
        holds == "features" and treatment(provider, endpoint, request_with(place, {})) != "refused"
    ):
        yield "the feature is not refused"
    for tool in tools if holds == "definitions" else ():
        is_key = endpoint.endswith(":generateContent")
        definition = {tool: {}} if is_key else {"type": tool, "max_uses": 1}
        actual = treatment(provider, endpoint, request_with(place, definition))
        listed = listed_as(provider, "tools", tool)
        is_stricter = (listed, actual) == ("bounded", "refused") and not place.startswith("tools")
        if listed != actual and not is_stricter:
            yield f"{tool} is listed as {listed}, but {actual}"
