"""Generated names are unique and never exceed the length limit."""

from __future__ import annotations

import pytest

from maxwell.config.table_reader import NAME_PATTERN
from maxwell.node import name_generator
from maxwell.node.name_generator import NameGenerator


@pytest.mark.parametrize("stem", [*("a" * n for n in (1, 61, 62, 63, 64, 65)), "a" * 62 + "-2"])
def test_names_are_unique_and_valid(stem: str) -> None:
    generator, used = NameGenerator(), set[str]()
    for _ in range(1_001):
        used.add(generator.unique(stem, used))
    assert len(used) == 1_001
    assert all(NAME_PATTERN.fullmatch(name) for name in used)


def test_numbering_skips_used_names_and_continues_across_calls() -> None:
    generator = NameGenerator()
    assert generator.unique("job", {"job"}, {"job-2"}) == "job-3"
    assert generator.unique("job", {"job"}) == "job-4"
    assert generator.unique("job") == "job"


def test_least_recently_numbered_stem_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_generator, "STEMS_MAX", 2)
    generator = NameGenerator()
    names = [generator.unique(stem, {stem}) for stem in "abacab"]
    assert names == ["a-2", "b-2", "a-3", "c-2", "a-4", "b-2"]
