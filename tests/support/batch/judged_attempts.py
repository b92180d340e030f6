"""Outcomes of judged attempts, and the steps that feed them to the batch core."""

from msgspec.structs import replace

from maxwell.records.judging import CLEAN_EXIT, Judging
from support.batch.driver import SOLVED

DECLINED = replace(SOLVED, exit_code=75)


def judged(code, output="", answer=""):
    """Returns the status of a job whose command succeeded, and whose judge exited with `code`."""
    has_verdict = code not in (75, 127)
    judging = Judging(
        command=CLEAN_EXIT,
        has_verdict=has_verdict,
        exit_code=code,
        output=output,
        output_digest=output,
        answer_digest=answer,
    )
    exited = replace(SOLVED, exit_code=code, judging=judging)
    if not has_verdict:
        return replace(exited, outcome="trapped", cause="judge_failed")
    return replace(exited, cause="wrong_answer") if code else exited


ACCEPTED, REJECTED = judged(0), judged(1)


def pass_delay(batch):
    batch.advance(0)
    assert not batch.has_next
    batch.advance(3_600)
