"""Sub-budgets: gateway API keys that can spend only a share of a run's budget.

    POST /parts {"spend_max": "0.10 USD"}

The response holds environment variables for a subprocess. Unspent funds are returned on `DELETE
/parts` with the sub-budget's key, or when the run ends.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError
from maxwell.gateway.shared.billing_ipc import Account, Join
from maxwell.gateway.shared.environment import job_prefix, new_key
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.calls.hosted_features import has_energy_limit
from maxwell.units import format_cost, format_energy, parse_cost_microusd, parse_energy_uj

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Setup
    from maxwell.gateway.worker.calls.budget_client import BudgetClient

PATH: Final = "/parts"
_REQUEST_BYTES_MAX: Final = 1 << 16


class SubBudgetRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Requested limits of a sub-budget. If a limit is omitted, the parent's limit is shared."""

    budget: str | None = None
    spend_max: str | None = None


class SubBudgets:
    """Creates and releases sub-budgets, and maps each gateway API key to its budget."""

    def __init__(self, setup: Setup, budget_client: BudgetClient) -> None:
        self._budget_client = budget_client
        self._setup = setup
        self._variables = setup.variables
        self._root_key = setup.key
        self._accounts = {setup.key: Account(0, setup.requires), **setup.sub_budgets}

    def find(self, key: str) -> Account | None:
        """Returns the account for a key, or None if the key is unknown."""
        return self._accounts.get(key)

    async def split(self, key: str, data: bytes) -> dict[str, str]:
        """Creates a sub-budget and returns the environment variables that select it.

        Raises:
            Refusal: The request is invalid or funds are insufficient.
        """
        if len(data) > _REQUEST_BYTES_MAX:
            raise Refusal("request", "invalid sub-budget request: it is too long")
        try:
            request = msgspec.json.decode(data or b"{}", type=SubBudgetRequest)
            energy = request.budget and parse_energy_uj(request.budget, what="budget")
            cost = request.spend_max and parse_cost_microusd(request.spend_max, what="spend_max")
        except msgspec.DecodeError as error:
            form = '{"spend_max": "0.10 USD"}'
            raise Refusal(
                "request", f"invalid sub-budget request: {error}; expected JSON such as {form}"
            ) from error
        except ConfigError as error:
            raise Refusal("request", f"{error.message}; {error.hint}") from error
        parent = self._accounts[key]
        number, (_, needs_price) = parent
        needs_price |= bool(cost)
        needs_energy = bool(energy) or has_energy_limit(parent, self._setup)
        ceilings, requires = (energy or None, cost or None), (needs_energy, needs_price)
        child_key = new_key(job_prefix(self._root_key))
        response = await self._budget_client.split(number, ceilings, child_key, requires)
        if response.outcome == "refused":
            left = zip((format_energy, format_cost), response.left, strict=True)
            texts = [formatter(units) for formatter, units in left if units is not None]
            raise Refusal(
                "purse", f"insufficient funds for the sub-budget: {', '.join(texts)} available"
            )
        self._accounts[child_key] = Account(response.purse, requires)
        return {
            name: text.replace(self._root_key, child_key) for name, text in self._variables.items()
        }

    def join(self, key: str) -> None:
        """Releases a sub-budget and revokes its key.

        Raises:
            Refusal: The key is the run's root key.
        """
        if key == self._root_key:
            raise Refusal(
                "request", "cannot release the run's root budget; use the key of a sub-budget"
            )
        self._budget_client.send(Join(self._accounts.pop(key).purse))
