"""Reads the rows of an Excel workbook, which is a ZIP archive of XML *parts*.

`_unpack` first bounds each part by searching its raw bytes, before openpyxl parses any. One sheet
is then chosen by its header. Formulas are not calculated, so a missing saved result is refused.
Cells become text. Percentages and leading zeros keep their format, as in `5%` and `00123`.
"""

from __future__ import annotations

import io
import re
import warnings
import zipfile
from datetime import datetime
from decimal import ROUND_HALF_UP, Decimal, localcontext
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from maxwell.client.task_lists.rows import Reading, Row, check_length, size_error, task_error
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.tasks import COLUMNS_MAX, LIST_BYTES_MAX
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator

_SAVE_HINT: Final = 'save the sheet with the tasks as CSV; in Excel, choose "CSV UTF-8"'
_SHEET_ROWS_MAX: Final = 1 << 20
_OTHER_TAGS_MAX: Final = 1 << 19
"""The limit for styles and similar parts, which openpyxl keeps in memory."""
_ITEM_TAGS_MAX: Final = 1 << 17
"""Eight for each of the 16,384 cells that a row can have."""
_CELLS_MAX: Final = BATCH_COUNT_MAX * COLUMNS_MAX
# In a sheet's XML, `<c r="B2"><f>A1+1</f><v>3</v></c>` is a cell with a formula and its result.
_DISTANT_CELL: Final = re.compile(rb'<c r="([A-Z]{2,3})')
_FORMULA: Final = rb"<f(?: [^<>]*)?(?:/>|>[^<]*</f>)"
_UNCALCULATED: Final = re.compile(
    rb'<c r="(\w+)"(?![^<>]*t="str")[^<>]*>' + _FORMULA + rb"(?:<v ?/>|<v></v>)?</c>"
)
_ZERO_RESULT: Final = re.compile(rb'<c r="(\w+)"(?![^<>]*t="b")[^<>]*>' + _FORMULA + rb"<v>0</v>")
_OTHER_RESULT: Final = re.compile(_FORMULA + rb"<v>(?!0?</v>)")
_DEFERRED_CALCULATION: Final = re.compile(rb'fullCalcOnLoad="(?:1|true)"|calcOnSave="(?:0|false)"')
_CALCULATE_HINT: Final = (
    "recalculate the workbook in a spreadsheet program, and save it; write text that starts with "
    "= as a string"
)
_ESCAPE: Final = re.compile(r"_x((?i:00[01][0-9A-F]|005F|D[89A-F][0-9A-F]{2}|FFF[EF]))_")
"""Matches the escapes that XML makes necessary. Others, as in `img_x1024_y`, are likely text."""
_PERCENTAGE: Final = re.compile(r'[#,]*0(?:\.(0{1,30}))?(\\? )?(%|"%"|\\%)(?:_.)?(?:;.*)?')
"""A format such as `0.00%`. A quoted sign does not multiply the number by 100."""
_PADDED: Final = re.compile(r"00+(?:\\?[- ]0+)*")
"""A format with leading zeros, such as `00000` or `000-00-0000`."""


class _Sheet(NamedTuple):
    title: str
    part: str
    """Its path in the archive."""
    header: Row
    records: Iterator[Row]
    """The rows after the header."""


def workbook_records(data: bytes, name: str, reading: Reading) -> Iterator[Row]:
    """Yields the rows of the only visible sheet with values, or with columns that the job names."""
    try:
        archive = _unpack(data, name, reading)
        import openpyxl

        warnings.filterwarnings("ignore", module="openpyxl")  # It warns about what saving loses.
        book = openpyxl.load_workbook(archive, read_only=True, data_only=True, keep_links=False)
        parts = zipfile.ZipFile(archive)
        # openpyxl writes text such as `tile_x0001_y` as it is.
        has_escapes = b"Openpyxl" not in _read_part(parts, "docProps/app.xml")
        sheets = list(_open_sheets(book, name, reading, has_escapes=has_escapes))
        used = [sheet for sheet in sheets if any(map(reading.is_used, sheet.header.values))]
        exact = [sheet for sheet in used if any(map(reading.is_used_exactly, sheet.header.values))]
        candidates = exact or used or sheets
        if len(candidates) > 1:
            first, second = candidates[:2]
            problem = f"the sheets {first.title!r} and {second.title!r} could both hold the tasks"
            raise task_error(name, problem, f"hide the other sheets, or {_SAVE_HINT}")
        if candidates:
            _check_results(parts, candidates[0].part, name, reading)
            yield candidates[0].header
            yield from candidates[0].records
    except ConfigError, ImportError, Warning:
        raise
    except Exception as error:  # openpyxl has no common type for the errors of a damaged file.
        message = f"{name} is damaged, or is not an .xlsx workbook"
        raise ConfigError(message, code="MX1002", hint=_SAVE_HINT) from error


