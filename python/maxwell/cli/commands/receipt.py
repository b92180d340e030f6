"""`maxwell receipt`: verifies, shows and exports receipts.

A file is either a log, with a chain of receipts for each process, or one *standalone* receipt that
`show --out` has exported with the proof that it was signed. A node has one log for each segment.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import labelled_grid, print_data, print_json, print_note
from maxwell.records.run_directory import RunDirectory
from maxwell.util.user_file_io import write_file

if TYPE_CHECKING:
    from maxwell.market.receipts.receipt import Receipt
    from maxwell.records.json_integers import JsonValue

SINGLE_BYTES_MAX: Final = 1 << 20
"""Size limit for a standalone receipt, which is typically 800 bytes."""
_TENTH_NS: Final = 100_000_000


@click.group(subcommand_metavar="verify|show ...")
@common_options
def command() -> None:
    """Verify, show and export receipts.

    A receipt is a signed record of what a process has used and paid up to a settlement. Receipts
    are stored in `receipts.cbor`, in a run directory or in each segment of a node's audit records.
    See `maxwell docs receipts` for the format.
    """


@command.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--key", metavar="KEY", help="Expected public key, as printed by `maxwell key`.")
@click.option("--json", is_flag=True, help="Print the verification result as JSON.")
@common_options
@click.pass_obj
def verify(settings: Settings, *, file: Path, key: str | None, json: bool) -> int:
    """Verify a receipt file or an exported receipt.

    Prints the amount spent from each grant; --json also includes accounts. If verification fails,
    prints the first violation and exits with code 1. To also check a run's report and events
    against its receipts, use `maxwell audit`.
    """
    from maxwell.market.audit.verify_grants import spent_by
    from maxwell.market.grants.token import grant_of
    from maxwell.market.receipts.key import format_public_key, read_public_key
    from maxwell.market.receipts.standalone_receipt import is_standalone, verify_standalone
    from maxwell.market.receipts.store import read_file
    from maxwell.units import format_energy

    public_key = None if key is None else read_public_key(key)
    found: dict[str, JsonValue]
    path = _files(file)[0]
    data = read_file(path)
    if is_standalone(data):
        standalone = verify_standalone(data[:SINGLE_BYTES_MAX], key=public_key, what=str(path))
        found = {
            "receipts": 1,
            "key": format_public_key(standalone.opening.public_key),
            **_receipt_json(standalone.receipt),
        }
        text = (
            f"verified receipt {standalone.receipt.number} of {standalone.receipt.identity.name!r}"
        )
        spent = spent_by([standalone.receipt])
    else:
        from maxwell.market.audit.node import format_timestamp
        from maxwell.market.receipts.verify import Verifier

        state = Verifier(key=public_key, what=str(path)).read(data)
        found = {
            "receipts": state.receipts,
            "key": format_public_key(state.opening.public_key),
            "batches": state.batches,
            "processes": [*sorted({chain.name for chain in state.chains.values()})],
        }
        spent = spent_by(chain.last for chain in state.chains.values())
        text = (
            f"verified {state.receipts:,} receipts of {len(state.chains):,} processes, up to "
            f"{format_timestamp(state.t_ns)}"
        )
    found["spent_credits"] = {payer: str(credits) for payer, credits in spent.items()}
    grants: JsonValue = {p: str(credits) for p, credits in spent.items() if grant_of(p)}
    if grants:
        found["grants"] = grants
    if json:
        print_json({"schema": "maxwell.receipt/1", "ok": True, "pinned": key is not None, **found})
        return 0
    print_data(text)
    for payer, credits in spent.items():
        if grant_of(payer):
            print_data(f"spent {format_energy(credits)} from {payer}")
    if not settings.quiet:
        trust = "matches --key" if key else "found in the file; pin it with --key"
        print_note(f"key: {found['key']} ({trust})")
    return 0


@command.command()
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE|DIR")
@click.argument("process", required=False)
@click.option(
    "--number",
    type=click.IntRange(0),
    metavar="N",
    help="Sequence number of the receipt.  [default: the latest]",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Export the receipt to this file.",
)
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def show(
    settings: Settings,
    *,
    file: Path,
    process: str | None,
    number: int | None,
    out: Path | None,
    json: bool,
) -> int:
    """Show a process's receipt, or list the processes in a file.

    Does not verify the receipts. With --out, exports the receipt with its inclusion proof, so that
    `maxwell receipt verify` can check it without the original file.
    """
    from maxwell.errors import ConfigError
    from maxwell.market.receipts.standalone_receipt import (
        is_standalone,
        iter_receipts,
        read_standalone,
    )
    from maxwell.market.receipts.store import read_file

    paths = _files(file)
    path = paths[0]
    if process is None:
        if number is not None or out is not None:
            raise ConfigError(
                "--number and --out require a process", hint="pass the process name after the file"
            )
        data = read_file(path)
        if is_standalone(data):
            standalone = read_standalone(data[:SINGLE_BYTES_MAX], what=str(path))
            if json:
                _show_all([standalone], json=True)
            else:
                _show_one(standalone)
            return 0
        found = iter_receipts(data, what=str(path))
        last = {placed.receipt.identity.process: placed.receipt for placed in found}
        _show_all(list(last.values()), json=json)
        return 0
    receipt, single = _find(paths, process, number)
    if out is not None:
        try:
            write_file(out, single)
        except OSError as error:
            raise ConfigError(
                f"failed to write {out}: {error.strerror}", hint="choose another file with `--out`"
            ) from error
        if not settings.quiet:
            print_note(f"exported receipt {receipt.number} of {process!r} to {out}")
    if json:
        print_json({"schema": "maxwell.receipt/1", **_receipt_json(receipt)})
    elif out is None:
        _show_one(receipt)
    return 0


def _files(path: Path) -> list[Path]:
    """Returns a directory's receipt files, newest first, or `[path]` for a file."""
    if not path.is_dir():
        return [path]
    from maxwell.market.audit.node import segment_files
    from maxwell.records.segments import find_records

    records = find_records(path)
    return [RunDirectory(path).receipts] if records is None else segment_files(records)


