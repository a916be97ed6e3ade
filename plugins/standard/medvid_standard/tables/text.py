"""Decode a table file, detecting its character encoding, and clean the text of its cells.

Unicode encodings are recognised by their bytes. Anything else is in a legacy *code page*, which has to be guessed: the
byte 0xFC in ``M?ller`` is "ü" in Windows-1252 and "¸" in Mac Roman, and the letter is the likelier. The guess is
reported in ``notes``.
"""

import codecs
import json
import re
from pathlib import Path

from medvid.measuring.names import INVISIBLE_CHARACTERS
from medvid_core.errors import DataError
from medvid_core.io.tables import restore_text
from medvid_core.remarks import Note, Remark
from medvid_standard import limits

Line = tuple[int, list[str]]
"""The number of a row, as an editor or spreadsheet shows it, and its cells."""

_BLANK_CHARACTERS = (  # white space, control characters and the spaces of Unicode
    " \t\r\n\v\f\x1a\x1c\x1d\x1e\x1f\x85\u00a0\u1680\u2028\u2029\u202f\u205f\u3000"
    + "".join(map(chr, range(0x2000, 0x200B)))
    + INVISIBLE_CHARACTERS
)
# An opening quotation mark → the marks that may close it.
_CLOSING_QUOTES = {"'": "'", "‘": "’", "’": "’", "“": "”", "”": "”", "„": "“”", "«": "»"}
_WESTERN_CODE_PAGES = {"cp1252": "Windows-1252", "mac_roman": "Mac Roman", "cp850": "DOS 850", "cp1250": "Windows-1250"}
_OTHER_SCRIPTS = ["cp1251", "cp1253", "cp1255", "cp1256", "cp874", "cp932", "cp949", "cp950", "gb18030"]
# How strongly each accented letter suggests that an encoding is right.
_LETTER_SCORES = dict.fromkeys("äöüßéèêàâçñáíóúãõåæøôîïëùûœ", 1.0) | dict.fromkeys("ìòšžčćłąęśźżńřěůőűășşţ", 0.8)
_SIGNS = "\u00a0°µ±²³×–—‘’“”„€"
_SAMPLE_BYTES = 1 << 16
_SAMPLE_LINES = 500
# A run of non-ASCII bytes. In double-byte encodings, every second byte of a run may be in the range of ASCII.
_NON_ASCII_RUN = re.compile(rb"[\x80-\xff](?:[\x40-\x7e]?[\x80-\xff])*")
_MIN_WORD_BYTES = 4  # a shorter run is taken for accented letters within a Latin word


def clean_cell(cell: str) -> str:
    """Return a cell without the spaces around it, typographic quotes, and Excel's marks for text: ``'7``, ``="7"``."""
    cell = cell.strip(_BLANK_CHARACTERS)
    if "'" in cell:
        is_in_apostrophes = cell[0] == cell[-1] == "'"
        unescaped = cell if is_in_apostrophes else restore_text(cell)  # medvid writes =1 as '=1, lest it be a formula
        if unescaped != cell:
            return str(unescaped)
    if len(cell) < 2 or cell[0].isalnum():
        return cell
    if cell[-1] in _CLOSING_QUOTES.get(cell[0], ""):
        return cell[1:-1].strip(_BLANK_CHARACTERS)
    if cell.startswith('="') and cell.endswith('"'):
        return cell[2:-1]
    return cell.removeprefix("'")


def check_size(path: Path, rows: int = 0, columns: int = 0) -> None:
    """Raise a `DataError` for a table that is larger than the limits allow."""
    for count, limit, noun in ((rows, limits.TABLE_ROWS, "rows"), (columns, limits.TABLE_COLUMNS, "columns")):
        if count > limit:
            raise DataError(f"{path} has more than {limit:,} {noun}, which is the limit. Keep only those you need.")


def read_label_file(path: Path, notes: list[Note] | None = None) -> str:
    """Return the text of a list or another file of labels. DataError: it is past the limits of a table, or no text."""
    limits.check_bytes(str(path), path.stat().st_size, limits.TABLE_BYTES, "Check that it is the right file.")
    return decode(path, path.read_bytes(), [] if notes is None else notes)


def decode(path: Path, data: bytes, notes: list[Note], title: str = "") -> str:
    """Return the text of a file. A guessed encoding gets a note, which calls the file ``title``, or else by its name.

    Raises:
        DataError: it is not text, or has too many lines.
    """
    title = title or path.name
    num_lines = max(data.count(b"\n"), data.count(b"\r"))
    check_size(path, rows=num_lines - 1)  # without the header
    encoding = _detect_unicode_encoding(data)
    try:
        text = data.decode(encoding).rstrip("\0")
    except UnicodeDecodeError:
        is_binary = b"\0" in data or not encoding.startswith("utf-8")
        if is_binary:
            raise _make_binary_file_error(path) from None
        text = _decode_code_page(path, data.removeprefix(codecs.BOM_UTF8), notes, title)
    if "\0" in text:  # cells may be paths, and no path may contain it
        raise _make_binary_file_error(path)
    return text.lstrip("\ufeff").removeprefix("ï»¿")  # a byte order mark, also one that was misread as Windows-1252


