"""`maxwell guest`: calls the guest API from inside a running command.

A sandbox mounts only Maxwell and click, so this module must not import other packages.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from typing import IO, TYPE_CHECKING, Any, Final, cast

import click

from maxwell.cli.options.output_flags import common_options
from maxwell.client.guest import maxwell_guest
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

_SENT_BYTES_MAX: Final = 4_097
"""The line limit plus one byte, so that the node can detect oversized lines."""
_HINTS: Final = {"unavailable": "run `maxwell guest` inside a command that Maxwell started"}
_json_option = click.option("--json", "as_json", is_flag=True, help="Print as JSON.")
_reward_option = click.option(
    "--reward", metavar="NAME", help="The reward to use; defaults to the first suitable one."
)


@click.group()
@common_options
def command() -> None:
    """Read the budget, bid and earn rewards from inside a running command.

    See `maxwell docs guest-api`.
    """


@command.command()
@_json_option
@common_options
def status(*, as_json: bool) -> int:
    """Show the energy and dollars spent and remaining, and the price."""
    return _call(maxwell_guest.status, _status_text, as_json)


@command.command()
@click.argument("price", type=click.FloatRange(0, 1e9), required=False)
@click.option("--urgency", type=float, help="Bid automatically, with an urgency from 0 to 1.")
@_json_option
@common_options
def bid(*, price: float | None, urgency: float | None, as_json: bool) -> int:
    """Set a fixed bid of PRICE credits per microjoule, or an urgency."""
    if (price is None) == (urgency is None) or price != price:
        raise click.UsageError("give either a PRICE or --urgency")
    return _call(lambda: maxwell_guest.bid(price, urgency=urgency), None, as_json)


@command.command()
@click.argument("lines", metavar="[LINE]...", nargs=-1)
@_json_option
@common_options
def report(*, lines: tuple[str, ...], as_json: bool) -> int:
    """Report results to earn a reward.

    Each LINE is one result. Without arguments, reads results from standard input. For a predicate
    reward, a result is a number and the probability that it satisfies the predicate.

    \b
    Examples:
      maxwell guest report 2000000000003
      maxwell guest report '1000033 0.9'
      python search.py | maxwell guest report
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    if "MAXWELL_GUEST" not in os.environ and not maxwell_guest.is_available():
        raise NodeError(
            "cannot report results: MAXWELL_GUEST is not set",
            code="MX2006",
            hint="report from a command that has `rewards = [...]` in its fleet file, or that "
            "was submitted with --reward",
        )
    batches = [[os.fsencode(line) for line in lines]] if lines else _stdin_batches()
    return _call(lambda: _report(batches), None, as_json)


@command.command()
@click.argument("probabilities", metavar="PROBABILITY...", type=float, nargs=-1, required=True)
@_reward_option
@_json_option
@common_options
def believe(*, probabilities: tuple[float, ...], reward: str | None, as_json: bool) -> int:
    """Predict the next chunk of a stream. Give one PROBABILITY per symbol of its alphabet."""
    return _call(lambda: maxwell_guest.believe(probabilities, reward=reward), None, as_json)


@command.command()
@_reward_option
@_json_option
@common_options
def observe(*, reward: str | None, as_json: bool) -> int:
    """Print the next chunk of a stream and score the prediction. Prints nothing at the end."""
    return _call(
        lambda: maxwell_guest.observe(reward=reward), lambda r: bytes(r["symbols"]), as_json
    )


