"""Put medvid's errors and remarks into words for one clip.

They are written for commands, and plugins add their own. The visitor of a page has no data set to edit and no command
line, and has never seen the name under which the server stores the clip.
"""

import re

from medvid.media.formats import clip_suffixes

_SENTENCE_END = re.compile(r"(?<=\.) (?=[A-Z])")
_CLAUSE_START = re.compile(r"(; |, or | with (?='ffmpeg ))")
_ASIDE = re.compile(r" \([^()]*\)")
_FOR_COMMANDS = re.compile(
    r"""(?<!\S)--[a-z]                                             # an option
      | \b(clip|dataset|evaluate|model|preprocess|study)[\w.]*=\S  # a setting
      | \bmedvid-run\b | \bffmpeg\ -                               # a command
      | \bfrom\ the\ data\b | \bmanifest\b | \bin\ Python\b | \bdivided\ by\ 255\b""",
    re.VERBOSE,
)
_REPLACEMENTS = {
    r"\bClip \S+: ": "",
    r"\bCase '[^']*'": "The clip",
    r" \(\w+Error: [^)]*\)": "",
    r"\bsave it as PNG\b": "save it as a video",
}


def reword_for_page(text: str, case_id: str = "clip") -> str:
    """Return a message without the server's names for the clip, and without advice that a visitor cannot follow.

    The first clause says what is wrong, and always stays.
    """
    endings = "|".join(map(re.escape, sorted(clip_suffixes(), key=len, reverse=True)))
    stored_name = rf"\bclip({endings})\b"
    text = re.sub(rf"\b(file|video) {stored_name}", r"\1", text)
    text = re.sub(stored_name, "the file", text)
    text = re.sub(rf"\bof {re.escape(case_id)}\b", "of this clip", text)
    text = _ASIDE.sub(lambda aside: "" if _FOR_COMMANDS.search(aside[0]) else aside[0], text)
    for pattern, replacement in _REPLACEMENTS.items():
        text = re.sub(pattern, replacement, text)
    sentences = [_drop_advice(sentence, index == 0) for index, sentence in enumerate(_SENTENCE_END.split(text))]
    return " ".join(filter(None, sentences))


def _drop_advice(sentence: str, keeps_first: bool) -> str:
    """Return a sentence without its clauses for commands; empty if it has no other."""
    first, *rest = _CLAUSE_START.split(sentence.removesuffix("."))
    clauses = [("", first), *zip(rest[::2], rest[1::2], strict=True)]
    kept = [
        (separator, clause)
        for index, (separator, clause) in enumerate(clauses)
        if (keeps_first and index == 0) or not _FOR_COMMANDS.search(clause)
    ]
    if not kept:
        return ""
    text = kept[0][1] + "".join(separator + clause for separator, clause in kept[1:])
    full_stop = "" if text.endswith(("?", "!")) else "."
    return f"{text[:1].upper()}{text[1:]}{full_stop}"