def _open_sheets(book: Any, name: str, reading: Reading, *, has_escapes: bool) -> Iterator[_Sheet]:  # noqa: ANN401
    """Reads the header of each visible sheet that has values."""
    for sheet in book.worksheets:
        if sheet.sheet_state != "visible":
            continue
        records = _sheet_records(sheet, name, reading, has_escapes=has_escapes)
        header = next(records, None)
        if header is not None:
            yield _Sheet(sheet.title, sheet._worksheet_path, header, records)


def _unpack(data: bytes, name: str, reading: Reading) -> io.BytesIO:
    """Returns a checked copy without compression, because openpyxl is slow and has no limits."""
    result = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(data)) as source, zipfile.ZipFile(result, "w") as target:
        if sum(part.file_size for part in source.infolist()) > LIST_BYTES_MAX:
            raise task_error(name, f"larger than {LIST_BYTES_MAX >> 20} MiB unpacked", _SAVE_HINT)
        for part in source.infolist():
            if part.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                raise zipfile.BadZipFile
            with source.open(part) as stream:
                content = stream.read(part.file_size)
            if b"<!ENTITY" in content.replace(b"\0", b""):
                raise zipfile.BadZipFile
            if "worksheets/" in part.filename:
                _check_sheet(content, name, reading)
            elif "sharedStrings" in part.filename:
                _check_items(content, b"si", name)
                # openpyxl deletes each `x005F_`, which `_unescaped` needs. So put one inside
                # another: deleting the inner one leaves the outer.
                content = content.replace(b"x005F_", b"x005" + b"x005F_" + b"F_")
            elif content.count(b"<") > _OTHER_TAGS_MAX:
                raise task_error(name, f"its part {part.filename[:80]!r} is too large", _SAVE_HINT)
            target.writestr(part.filename, content)
    return result


def _check_sheet(xml: bytes, name: str, reading: Reading) -> None:
    filled = xml.count(b"</c></row>")
    if filled > BATCH_COUNT_MAX + 1 or xml.count(b"<row") > _SHEET_ROWS_MAX:
        raise size_error(name)
    _check_items(xml, b"row", name)
    if b"</f>" in xml and (found := _UNCALCULATED.search(xml)):
        problem = f"the formula in {found[1][:16].decode()} has no saved result"
        raise task_error(name, problem, _CALCULATE_HINT)
    if re.search(rb'<row [^<>]*hidden="(?:1|true)"', xml):
        reading.warn(f"{name} has hidden or filtered rows, which are not skipped")


def _check_items(xml: bytes, tag: bytes, name: str) -> None:
    """Bounds what openpyxl holds of a part: one row or string, and all that is outside them."""
    starts = (found.start() for found in re.finditer(rb"<(?:\w{1,16}:)?%b[\s/>]" % tag, xml))
    other_tags = cell_count = 0
    # Each span has one item, up to `item_end`, and then other tags. The first span has no item.
    for start, end in pairwise(chain([0], starts, [len(xml)])):
        item_end = max(start + 1, xml.rfind(tag + b">", start, end)) if start else 0
        other_tags += xml.count(b"<", item_end, end)
        check_length(name, item_end - start)
        if other_tags > _OTHER_TAGS_MAX or xml.count(b"<", start, item_end) > _ITEM_TAGS_MAX:
            raise task_error(name, "it has too many cells in a row, or formats", _SAVE_HINT)
        # openpyxl fills a row with empty cells up to its last one.
        if last := _DISTANT_CELL.match(xml, xml.rfind(b"<c ", start, item_end)):
            cell_count += _column_number(last[1])
            if cell_count > _CELLS_MAX:
                raise size_error(name)


