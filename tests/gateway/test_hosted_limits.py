"""Only a hard limit refuses a hosted tool, and its refusal names a remedy for that job."""

import asyncio
import json

import pytest

from maxwell.gateway.shared.billing_ipc import Account, Granted, ObjectOwner
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.calls.hosted_features import admit_features
from maxwell.gateway.worker.calls.sub_budgets import SubBudgets
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.serving.routes import RESPONSES
from maxwell.records.energy_cost_pair import NOTHING
from support.gateway.hosted_limits import job_setup

DOLLARS, ENERGY = {"spend_max": "1 USD"}, {"budget": "1 MJ"}


class AmpleBudget:
    async def split(self, parent, *_):
        return Granted(0, NOTHING, purse=parent + 1)


def nested_account(setup, limits) -> Account:
    budgets, key = SubBudgets(setup, AmpleBudget()), setup.key
    for limit in limits:
        key = asyncio.run(budgets.split(key, json.dumps(limit).encode()))["KEY"]
    return budgets.find(key)


def admit(setup, limits):
    body = {"model": "grok-4", "tools": [{"type": "web_search"}, {"type": "code_interpreter"}]}
    request = parse_request(RESPONSES, json.dumps(body).encode())
    admit_features(request, "openai", nested_account(setup, limits), setup)
    return request


@pytest.mark.parametrize("limits", [[], [DOLLARS], [DOLLARS, {}]])
def test_a_soft_limit_leaves_hosted_tools_unchanged(limits):
    request = admit(job_setup(is_soft=True), limits)
    assert (request.search.is_adjustable, request.allowance_tokens) == (False, 0)


@pytest.mark.parametrize(
    ("job", "limits", "remedy"),
    [
        ({"may_soften": True}, [], "; run the job with --soft-limit"),
        ({"may_soften": True}, [ENERGY], "--soft-limit.*, and use a sub-budget that has no energy"),
        ({"may_soften": True, "requires": (True, False)}, [DOLLARS], "--spend-max and .*limit$"),
        ({"is_soft": True}, [ENERGY | DOLLARS], "; use a sub-budget that has no energy"),
        ({"is_soft": True}, [ENERGY, DOLLARS], "; use a sub-budget that has no energy"),
        ({"caps_energy": True, "requires": (True, False)}, [], "; run a job without.*--energy-max"),
        ({}, [], "; run a job without.*a daily limit"),
        ({"object_owner": ObjectOwner("file", "holder")}, [], "; use your own provider key"),
    ],
)
def test_a_refusal_names_the_remedy(job, limits, remedy):
    with pytest.raises(Refusal, match=remedy):
        admit(job_setup(**job), limits)
