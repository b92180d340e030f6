"""Shows what judged batches solve for their cost, their shares, and why they wait."""

from msgspec.structs import replace

from maxwell.batch.views.shares import OVERRIDE_HINT, share_lines, share_table
from maxwell.records.batch_holds import HOLD_REASONS
from maxwell.records.batch_standing import Standing
from support.batch.sample_status import batch
from support.views.sample_job import JOB

KJ = 10**9
AHEAD = Standing(
    resource="model_power", weight_ppm=10**6, share_ppm=888_888, rivals=2, solved=45, used=10 * KJ
)
BEHIND = replace(AHEAD, weight_ppm=62_500, share_ppm=55_555, solved=1, used=16 * KJ, leader="cheap")


def judged(name, standing=None, **fields):
    status = batch(has_judge=True, standing=standing)
    terms = {"results": 5, "used_uj": 2 * KJ, "call_wait": None, "reason": None} | fields
    return replace(status, name=name, **terms)


def test_table_names_the_leader_and_the_override_at_80_columns():
    listed = [judged("dear", BEHIND), JOB, judged("loop", replace(BEHIND, solved=0))]
    listed += [judged("cheap", AHEAD), judged("bidder"), batch(), judged("old", outcome="finished")]
    assert share_table(listed, 80) == [
        "judged batch   solved/J  share  why it waits",
        "cheap           0.00450   89 %  –",
        "dear          0.0000625  5.6 %  yields to cheap",
        "loop                  0  5.6 %  yields to cheap",
        "bidder          0.00250      –  –",
        "dear and loop yield model power to cheap, which solves more per joule",
        "to override that, submit the batch with --bid or --urgency, or set",
        'verdict_weights = "off" under [node]',
    ]


def test_why_gives_the_figures_that_decide():
    assert share_lines(judged("dear", BEHIND)) == [
        "results per joule: 0.0000625 (1 solved for 16.0 kJ)",
        "share of model power: 5.6 %, among 3 judged batches",
        "its tasks wait because it yields model power to cheap, which solves more per joule",
        OVERRIDE_HINT,
    ]
    assert len(share_lines(judged("cheap", AHEAD))) == 2


def test_dollars_are_shown_when_they_decide():
    status = judged("dear", replace(BEHIND, resource="dollars", solved=5, used=250_000))
    per_joule, per_dollar, share, reason, _ = share_lines(status)
    assert per_joule == "results per joule: 0.00250 (5 solved for 2.00 kJ)"
    assert per_dollar == "results per dollar: 20.0 (5 solved for 0.25 USD)"
    assert share.startswith("share of today's dollars: 5.6 %")
    assert reason.endswith("which solves more per dollar")
    titles, row, *_ = share_table([status], 80)
    assert (titles.split()[2:5], row.split()[1:3]) == (
        ["solved/J", "solved/USD", "share"],
        ["0.00250", "20.0"],
    )


def test_shares_of_different_resources_are_named():
    listed = [judged("cheap", replace(AHEAD, resource="cpu")), judged("dear", BEHIND)]
    _, cheap, dear, *_ = share_table(listed, 80)
    assert "89 % of CPU time" in cheap
    assert cheap.split()[1] == "0.00250"  # With its model calls, like the other row.
    assert dear.endswith("5.6 % of model power  yields to cheap")


def test_batch_that_runs_alone_shows_no_share():
    assert share_lines(judged("alone")) == ["results per joule: 0.00250"]
    assert share_table([judged("alone")], 80) == [
        "judged batch  solved/J",
        "alone          0.00250",
    ]
    assert share_table([judged("new", results=0, used_uj=0, energy_uj=0)], 80)[1].endswith("–")
    assert share_table([JOB, batch()], 80) == []


def test_leader_of_another_payer_has_no_name():
    status = judged("dear", replace(BEHIND, leader=""))
    assert "to another payer's batch, which" in share_lines(status)[2]
    assert share_table([status], 80)[1].endswith("yields to another payer's batch")


def test_long_names_and_many_batches_fit():
    leader = "a-leader-with-a-very-long-name-indeed"
    standing = replace(BEHIND, leader=leader, resource="dollars")
    listed = [judged(f"{'x' * 40}{number}", standing) for number in range(100)]
    ahead = replace(AHEAD, resource="dollars")
    listed.append(judged(leader, ahead, reason=HOLD_REASONS["provider"]))
    lines = share_table(listed, 80, rows_max=6)
    assert max(map(len, lines)) <= 80
    assert lines[1].startswith("a-leader")
    assert lines[1].endswith("…")
    assert lines[7] == "and 95 more"
    assert f"2 more yield today's dollars to {leader}," in " ".join(lines[8:])


def test_names_of_a_grant_are_unambiguous():
    """The API removes only a whole suffix from its responses to the holder."""
    suffix = "@0123456789abcdef"
    status = judged(
        "dear", replace(BEHIND, leader=f"cheap{suffix}"), qualified_name=f"dear{suffix}"
    )
    assert f"to cheap{suffix}, which" in share_lines(status)[2]
    row = share_table([status], 80)[1]
    assert row.startswith("dear@01234567 ")
    assert row.endswith("yields to cheap@01234567")
