"""Requests for hosted tools, and the check of their bills."""

CLAUDE_SEARCH = {"type": "web_search_20250305", "name": "web_search", "max_uses": 8}
QUESTION = [{"role": "user", "content": "Tide times?"}]


def assert_exact(s):
    """Each call is billed as invoiced, and reserved at least that."""
    invoiced = [line.cost_microusd for line in s.invoice.lines]
    assert [record.used.cost_microusd for record in s.records()] == invoiced
    reserved = [step.amount.cost_microusd for step in s.steps if step.step == "reserved"]
    assert all(most >= cost > 0 for most, cost in zip(reserved, invoiced, strict=True))
