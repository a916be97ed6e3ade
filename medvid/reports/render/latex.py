"""Tables as LaTeX that pdflatex compiles, and that fit a page however many rows and columns they have.

A large table is cut into blocks, each a ``tabular`` of some columns and some rows. As many blocks as fit a page form
one float (``table*``), and further floats are captioned as its continuation.
"""

import itertools
import math
import re
import textwrap
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import replace

from medvid.formatting import escape_control_characters
from medvid.reports.render.tables import TextTable

_PAGE_CHARACTERS = 125
"""The maximum width of a block of columns. Further columns form another block below, which repeats the row labels."""
_PAGE_ROWS = 16
"""The rows, of up to two lines each, that a page holds beside the caption and the notes."""
_CELL_CHARACTERS = 30

_PREAMBLE = r"""% Needs \usepackage{booktabs,graphicx}. A letter that pdflatex lacks appears as its Unicode number.
\providecommand{\medvidletter}[2]{\ifdefined\Umathchar#1\else
  \ifcsname u8:\detokenize{#1}\endcsname\UseTextSymbol{T1}{#1}\else[U+#2]\fi\fi}"""


def as_latex(tables: Sequence[TextTable]) -> str:
    """Return tables as floats. Title and lead are the caption, and the text after a table is a note below it."""
    return "\n\n".join([_PREAMBLE, *(text for table in tables for text in _format_floats(table))]) + "\n"


