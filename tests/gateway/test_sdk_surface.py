"""Every endpoint, tool and place for a tool in the pinned SDKs is bounded, free or refused.

After upgrading an SDK, decide what each new one is, and list it in `sdk_surface.toml`.
"""

import copy
import sys
from typing import Literal

import pytest
from typing_extensions import TypedDict

from support.gateway.sdk_surface import Places
from support.gateway.surface_check import LISTED, disagreements, read_surface

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]


@pytest.fixture(scope="module")
def surface():
    return read_surface(sys.executable)


def test_the_gateway_has_classified_all_of_the_sdks(surface):
    assert list(disagreements(surface)) == []
    for provider, endpoints in surface.items():
        listed = LISTED[provider]
        assert {*listed["endpoints"]["bounded"], *listed["endpoints"]["free"]} <= endpoints.keys()
        places = {place: tools for found in endpoints.values() for place, tools in found.items()}
        assert {*listed["tools"]["bounded"]} <= {
            tool for tools in places.values() for tool in tools
        }
        assert len(places.keys() & listed["places"]["definitions"]) >= 3


@pytest.mark.parametrize(
    ("endpoint", "places", "text"),
    [
        ("POST /messages/drafts", {}, "listed as None, but refused"),
        ("POST /messages", {"tools[]": ["computer_hosted_20270101"]}, "listed as None, but free"),
        ("POST /messages", {"system[]<text>.tool": ["custom"]}, "the place is not listed"),
    ],
)
def test_a_new_endpoint_tool_or_place_is_noticed(surface, endpoint, places, text):
    changed = copy.deepcopy(surface)
    changed["anthropic"].setdefault(endpoint, {}).update(places)
    [found] = disagreements(changed)
    assert text in found


class Search(TypedDict):
    type: Literal["search"]


class Note(TypedDict):
    type: Literal["note"]
    extras: list[Search]
    text: str


class Request(TypedDict):
    notes: list[Note]
    temperature: float
    tools: list[Search]


def test_a_place_is_found_under_any_name_and_other_fields_are_not():
    assert Places([Request]).found == {"notes[]<note>.extras[]": {"search"}, "tools[]": {"search"}}
