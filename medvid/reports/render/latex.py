"""Tables as LaTeX that pdflatex compiles, and that fit a page however many rows and columns they have."""

import itertools
import math
import re
import textwrap
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import replace

from medvid.formatting import printable
from medvid.reports.render.tables import Table

_PAGE_CHARACTERS = 125
"""The width of a block. Further columns begin another block below it, which repeats the names of the rows."""
_PAGE_ROWS = 16
"""The rows, of up to two lines each, that a page holds beside the caption and the notes."""
_CELL_CHARACTERS = 30

_OPENING = r"""% Needs \usepackage{booktabs,graphicx}. A letter that pdflatex lacks appears as its Unicode number.
\providecommand{\medvidletter}[2]{\ifdefined\Umathchar#1\else
  \ifcsname u8:\detokenize{#1}\endcsname\UseTextSymbol{T1}{#1}\else[U+#2]\fi\fi}"""


def as_latex(tables: Sequence[Table]) -> str:
    """Return tables as floats. Title and lead are the caption, and the text after a table is a note below it."""
    return "\n\n".join([_OPENING, *(text for table in tables for text in _format_floats(table))]) + "\n"


def _format_floats(table: Table) -> Iterator[str]:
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


def _group_columns(table: Table) -> list[list[int]]:
    """Return the places of the columns of each block. Blocks are about equally wide, and begin with the names."""
    columns = zip(_break_head(table), *([_break_cell(cell) for cell in row] for row in table.rows), strict=True)
    widths = [2 + max(len(line) for cell in column for line in cell) for column in columns]
    labels = range(table.label_columns if table.label_columns < len(widths) else 1)  # a table of texts repeats one
    ends = list(itertools.accumulate(widths[len(labels) :]))
    room = max(_PAGE_CHARACTERS - sum(widths[: len(labels)]), _CELL_CHARACTERS)
    count = math.ceil(ends[-1] / room)
    groups: dict[int, list[int]] = {}
    for place, end in enumerate(ends, len(labels)):
        groups.setdefault(math.ceil(count * end / ends[-1]), list(labels)).append(place)
    return list(groups.values())


def _format_block(table: Table, columns: Sequence[int]) -> str:
    """Return some columns of a table. They are scaled down if the page is narrower than they are."""

    def format_row(cells: Sequence[Sequence[str]]) -> list[str]:
        lines = itertools.zip_longest(*(cells[place] for place in columns), fillvalue="")
        return [" & ".join(map(escape_tex, line)) + r" \\" for line in lines]

    alignment = "".join("l" if place < table.label_columns else "r" for place in columns)
    body = [line for row in table.rows for line in format_row([_break_cell(cell) for cell in row])]
    opening = [
        r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
        rf"\begin{{tabular}}{{{alignment}}}",
    ]
    closing = [r"\bottomrule", r"\end{tabular}}\par\medskip"]
    return "\n".join([*opening, r"\toprule", *format_row(_break_head(table)), r"\midrule", *body, *closing])


def _break_head(table: Table) -> list[list[str]]:
    """Return the lines of each heading, which break after commas. An arrow stays with its word."""
    return [[line for part in re.split("(?<=,) ", name) for line in _wrap(part, 12)] for name in table.head]


def _break_cell(text: str) -> list[str]:
    """Return the lines of a cell. An interval stands below its number."""
    if found := re.fullmatch(r"(-?\d\S*) (\(\S+ to \S+\))(.*)", text):
        return [found[1] + found[3], found[2]]
    return _wrap(text, _CELL_CHARACTERS)


def _wrap(text: str, width: int) -> list[str]:
    joined = re.sub(" (?=[↑↓])", "\N{NO-BREAK SPACE}", text)
    return textwrap.wrap(joined, width, break_long_words=False, break_on_hyphens=False) or [""]


_TEX = {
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
_LIKE_LATIN = dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo", strict=True))
"""The Greek letters for which LaTeX has no command."""


def escape_tex(text: str) -> str:
    """Return text escaped for LaTeX. The sign of a negative number becomes a minus."""
    text = re.sub(r"(?<![^\s(])-(?=\d)", "\N{MINUS SIGN}", unicodedata.normalize("NFC", printable(text)))
    escaped = re.sub("-(?=-)", "-\0", text)  # two hyphens would become a dash
    escaped = "".join(map(_escape_character, escaped)).replace("\0", "{}").replace(r"95 \%", r"95~\%")
    return f"{{}}{escaped}" if escaped.lstrip().startswith(("[", "*")) else escaped  # the line break before takes these


def _escape_character(character: str) -> str:
    if character in _TEX or character in _LIKE_LATIN or character.isascii():
        return _TEX.get(character) or _LIKE_LATIN.get(character, character)
    if "À" <= character <= "ÿ" and character not in "ÐÞðþ":  # LaTeX's default fonts have these
        return character
    if "Α" <= character <= "ω" and (greek := _GREEK.fullmatch(unicodedata.name(character, ""))):
        name = greek[2].replace("LAMDA", "LAMBDA")
        return f"$\\{name.lower() if greek[1] == 'SMALL' else name.title()}$"
    return rf"\medvidletter{{{character}}}{{{ord(character):04X}}}"
