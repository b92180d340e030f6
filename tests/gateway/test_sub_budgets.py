"""Tests that sub-budgets enforce their limits and return unspent funds."""

from __future__ import annotations

import openai
import pytest

from maxwell.gateway.engine.funds.budget import Purse
from support.gateway.constant_calls import CHAT_MICROUSD, MINI, user_messages
from support.gateway.harness import KILOJOULE, StartRun, wait_until


def test_sub_budget_limits_its_holder(start: StartRun) -> None:
    purse = Purse(100 * KILOJOULE, 10_000)
    with start(purse) as run:
        http = run.http()
        response = http.post("/parts", json={"spend_max": "0.002 USD"})
        sub_budget_key = response.json()["OPENAI_API_KEY"]
        assert purse.cost.free == 8_000
        helper = run.openai(max_retries=0).with_options(api_key=sub_budget_key)
        ended = None
        for calls in range(10):
            try:
                helper.chat.completions.create(
                    model=MINI, messages=user_messages("?"), max_tokens=500
                )
            except openai.APIStatusError as error:
                ended = (calls, error.status_code)
                break
        assert ended == (4, 402)
        assert purse.spent.cost_microusd == 4 * CHAT_MICROUSD
        run.openai().chat.completions.create(
            model=MINI, messages=user_messages("?"), max_tokens=500
        )
        bearer = {"Authorization": f"Bearer {sub_budget_key}"}
        assert http.delete("/parts", headers=bearer).status_code == 204
        wait_until(lambda: purse.cost.free == 10_000 - 5 * CHAT_MICROUSD)
        with pytest.raises(openai.AuthenticationError):
            helper.chat.completions.create(model=MINI, messages=user_messages("?"))
        (bill,) = run.close()
    assert bill.calls == 5


@pytest.mark.parametrize(
    ("payload", "status", "expected_text"),
    [
        ({"spend_max": "1 USD"}, 402, "0.01 USD available"),
        ({"budget": "1 MJ"}, 402, "100 kJ"),
        ({"budget": "5"}, 400, "no unit"),
        ({"spendmax": "1 USD"}, 400, "spendmax"),
        ([], 400, "invalid sub-budget request"),
    ],
)
def test_invalid_or_unaffordable_sub_budget_is_rejected(
    start: StartRun, payload: object, status: int, expected_text: str
) -> None:
    purse = Purse(100 * KILOJOULE, 10_000)
    with start(purse) as run:
        response = run.http().post("/parts", json=payload)
        assert response.status_code == status
        assert expected_text in response.json()["error"]["message"]
        assert run.http().delete("/parts").status_code == 400
    assert purse.cost.free == 10_000