def _find(paths: list[Path], process: str, number: int | None) -> tuple[Receipt, bytes]:
    """Returns a process's receipt and its standalone encoding, searching newest first.

    Raises:
        ConfigError: MX1001 if there is no such receipt.
    """
    from maxwell.errors import ConfigError
    from maxwell.market.receipts.standalone_receipt import find_receipt
    from maxwell.market.receipts.store import read_file

    for path in paths[:-1]:
        try:
            return find_receipt(read_file(path), process, number, what=str(path))
        except ConfigError:
            pass  # Try the next older segment.
    return find_receipt(read_file(paths[-1]), process, number, what=str(paths[-1]))


def _show_all(receipts: list[Receipt], *, json: bool) -> None:
    from rich.table import Table

    from maxwell.market.audit.node import format_timestamp
    from maxwell.units import format_energy

    if json:
        rows: list[JsonValue] = [_receipt_json(receipt) for receipt in receipts]
        print_json({"schema": "maxwell.receipts/1", "last": rows})
        return
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for title in ("process", "receipts", "until", "outcome", "energy", "burned", "balance"):
        table.add_column(title, justify="left" if title in {"process", "outcome"} else "right")
    for receipt in receipts:
        table.add_row(
            receipt.identity.name,
            str(receipt.number + 1),
            format_timestamp(receipt.to_ns // _TENTH_NS * _TENTH_NS),
            receipt.ending or "",
            format_energy(receipt.energy("energy_uj")),
            format_energy(receipt.credits("burned")),
            format_energy(receipt.credits("balance")),
        )
    print_data(table)


def _show_one(receipt: Receipt) -> None:
    table = labelled_grid()
    table.add_column(no_wrap=True)
    table.add_column(justify="right")
    for key, value in _receipt_json(receipt).items():
        if isinstance(value, dict):
            for name, amount in value.items():
                table.add_row(key, name, str(amount))
        else:
            table.add_row(key, "", "" if value is None else str(value))
    print_data(table)


def _receipt_json(receipt: Receipt) -> dict[str, JsonValue]:
    """Converts a receipt to JSON data, encoding quantities as decimal strings."""
    from maxwell.market.receipts.fields import BY_KEY
    from maxwell.records.json_integers import to_json

    identity = receipt.identity
    fields: dict[str, object] = {
        "process": identity.name,
        "account": identity.account,
        "number": receipt.number,
        "from_ns": receipt.from_ns,
        "to_ns": receipt.to_ns,
        "ending": receipt.ending,
        "module_digest": f"sha256:{identity.module_digest.hex()}",
        "engine": identity.engine,
        "price_table": identity.price_table,
        "previous": receipt.previous.hex(),
    }
    for key, values in receipt.figures.items():
        component = BY_KEY.get(key)
        names = {f.key: f.name for f in component.fields} if component else {}
        fields[component.name if component else str(key)] = {
            names.get(number, str(number)): value for number, value in values.items()
        }
    plain = to_json(fields)
    assert isinstance(plain, dict)
    return plain
