"""Clones that share Cargo's target directory compile exactly the sources that differ."""

import os

import pytest

from share_target_dir import share

BUILT_NS = 10**18
"""A time long ago, before which the first clone's sources were written."""


@pytest.fixture
def target(tmp_path):
    share(tmp_path / "first", tmp_path / "target")
    share(make_clone(tmp_path / "first", same="a", changed="b"), tmp_path / "target")
    return tmp_path / "target"


def make_clone(clone, time_ns=BUILT_NS - 1, **sources):
    (clone / "crates").mkdir(parents=True, exist_ok=True)
    for name, text in sources.items():
        (clone / f"crates/{name}.rs").write_text(text)
        os.utime(clone / f"crates/{name}.rs", ns=(time_ns, time_ns))
    return clone


def stale(clone, target):
    share(clone, target)
    return {path.stem for path in clone.glob("crates/*") if path.stat().st_mtime_ns > BUILT_NS}


@pytest.mark.parametrize("time_ns", [1, BUILT_NS + 1])
def test_only_different_files_are_stale(tmp_path, target, time_ns):
    second = make_clone(tmp_path / "second", time_ns, same="a", changed="c", new="d")
    assert stale(second, target) == {"changed", "new"}
    assert stale(tmp_path / "first", target) == {"changed"}


def test_new_clone_at_the_same_path_is_compared_too(tmp_path, target):
    clone = make_clone(tmp_path / "first", BUILT_NS + 1, same="a", changed="c")
    assert stale(clone, target) == {"changed"}


def test_build_by_an_earlier_release_makes_everything_stale(tmp_path, target):
    (target / "last-clone").write_text("/elsewhere\n")
    assert stale(tmp_path / "first", target) == {"same", "changed"}