@command.command()
@_reward_option
@_json_option
@common_options
def order(*, reward: str | None, as_json: bool) -> int:
    """Take a paid inference order.

    \b
    Examples:
      maxwell guest order --json | maxwell guest infer --json |
        maxwell guest deliver
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    return _call(lambda: maxwell_guest.order(reward=reward), _order_text, as_json)


@command.command()
@click.argument("file", type=click.File(), default="-")
@click.option("--model", metavar="NAME", help="The model's name or digest.")
@click.option("--tier", type=int, help="The verification tier: 0, or 3 or 4 for a proof.")
@_json_option
@common_options
def infer(*, file: IO[str], model: str | None, tier: int | None, as_json: bool) -> int:
    """Run a model and print its output.

    FILE, or standard input, holds a flat JSON array of 16-bit integers, or the output of `maxwell
    guest order --json`.
    """
    value = _read_json(file)
    job = cast("dict[str, Any]", value if isinstance(value, dict) else {"input": value})
    name = model or job.get("model")
    if not name or not isinstance(job.get("input"), list):
        raise click.UsageError("expected an order, or --model and an array of integers")
    options: dict[str, Any] = {"tier": job.get("tier", 0) if tier is None else tier}
    return _call(
        lambda: maxwell_guest.infer(name, job["input"], order=job.get("order"), **options),
        lambda response: " ".join(map(str, response["output"])),
        as_json,
    )


@command.command()
@click.argument("file", type=click.File(), default="-")
@_json_option
@common_options
def deliver(*, file: IO[str], as_json: bool) -> int:
    """Submit an order's result for payment.

    FILE, or standard input, holds the output of `maxwell guest infer --json`. At tier 1, it holds
    a JSON object with `order` and `accumulators`.
    """
    value = _read_json(file)
    result = cast("dict[str, Any]", value if isinstance(value, dict) else {})
    if not isinstance(result.get("accumulators", result.get("output")), list):
        raise click.UsageError("expected the output of `maxwell guest infer --json`")
    return _call(
        lambda: maxwell_guest.deliver(result),
        lambda response: f"earned {_joules(response['paid_credits'])}",
        as_json,
    )


def _call(
    call: Callable[[], dict[str, Any]],
    render: Callable[[dict[str, Any]], str | bytes] | None,
    as_json: bool,
) -> int:
    """Makes a call and prints its response. With `as_json`, errors are also printed as JSON."""
    try:
        response = call()
    except maxwell_guest.GuestError as error:
        if as_json:
            click.echo(json.dumps({"error": {"code": error.code, "message": error.message}}))
        hint = _HINTS.get(error.code, "see `maxwell docs guest-api`")
        raise NodeError(str(error), code="MX2006", hint=hint) from error
    if as_json:
        click.echo(json.dumps(response))
    elif render is not None:
        output = render(response)
        click.echo(output, nl=isinstance(output, str))
    return 0


def _read_json(file: IO[str]) -> object:
    try:
        return json.load(file)
    except (ValueError, RecursionError) as error:
        raise click.UsageError(f"invalid JSON input: {error}") from None


def _stdin_batches() -> Iterator[list[bytes]]:
    """Yields the lines of standard input as soon as they are complete."""
    partial = b""
    while data := os.read(sys.stdin.fileno(), 1 << 16):
        *complete, partial = (partial + data).split(b"\n")
        partial = partial[: _SENT_BYTES_MAX + 1]
        yield complete
    if partial:
        yield [partial]


def _report(batches: Iterable[list[bytes]]) -> dict[str, Any]:
    total: dict[str, Any] = {"submitted": 0, "earned_credits": 0, "claims": []}
    for batch in batches:
        lines = [line.rstrip(b"\r\n")[:_SENT_BYTES_MAX] for line in batch]
        try:
            response = maxwell_guest.report(*(line.decode(errors="replace") for line in lines))
        except maxwell_guest.GuestError as error:
            response = error.partial
            # A pipeline that outlasts its sponsor's escrow has not failed.
            if error.code != "reward_closed":
                if error.is_outcome_unknown or "MAXWELL_GUEST" not in os.environ:
                    raise
                # Under a nested `maxwell run`, the rewards belong to the outer command.
                _send_datagrams(os.environ["MAXWELL_GUEST"], lines[response["submitted"] :])
                response["submitted"] = len(lines)
        for key, value in response.items():
            total[key] += value
    return total


def _send_datagrams(path: str, lines: list[bytes]) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as node:
        try:
            node.connect(path)
            for line in lines:
                node.send(line)
        except OSError as error:
            raise NodeError(
                f"failed to send results to the node: {error.strerror}",
                code="MX2006",
                hint="report results before the submitted command exits",
            ) from error


def _joules(microjoules: int) -> str:
    return f"{microjoules / 1e6:,.3f} J"


def _status_text(status: dict[str, Any]) -> str:
    dollars = status["remaining_microusd"]
    dollars_left = "no limit" if dollars is None else f"{dollars / 1e6:.4f} USD remaining"
    bid_ppm = status["bid_ppm"]
    bid_text = "no auction" if bid_ppm is None else f"bid {bid_ppm / 1e6:.2f}"
    return (
        f"energy   {_joules(status['spent_uj'])} spent, {_joules(status['remaining_uj'])} "
        "remaining\n"
        f"dollars  {status['spent_microusd'] / 1e6:.4f} USD spent, {dollars_left}\n"
        f"price    {status['price_ppm'] / 1e6:.2f} credits/µJ, {bid_text}\n"
        f"earned   {_joules(status['earned_credits'])}, {status['bits']:.1f} bits"
    )


def _order_text(order: dict[str, Any]) -> str:
    return (
        f"order {order['order']}: {order['batch']} inputs at tier {order['tier']} for "
        f"{_joules(order['price_credits'])}\n{' '.join(map(str, order['input']))}"
    )
