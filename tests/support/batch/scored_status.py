"""The status of a judged batch, and the advice that a report gives for it."""

import re

from maxwell.batch.status import batch_status
from maxwell.batch.views.summary import explain_batch


def status(batch):
    return batch_status(1, batch.template, batch.cursor, 10.0)


def advised(batch):
    return re.findall(r"`maxwell ((?:resume|retry) [^`]*)`", explain_batch(status(batch)))
