"""The provider's invoice for the calls of jobs and keys together, and the limits that it keeps."""

from support.simulation.audit import DAY_S


class Limit:
    """Fails the run at the call that takes some callers' invoice beyond an amount.

    Args:
        kind: names the limit in a violation.
        amount: the limit, which a scenario raises before it asks Maxwell to.
        covers: says whether it applies, given a `Key` or a `Job`, and its call.
        unit: the field of a call's price that counts.
    """

    def __init__(self, world, kind, amount, covers, unit="cost_microusd"):
        self._world, self._covers, self._unit = world, covers, unit
        self.kind, self.amount = kind, amount
        self._calls = []
        """The time, node and price of each call that counts."""
        self._day = self._lower_amount = None
        self._unreached = {}
        world.limits.append(self)

    @property
    def invoice(self):
        return sum(price for *_, price in self._calls)

    def tighten(self, amount, unreached):
        """Lowers the limit, except for nodes while they are in `unreached`.

        That maps a node to the time from which the others may not know of its calls.
        """
        self._lower_amount, self._unreached = amount, unreached

    def on_call(self, node, caller, call):
        if not self._covers(caller, call):
            return
        now_s = self._world.loop.time()
        day = (self._world.unix_s + now_s) // DAY_S
        if self.kind == "daily" and day != self._day:
            self._day, self._calls = day, []
        self._calls.append((now_s, node, getattr(call.price, self._unit)))
        self._require(self.kind, self.invoice, self.amount)
        if self._lower_amount is not None and node not in self._unreached:
            known = sum(
                price
                for sent_s, sender, price in self._calls
                if sent_s <= self._unreached.get(sender, now_s)
            )
            self._require(f"lowered {self.kind}", known, self._lower_amount)

    def _require(self, kind, invoice, amount):
        if invoice > amount:
            self._world.fail(f"{kind} limit", f"invoiced {invoice:,} {self._unit} of {amount:,}")
