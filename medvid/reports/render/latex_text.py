"""Escape any text so that pdflatex compiles it. The document needs the `PREAMBLE`."""

import re
import unicodedata

from medvid.formatting import escape_control_characters

PREAMBLE = r"""% Needs \usepackage{booktabs,graphicx}. A letter that pdflatex lacks appears as its Unicode number.
\providecommand{\medvidletter}[2]{\ifdefined\Umathchar#1\else
  \ifcsname u8:\detokenize{#1}\endcsname\UseTextSymbol{T1}{#1}\else[U+#2]\fi\fi}"""
"""Defines ``\\medvidletter{LETTER}{HEX}``, which prints a letter if the engine has it, and else ``[U+HEX]``."""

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
_NEGATIVE_SIGN = re.compile(r"(?<![^\s(])-(?=\d)")
"""A hyphen before a digit, at the start or after a space or "(". It matches in ``(-1 to -2)``, but not in ``top-5``."""


def escape_tex(text: str) -> str:
    """Return text escaped for LaTeX. The sign of a negative number becomes a minus."""
    text = unicodedata.normalize("NFC", escape_control_characters(text))
    text = _NEGATIVE_SIGN.sub("\N{MINUS SIGN}", text)
    # Two hyphens would become a dash. Separate them with a NUL, which becomes "{}" once the braces have been escaped.
    text = re.sub("-(?=-)", "-\0", text)
    escaped = "".join(map(_escape_character, text))
    escaped = escaped.replace("\0", "{}")
    escaped = escaped.replace(r"95 \%", r"95~\%")  # no line break within "95 %"
    # After the line break of the previous row, LaTeX would read a leading "[" or "*" as its argument.
    if escaped.lstrip().startswith(("[", "*")):
        return "{}" + escaped
    return escaped


def _escape_character(character: str) -> str:
    if character in _TEX_ESCAPES:
        return _TEX_ESCAPES[character]
    if character in _LATIN_LOOKALIKES:
        return _LATIN_LOOKALIKES[character]
    is_in_default_fonts = character.isascii() or ("À" <= character <= "ÿ" and character not in "ÐÞðþ")
    if is_in_default_fonts:
        return character
    if command := _find_greek_command(character):
        return rf"$\{command}$"
    return rf"\medvidletter{{{character}}}{{{ord(character):04X}}}"


def _find_greek_command(character: str) -> str | None:
    """Return the name of LaTeX's command for a plain Greek letter, such as ``beta`` or ``Delta``; else None."""
    if not "\N{GREEK CAPITAL LETTER ALPHA}" <= character <= "\N{GREEK SMALL LETTER OMEGA}":
        return None
    match = _GREEK.fullmatch(unicodedata.name(character, ""))
    if match is None:
        return None
    letter_case, name = match.groups()
    name = name.replace("LAMDA", "LAMBDA")  # Unicode's spelling differs from LaTeX's
    return name.lower() if letter_case == "SMALL" else name.title()
