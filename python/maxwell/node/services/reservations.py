"""Reserves credits for attempts that run on other nodes, and pays their bills.

This is the paying node's side; the requests come from `maxwell.cluster`, here or on a peer.
A *reservation* is a grant, without a token or an expiry, that covers a range of attempts. Each
attempt has a *share* of it, named `ID.k`, which passes through these steps:

1. `Reserve` opens it, and moves its credits out of the paying account.
2. While the attempt runs, `ExtendGrant` adds credits to it, and `ReportCalls` asks the paying
   account to approve the attempt's model calls.
3. `Settle` returns its credits to that account, and charges the attempt's bill instead.

Settling deletes the share, so that a repeated request for it has no effect. The reservation is
deleted with its last share.
"""

from __future__ import annotations

import secrets
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.config.account_names import join_account, split_account
from maxwell.errors import NodeError
from maxwell.market.dollar_payers import BALANCE_MIN
from maxwell.market.grant_limits import Allowance
from maxwell.market.grants.token import PREFIX
from maxwell.node.rpc.batch_messages import (
    CallAnswers,
    ExtendGrant,
    ListShares,
    Reserve,
    Settle,
    Shares,
)
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.services.grants import GRANTS_MAX
from maxwell.node.storage.old_state import as_reservation
from maxwell.node.storage.state import GrantRow
from maxwell.records.api.daily_usage import Used
from maxwell.records.call_approvals import CallAnswer, CallReport, CallUsage, Renewal

if TYPE_CHECKING:
    from maxwell.engine.core.economy import Economy
    from maxwell.node.rpc.batch_messages import Bill, ReportCalls, ReservationOperation
    from maxwell.node.services.accounts import AccountManager
    from maxwell.node.services.grants import GrantManager
    from maxwell.node.services.remote_calls import RemoteCallManager
    from maxwell.node.storage.usage import UsageTracker
    from maxwell.records.call_approvals import Answer

HOLDER: Final = "cluster"
"""The holder under which `maxwell grant ls` lists reservations."""
SHARES_MAX: Final = 100
"""Maximum number of attempts in one reservation, whose row is rewritten for every bill."""
SPARE_DIVISOR: Final = 10
"""Credits that are not required yet may take a tenth of the spare balance."""


class _Share(NamedTuple):
    """A share that is still open."""

    account: str
    """The ledger account of its reservation."""
    suffix: str
    """Its key in `reservation.shares`."""
    reservation: GrantRow


def _split(share: str) -> tuple[str, str]:
    """Returns the reservation's account name and the suffix. A sandbox adds `/PID` to a share."""
    id_, dot, number = share.partition("/")[0].partition(".")
    return PREFIX + id_, dot + number