def _column_number(letters: bytes) -> int:
    return sum((letter - ord("@")) * 26**place for place, letter in enumerate(reversed(letters)))


def _read_part(parts: zipfile.ZipFile, path: str) -> bytes:
    return parts.read(path) if path in parts.namelist() else b""


def _check_results(parts: zipfile.ZipFile, sheet_part: str, name: str, reading: Reading) -> None:
    """Looks for the zeros that XlsxWriter and similar libraries save instead of results."""
    is_deferred = _DEFERRED_CALCULATION.search(_read_part(parts, "xl/workbook.xml"))
    if not is_deferred or "xl/calcChain.xml" in parts.namelist():  # Excel has calculated it.
        return
    xml = parts.read(sheet_part)
    if b"</f>" not in xml or not (found := _ZERO_RESULT.search(xml)):
        return
    formula = f"the formula in {found[1][:16].decode()}"
    if not _OTHER_RESULT.search(xml):
        raise task_error(name, f"{formula} has no saved result", _CALCULATE_HINT)
    # The author has supplied other results, so this one may be real.
    reading.warn(f"{name}: {formula} is read as 0, but may never have been calculated")


def _sheet_records(sheet: Any, name: str, reading: Reading, *, has_escapes: bool) -> Iterator[Row]:  # noqa: ANN401
    sheet.reset_dimensions()  # Some programs state too small a size.
    width = 0  # The number of cells in the header; 0 until that has been read.
    cell_count = 0
    has_warned = False
    for number, cells in enumerate(sheet.iter_rows(), start=1):
        place = f"{name}:{number}"
        cell_count += len(cells)
        if number > _SHEET_ROWS_MAX or cell_count > _CELLS_MAX:
            raise size_error(place)
        values = [_text(cell.value, has_escapes=has_escapes) for cell in cells]
        if not any(map(str.strip, values)):
            continue
        for index, cell in enumerate(cells):
            is_number = cell.value is not None and cell.data_type == "n"
            if not (is_number and re.search("%|^00", cell.number_format)):
                continue
            if reading.is_exact and (shown := _shown(Decimal(values[index]), cell.number_format)):
                values[index] = shown
            elif reading.is_new and width:  # A header may be that of a sheet without tasks.
                problem = f"cannot read {cell.value} in its format {cell.number_format[:80]!r}"
                raise task_error(place, problem, f"clear the format, or {_SAVE_HINT}")
            elif not has_warned:
                reading.warn(f"{place}: numbers such as {cell.value} are read without their format")
                has_warned = True
        check_length(place, sum(map(len, values)))
        width = width or len(values)
        yield Row(place, values + [""] * (width - len(values)))


def _shown(number: Decimal, number_format: str) -> str | None:
    """Returns a percentage or a number with leading zeros as Excel shows it, or else None."""
    if found := _PERCENTAGE.fullmatch(number_format):
        decimals, space, sign = found.groups("")
        percent = number * 100 if sign == "%" else number
        with localcontext(rounding=ROUND_HALF_UP):
            return f"{percent:.{len(decimals)}f}{space[-1:]}%"
    if not (_PADDED.fullmatch(number_format) and number >= 0 and number == int(number)):
        return None
    layout = number_format.replace("\\", "")
    digits = [*str(int(number)).zfill(layout.count("0"))]
    # Fill the layout from the right. Any digits that are left over go in front.
    backwards = [digits.pop() if one == "0" else one for one in reversed(layout)]
    return "".join([*digits, *reversed(backwards)])


def _text(value: object, *, has_escapes: bool) -> str:
    match value:
        case None:
            return ""
        case bool():
            return str(value).upper()
        case float():
            return f"{value:.15g}"  # Excel's precision.
        case datetime():
            return str(value).removesuffix(" 00:00:00")
        case str() if has_escapes and "_x" in value:
            return re.sub(r"\r\n?", "\n", _unescaped(value))
        case _:
            return re.sub(r"(?:_x000D_|\r)\n?", "\n", str(value))


def _unescaped(text: str) -> str:
    """Decodes each `_xHHHH_`, which stands for a UTF-16 code unit."""
    units = _ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), text)
    return units.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
