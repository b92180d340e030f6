"""Assigns every test to one tier: `make test`, the rest of CI, or a shard of `make test-full`.

A test without the `slow` marker runs in `make test`. A slow test runs in the earliest tier that one
of its `tier` markers names, or else in the shard of its directory, which `shards.toml` gives:

    @pytest.mark.tier("test", cases=["node"])  # Only the case with this ID.
    @pytest.mark.tier("ci")  # All other cases.
    def test_limit_holds(mode): ...

    pytestmark = [pytest.mark.slow, pytest.mark.tier("15")]  # Not the directory's shard.

Spell the tier as a literal, because a run imports only the files whose text can select it. Nothing
else has a say, so a commit selects the same tests on every machine.
"""