class ReservationManager:
    """Opens, extends and settles the reservations of this node's own and adopted accounts."""

    def __init__(
        self,
        economy: Economy,
        grants: GrantManager,
        accounts: AccountManager,
        usage: UsageTracker,
        calls: RemoteCallManager,
    ) -> None:
        self._calls = calls
        self._economy = economy
        self._ledger = economy.ledger
        self._grants = grants
        self._accounts = accounts
        self._usage = usage
        self._gpu_uj: dict[str, int] = {}
        """The GPU energy that each open share has reported."""

    def handle(self, operation: ReservationOperation) -> Shares:
        """Reserves, extends, settles or lists shares, and returns those that the caller gets.

        Raises:
            InsufficientEnergy: MX1301 if the account cannot pay for one attempt.
            NodeError: MX2002 if the account is not on this node.
        """
        match operation:
            case Reserve():
                return Shares(self._reserve(operation))
            case ExtendGrant():
                return self._extend(operation)
            case Settle(bills, home):
                self._require_home(home)
                for bill in bills:
                    self._settle(bill)
                return Shares({})
            case ListShares(home):
                return Shares(self._list(home))

    def approve(self, request: ReportCalls) -> CallAnswers:
        """Answers reports on model calls. An attempt whose share has been settled gets none."""
        self._require_home(request.home)
        full_reports = [one for one in request.reports if isinstance(one, CallReport)]
        renewals = [one for one in request.reports if isinstance(one, Renewal)]
        # A `Renewal` asks only to keep a lease: funds within which an attempt calls unasked.
        # Full reports go first, because no lease is renewed while a call waits for its funds.
        with self._calls.one_posting():
            decisions = deque(self._answer(report) for report in full_reports)
        renewed = self._calls.renew(renewals)
        answers: list[Answer] = []  # In the order of the request.
        for report in request.reports:
            if isinstance(report, Renewal):
                answers.append(report.share in renewed)
            else:
                answers.append(decisions.popleft())
        return CallAnswers(answers)

    def _answer(self, report: CallReport) -> CallAnswer:
        share = self._find(report.share)
        if share is None:
            denials = dict.fromkeys(ask.id for ask in report.asks)
            return CallAnswer(denials)
        return self._calls.report(share.reservation.payer, report)

    def finish_revoked(self) -> None:
        """Charges the calls in flight of the reservations that the operator has revoked."""
        for share, payer in self._calls.payers.items():
            if self._find(share) is None:
                self._calls.finish(share, payer, None)
        self._gpu_uj = {share: uj for share, uj in self._gpu_uj.items() if self._find(share)}

    def _require_home(self, home: str) -> None:
        """Raises if this node lacks a home's accounts, whose shares would all seem settled."""
        self._accounts.require(join_account(DEFAULT_ACCOUNT, home))

    def _list(self, home: str) -> dict[str, int]:
        """Returns the credits of each open share that one of a home node's accounts pays for."""
        return {
            name.removeprefix(PREFIX) + suffix: credits
            for name, row in self._grants.rows.items()
            if split_account(row.payer).home == home
            for suffix, credits in row.shares.items()
        }

    def _reserve(self, request: Reserve) -> dict[str, int]:
        """Opens a reservation, and returns the credits of each of its shares."""
        if len(self._grants.rows) >= GRANTS_MAX:
            raise NodeError(
                f"too many grants and credit reservations (maximum {GRANTS_MAX:,})",
                hint="wait for jobs to finish, or submit them as a batch",
            )
        payer = self._accounts.require(request.account)
        request = replace(
            request, keep_credits=request.keep_credits + self._economy.rent_reserve(payer)
        )
        self._accounts.require_funds(payer, request.credits + request.keep_credits, is_retried=True)
        count = self._affordable_shares(payer, request)
        id_ = secrets.token_hex(8)
        shares = {f".{k}": request.credits for k in range(min(count, SHARES_MAX))}
        allowance = Allowance(energy_uj=sum(shares.values()))
        self._grants.open(PREFIX + id_, GrantRow(payer, HOLDER, shares=shares), allowance)
        self._gpu_uj |= {id_ + suffix: 0 for suffix in shares}
        return {id_ + suffix: credits for suffix, credits in shares.items()}

    def _affordable_shares(self, payer: str, request: Reserve) -> int:
        """Returns how many shares to open: as many of `count` as fit, and up to `ahead` more.

        It opens more only while all the payer's shares stay within a tenth of its spare balance.
        """
        credits_each = max(1, request.credits)
        spare = self._ledger.balance(payer) - request.keep_credits
        required = max(1, min(request.count, spare // credits_each))
        if not request.ahead:
            return required
        rows = (row for row in self._grants.rows.values() if row.payer == payer)
        held = sum(sum(row.shares.values()) for row in rows)
        within_spare = (spare // SPARE_DIVISOR - held) // credits_each
        return max(required, min(required + request.ahead, within_spare))

    def _extend(self, request: ExtendGrant) -> Shares:
        """Raises a share to its required credits, and towards the preferred ones if it can."""
        share = self._find(request.grant)
        if share is None:
            return Shares({})
        account, suffix, reservation = share
        payer = reservation.payer
        if request.gpu_uj or request.starting_gpus:
            self._cover_gpus(request.grant, payer, request.gpu_uj, request.starting_gpus)
        reserved, required = reservation.shares[suffix], request.required_credits
        missing = max(0, required - reserved)
        # This tops up a payer that has only a dollar limit, and returns any payer's free balance.
        free = self._economy.cover(payer, missing)
        has_income = self._economy.has_income(payer)
        if has_income and free < missing:  # Divide it, or the first to ask takes all income.
            free //= self._grants.share_count(payer)
        available = reserved + free
        spare = max(0, available - required)
        total = min(available, request.preferred_credits, required + spare // SPARE_DIVISOR)
        if total > reserved:
            self._ledger.extend_grant(account, payer, total - reserved)
            shares = reservation.shares | {suffix: total}
            self._grants.update(account, replace(reservation, shares=shares))
        return Shares({request.grant: max(total, reserved)}, has_income)

    def _settle(self, bill: Bill) -> None:
        """Closes a share, and charges its payer for the attempt's model calls and other use."""
        share = self._find(bill.grant)
        if share is None:
            return
        payer, used = share.reservation.payer, bill.used or Used()
        self._cover_gpus(bill.grant, payer, used.gpu_uj)
        calls = CallUsage(
            used.model_calls,
            used.model_cost_microusd,
            used.unconfirmed_microusd,
            bill.call_credits,
            *bill.call_counts,
        )
        # Without a reported exit, the final usage is unknown, so all that calls hold is charged.
        self._calls.finish(bill.grant, payer, calls if used.ended else None)
        del self._gpu_uj[bill.grant]
        self._close(share)
        charged = max(0, min(bill.credits, self._ledger.balance(payer)))
        # The energy was used on another node, so the payment just leaves this ledger.
        self._ledger.expire(payer, charged)
        # A payer with only a dollar limit returns the excess to the account that funds it.
        self._ledger.dollar_payers.release(payer, BALANCE_MIN)
        # `finish` has recorded the calls.
        used = replace(used, model_calls=0, model_cost_microusd=0, unconfirmed_microusd=0)
        self._usage.record_bill(payer, replace(used, paid_credits=charged))

    def _close(self, share: _Share) -> None:
        """Returns a share's credits to its payer, and deletes a reservation with its last share."""
        account, suffix, reservation = share
        shares = dict(reservation.shares)
        credits = min(shares.pop(suffix), self._ledger.balance(account))
        self._ledger.move(account, reservation.payer, credits)
        if shares:
            self._grants.update(account, replace(reservation, shares=shares))
        else:
            self._grants.close(account)

    def _cover_gpus(self, share: str, payer: str, total_uj: int, cards: int = 0) -> None:
        """Reports a share's new GPU energy, for which a default power cap mints credits.

        `total_uj` is cumulative. `cards` is the number of GPUs with which the attempt is starting.
        """
        # A share from the previous boot starts at its total, which may have been minted then.
        before_uj = self._gpu_uj.get(share, total_uj)
        self._gpu_uj[share] = max(before_uj, total_uj)
        self._economy.cover_gpus(payer, self._gpu_uj[share] - before_uj, cards=cards)

    def _find(self, share: str) -> _Share | None:
        """Returns a share, unless it has been settled or its reservation revoked."""
        account, suffix = _split(share)
        reservation = self._grants.rows.get(account)
        if reservation is None or self._ledger.grants[account].is_revoked:
            return None
        # A reservation in the old format is a plain grant without shares, so convert it.
        if not (suffix or reservation.is_reservation) and reservation.holder == HOLDER:
            reservation = as_reservation(reservation, account, self._ledger)
            self._grants.update(account, reservation)
        return _Share(account, suffix, reservation) if suffix in reservation.shares else None
