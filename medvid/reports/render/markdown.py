"""Markdown escaping and tables. All text in a Markdown file goes through `escape`, so that it is shown literally."""

import re
from collections.abc import Sequence

from medvid.formatting import escape_control_characters

_MARKUP = re.compile(
    r"""
      [\\`*~|$\[]                        # escapes, code, emphasis, strike-through, cells, formulas, links and images
    | (?<![^\W_])_                       # after a letter or digit, it opens no emphasis
    | <(?!\s)                            # HTML and links, but not in "p < 0.001"
    | &(?=\#?\w+;)                       # entities
    | (?<!\w):(?=[\w+-]+:)               # emoji
    | ^[#>] | ^[-+](?=[-\s]|$)           # headings, quotations, lists and rules
    | (?<=\s)\#(?=\#*$)                  # the end of a heading
    """,
    re.VERBOSE,
)
_NUMBERED = re.compile(r"^(\d+)([.)])(?=\s|$)")
_ENTITIES = {"<": "&lt;", "&": "&amp;"}  # not every renderer takes a backslash before these


def escape(text: str) -> str:
    """Return a text on one line, which CommonMark and GitHub's extensions show as it is, wherever it stands."""
    line = " ".join(line_text.strip(" ") for line_text in re.split(r"\r?\n", text.replace("\t", " ")))
    line = _MARKUP.sub(lambda match: _ENTITIES.get(match[0], f"\\{match[0]}"), escape_control_characters(line).strip())
    return _NUMBERED.sub(r"\1\\\2", line)


def markdown_table(head: Sequence[str], rows: Sequence[Sequence[str]], numbers: bool = False) -> str:
    """Return a table of texts; with ``numbers``, all columns but the first are aligned to the right."""
    rule = ["---", *["---:" if numbers else "---"] * (len(head) - 1)]
    lines = [map(escape, head), rule, *(map(escape, row) for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