def _format_floats(table: TextTable) -> Iterator[str]:
    """Yield a table as one float, or as several if it is too long for a page."""
    row_groups = list(itertools.batched(table.rows, _PAGE_ROWS, strict=False))
    column_groups = _group_columns(table)
    blocks = [_format_block(replace(table, rows=rows), columns) for columns in column_groups for rows in row_groups]
    pages = list(itertools.batched(blocks, max(1, _PAGE_ROWS // (len(table.rows) + 1)), strict=False))
    for number, page in enumerate(pages, 1):
        caption = f"{table.title}. {table.lead}".strip() if number == 1 else f"{table.title}, continued."
        lines = [r"\begin{table*}", r"\centering", rf"\caption{{{escape_tex(caption)}}}"]
        lines += [r"\smallskip\footnotesize\setlength{\tabcolsep}{4pt}", *page]
        if table.after and number == len(pages):
            lines.append(rf"\raggedright {escape_tex(table.after)}")
        yield "\n".join([*lines, r"\end{table*}"])


def _group_columns(table: TextTable) -> list[list[int]]:
    """Split a wide table into blocks of about equal width, and return the column indices of each.

    Every block begins with the label columns.
    """
    columns = zip(_wrap_header(table), *([_wrap_cell(cell) for cell in row] for row in table.rows), strict=True)
    widths = [2 + max(len(line) for cell in column for line in cell) for column in columns]
    # If all columns are labels, only the first is repeated.
    num_labels = table.label_columns if table.label_columns < len(widths) else 1
    right_edges = list(itertools.accumulate(widths[num_labels:]))
    total_width = right_edges[-1]
    available_width = max(_PAGE_CHARACTERS - sum(widths[:num_labels]), _CELL_CHARACTERS)
    num_blocks = math.ceil(total_width / available_width)
    blocks: dict[int, list[int]] = {}
    for index, right_edge in enumerate(right_edges, num_labels):
        # Divide the total width into equal parts. A column goes to the part in which its right edge lies.
        block = math.ceil(num_blocks * right_edge / total_width)
        blocks.setdefault(block, list(range(num_labels))).append(index)
    return list(blocks.values())


def _format_block(table: TextTable, columns: Sequence[int]) -> str:
    """Return some columns of a table. They are scaled down if the page is narrower than they are."""

    def format_row(cells: Sequence[Sequence[str]]) -> list[str]:
        lines = itertools.zip_longest(*(cells[index] for index in columns), fillvalue="")
        return [" & ".join(map(escape_tex, line)) + r" \\" for line in lines]

    alignment = "".join("l" if index < table.label_columns else "r" for index in columns)
    body = [line for row in table.rows for line in format_row([_wrap_cell(cell) for cell in row])]
    opening = [
        r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
        rf"\begin{{tabular}}{{{alignment}}}",
    ]
    closing = [r"\bottomrule", r"\end{tabular}}\par\medskip"]
    return "\n".join([*opening, r"\toprule", *format_row(_wrap_header(table)), r"\midrule", *body, *closing])


def _wrap_header(table: TextTable) -> list[list[str]]:
    """Return the lines of each heading, which break after commas. An arrow stays with its word."""
    return [[line for phrase in re.split("(?<=,) ", name) for line in _wrap(phrase, 12)] for name in table.head]


def _wrap_cell(text: str) -> list[str]:
    """Return the lines of a cell. An interval goes below its number: ``0.9 (0.8 to 1.0)`` gives two lines."""
    if match := re.fullmatch(r"(-?\d\S*) (\(\S+ to \S+\))(.*)", text):
        return [match[1] + match[3], match[2]]
    return _wrap(text, _CELL_CHARACTERS)


def _wrap(text: str, width: int) -> list[str]:
    joined = re.sub(" (?=[↑↓])", "\N{NO-BREAK SPACE}", text)
    return textwrap.wrap(joined, width, break_long_words=False, break_on_hyphens=False) or [""]


_TEX_ESCAPES = {
    "\\": r"\textbackslash{}",
    "&": r"\&",
    "%": r"\%",
    "$": r"\$",
    "#": r"\#",
    "_": r"\_",
    "{": r"\{",
    "}": r"\}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "`": r"\textasciigrave{}",
    "≤": r"$\leq$",
    "≥": r"$\geq$",
    "\u2212": "$-$",
    "±": r"$\pm$",
    "µ": r"$\mu$",
    "↑": r"$\uparrow$",
    "↓": r"$\downarrow$",
    "–": "--",
    "\n": " ",
    "\N{NO-BREAK SPACE}": "~",
}
_GREEK = re.compile(r"GREEK (SMALL|CAPITAL) LETTER (\w+)")
_LATIN_LOOKALIKES = dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo", strict=True))
"""The Greek letters for which LaTeX has no command."""


def escape_tex(text: str) -> str:
    """Return text escaped for LaTeX. The sign of a negative number becomes a minus."""
    text = re.sub(
        r"(?<![^\s(])-(?=\d)", "\N{MINUS SIGN}", unicodedata.normalize("NFC", escape_control_characters(text))
    )
    # Two hyphens would become a dash. Separate them with a NUL, which becomes "{}" once the braces have been escaped.
    escaped = re.sub("-(?=-)", "-\0", text)
    escaped = "".join(map(_escape_character, escaped)).replace("\0", "{}").replace(r"95 \%", r"95~\%")
    # After the line break of the previous row, LaTeX would read a leading "[" or "*" as its argument.
    return f"{{}}{escaped}" if escaped.lstrip().startswith(("[", "*")) else escaped


def _escape_character(character: str) -> str:
    if character in _TEX_ESCAPES or character in _LATIN_LOOKALIKES or character.isascii():
        return _TEX_ESCAPES.get(character) or _LATIN_LOOKALIKES.get(character, character)
    if "À" <= character <= "ÿ" and character not in "ÐÞðþ":  # LaTeX's default fonts have these
        return character
    if "Α" <= character <= "ω" and (greek := _GREEK.fullmatch(unicodedata.name(character, ""))):
        name = greek[2].replace("LAMDA", "LAMBDA")  # Unicode's spelling differs from LaTeX's
        return f"$\\{name.lower() if greek[1] == 'SMALL' else name.title()}$"
    return rf"\medvidletter{{{character}}}{{{ord(character):04X}}}"