def _make_binary_file_error(path: Path) -> DataError:
    return DataError(f"{path} cannot be read as a CSV table (it contains zero bytes). Save it as CSV in UTF-8.")


def _detect_unicode_encoding(data: bytes) -> str:
    """Return UTF-8, -16 or -32, with or without a byte order mark; UTF-8 also for anything that is not Unicode."""
    encoding = json.detect_encoding(data)
    if encoding != "utf-8":
        return encoding
    # That misses UTF-16 without a mark unless it begins with ASCII. In UTF-16, one byte of an ASCII character is zero.
    sample = data[:_SAMPLE_BYTES]
    zeros_at_even_offsets = sample[0::2].count(0)
    zeros_at_odd_offsets = sample[1::2].count(0)
    if abs(zeros_at_odd_offsets - zeros_at_even_offsets) <= len(sample) / 4:
        return "utf-8"
    return "utf-16-le" if zeros_at_odd_offsets > zeros_at_even_offsets else "utf-16-be"


def _decode_code_page(path: Path, data: bytes, notes: list[Note], title: str) -> str:
    """Decode what is not UTF-8. No byte is replaced: two names that differ in such a byte would become one."""
    lines = data.splitlines(keepends=True)
    utf8_lines = [_try_decode_utf8(line) for line in lines]  # None for a line that is not UTF-8
    legacy_lines = [line for line, utf8_line in zip(lines, utf8_lines, strict=True) if utf8_line is None]
    encoding = _guess_code_page(b"".join(legacy_lines))

    message = f"The text of {title} is not in UTF-8 and was read as {_WESTERN_CODE_PAGES.get(encoding, encoding)}"
    has_mixed_encodings = any(line and not line.isascii() for line in utf8_lines)
    if has_mixed_encodings:
        warning = f"{message}, but some rows look like UTF-8: check that no patient or class is read in two spellings."
        notes.append(Remark("doubt", warning))
    else:
        notes.append(Remark("note", f"{message}: if letters look wrong, save it as CSV UTF-8."))

    if encoding in _WESTERN_CODE_PAGES:  # line by line, since rows may have been appended in UTF-8
        return "".join(utf8_line or line.decode(encoding) for line, utf8_line in zip(lines, utf8_lines, strict=True))
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        row = len(data[: error.start + 1].splitlines())
        raise DataError(f"{path}, row {row}: this is not {encoding}, as other rows are. Save it in UTF-8.") from None


def _guess_code_page(data: bytes) -> str:
    """Return the encoding of some lines: by charset-normalizer if whole words lie beyond ASCII, else by the accents."""
    sample = b"".join(data.splitlines(keepends=True)[:_SAMPLE_LINES])[:_SAMPLE_BYTES]
    run_lengths = [len(run) for run in _NON_ASCII_RUN.findall(sample)]
    bytes_in_words = sum(length for length in run_lengths if length >= _MIN_WORD_BYTES)
    is_other_script = bytes_in_words > sum(run_lengths) / 2  # such as Cyrillic or Chinese
    if is_other_script:
        from charset_normalizer import from_bytes

        cells = (cell for cell in re.split(rb'[,;"\t\r\n]', sample) if not cell.isascii())
        if best := from_bytes(b" ".join(cells), cp_isolation=_OTHER_SCRIPTS).best():
            return best.encoding
    # Of 360 tables in Windows-1252 and Mac Roman, charset-normalizer gets 129 right, and this score 355.
    decodable_pages = [name for name in _WESTERN_CODE_PAGES if "\ufffd" not in data.decode(name, "replace")]
    return max(decodable_pages, key=lambda name: _score_accents(sample.decode(name)))


def _try_decode_utf8(line: bytes) -> str | None:
    try:
        return line.decode()
    except UnicodeDecodeError:
        return None


def _score_accents(text: str) -> float:
    """Score how plausible the non-ASCII characters of a text are, given their neighbours."""
    score = 0.0
    for before, char, after in zip(f" {text}", text, f"{text[1:]} ", strict=False):
        if char.isascii():
            continue
        is_unlikely_letter = char.lower() not in _LETTER_SCORES
        is_capital_inside_word = char.isupper() and before.islower()
        if char in _SIGNS:
            is_inside_word = before.isalpha() and after.isalpha()
            score += 0.5 if is_inside_word else 1
        elif is_unlikely_letter or is_capital_inside_word:
            score -= 1
        elif before.isalpha() or after.isalpha():
            score += _LETTER_SCORES[char.lower()]
    return score
