"""Quote a command-line argument so that it works in both cmd.exe and PowerShell, as far as they have a common form.

`subprocess.list2cmdline` does not quote for a shell: it leaves ``R&D``, ``budget$2026`` and ``[a,b]`` bare.

Usually the whole argument is put in double quotes, as in ``"R&D"``. That fails in three cases:

- It holds ``$``: PowerShell expands ``$name`` even within double quotes.
- It holds two ``%``: cmd.exe expands ``%name%`` likewise.
- It ends with a backslash, which would escape the closing quote.

Neither shell expands a name if a quote follows the sign. So in these cases, only the *segments* between such signs are
quoted, as in ``budget$"2026"``. The first segment begins as late as possible, since PowerShell ends a word that begins
with a quote at the next one.

Two kinds of arguments have no common form. One with a backtick or a typographic double quote gets PowerShell's form.
One that needs segments and begins with a special character gets that of cmd.exe.
"""

import re

_SEGMENT = re.compile(
    r"""
    (?: (?<=[$%])                 # A segment begins after $ or %,
      | (?=\\*[^\w./:=\\$%])      # or at a character that needs quotes, with any backslashes before it.
    )
    [^$%]*                        # It reaches up to the next $ or %,
    (?<!\\)                       # but does not end with a backslash.
    """,
    re.VERBOSE,
)
_SPECIAL_IN_POWERSHELL = re.compile("[`\u201c-\u201e]")
"""The backtick, which is PowerShell's escape character, and the typographic double quotes."""


def quote_for_windows(text: str) -> str:
    """Quote an argument that holds special characters. `medvid_core.errors.shell_quote` decides whether it does."""
    text = _SPECIAL_IN_POWERSHELL.sub(r"`\g<0>", text)
    text = re.sub(r'(\\*)"', r'\1\1""', text)  # a quote is doubled, and so are the backslashes before it
    needs_segments = "$" in text or text.count("%") > 1 or text.endswith("\\")
    if needs_segments:
        return _SEGMENT.sub(r'"\g<0>"', text)
    return f'"{text}"'
