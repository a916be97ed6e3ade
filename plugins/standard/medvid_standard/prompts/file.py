"""Low-level parsing of a JSON file of prompts: size limits, lenient numbers, and the lookup of videos by name."""

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from medvid.cohort.pseudonyms import is_pseudonym
from medvid.measuring.names import id_key
from medvid.media.formats import strip_media_suffix
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, did_you_mean
from medvid_core.io.json import parse_json
from medvid_standard import limits

# Upper bounds for one prompt, with every key and indented. They reject a huge file before it is parsed.
_MAX_BYTES_PER_PROMPT = 500
_MAX_DELIMITERS_PER_PROMPT = 16  # commas and opening brackets


def read_prompt_entries(path: Path) -> list[Any]:
    """Return the list of prompts in a file.

    Raises:
        DataError: the file is missing, past a limit, or not JSON with such a list.
    """
    content = _parse_content(_read_within_limits(path), path)
    entries = content.get("prompts") if isinstance(content, Mapping) else None
    if not isinstance(entries, list) or not entries:
        raise DataError(f'{path} holds no prompts. Expected: {{"prompts": [{{"frame": 0, "points": [[x, y]]}}, …]}}.')
    for key in content:
        if key != "prompts":
            raise DataError(
                f"{path}: unknown key {key!r} beside 'prompts'. Everything belongs into the list of prompts."
            )
    if sum(_count_prompts(entry) for entry in entries if isinstance(entry, dict)) > limits.PROMPTS:
        raise _make_limit_error(path)
    return entries


def _read_within_limits(path: Path) -> bytes:
    """Return the bytes of a file, unless its size or its punctuation shows that it has too many prompts."""
    try:
        if path.stat().st_size > _MAX_BYTES_PER_PROMPT * (limits.PROMPTS + 1):
            raise _make_limit_error(path)
        data = path.read_bytes()
    except OSError as error:
        raise DataError(f"The prompts {path} cannot be read: {error.strerror}.") from error
    num_entries = data.count(b"{") - 1
    num_delimiters = data.count(b",") + data.count(b"[")
    if num_entries > limits.PROMPTS or num_delimiters > _MAX_DELIMITERS_PER_PROMPT * limits.PROMPTS:
        raise _make_limit_error(path)
    return data


def _make_limit_error(path: Path) -> DataError:
    return DataError(
        f"{path} holds more than {limits.PROMPTS:,} prompts, which is the limit. Divide it among the videos."
    )


def _parse_content(data: bytes, path: Path) -> Any:
    try:
        return parse_json(data, unique=True)
    except UnicodeDecodeError as error:
        raise DataError(f"{path} is not valid JSON: it is in another encoding. Save it as UTF-8.") from error
    except ValueError as error:
        raise DataError(f"{path} is not valid JSON: {error}.{_explain_json_error(data, str(error))}") from error


def _count_prompts(entry: dict[str, Any]) -> int:
    """Return the number of points, boxes and masks in an entry."""
    points = entry.get("points")
    num_points = len(points) if isinstance(points, list) else 0
    return num_points + len(entry.keys() & {"box", "mask"})


def _explain_json_error(data: bytes, error_text: str) -> str:
    """Return a likely cause of a JSON syntax error, as a sentence after a space; empty if none is apparent."""
    if "escape" in error_text:
        return " A backslash starts an escape: write the path with /."
    has_trailing_comma_or_comment = re.search(rb"(?m),\s*[]}]|^[ \t]*(//|/\*|#|```)", data)
    if has_trailing_comma_or_comment:
        return " JSON allows no comments, and no comma before a closing bracket."
    has_other_quotes = re.search("['\u2018-\u201e«»]", data.decode(errors="replace"))
    if error_text.startswith("Expecting") and has_other_quotes:
        return ' Use straight double quotes (").'
    return ""


def parse_number(value: Any) -> float | None:
    """Return a finite number, which may be in quotes; None for anything else."""
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return None
    try:
        parsed = float(value)
    except ValueError, OverflowError:
        return None
    return parsed if math.isfinite(parsed) else None


def parse_numbers(values: Any, count: int) -> list[float] | None:
    """Return a list of exactly ``count`` numbers; None for anything else."""
    if not isinstance(values, list) or len(values) != count:
        return None
    parsed = [item for item in map(parse_number, values) if item is not None]
    return parsed if len(parsed) == count else None


class CaseLookup:
    """An index of cases by the names that a file of prompts may use: their ids, and the names of their files."""

    def __init__(self, cases: Sequence[Case]) -> None:
        self.cases = {case.case_id: case for case in cases}
        self.cases_by_alias: dict[str, list[Case]] = {}
        for case in cases:
            for name in dict.fromkeys(map(id_key, _list_aliases(case))):
                self.cases_by_alias.setdefault(name, []).append(case)

    def find_case(self, name: Any, where: str) -> Case:
        """Return the case with this id or, if only one matches, with another spelling of it or with this file name.

        ``where`` locates the prompt in error messages. ``name`` may be None if there is only one case.

        Raises:
            DataError: none or several fit.
        """
        if name is None:
            if len(self.cases) != 1:
                raise DataError(f"{where} does not say for which of the {len(self.cases)} videos it is: add case.")
            return next(iter(self.cases.values()))
        text = str(name)
        if text in self.cases:
            return self.cases[text]
        matches = self.cases_by_alias.get(id_key(text.replace("\\", "/")), [])
        if len(matches) > 1:
            raise DataError(f"{where}: {len(matches)} videos have this name. Put its folder and / before it.")
        if not matches:
            raise DataError(f"{where}: there is no video {text[:200]!r}.{did_you_mean(text[:200], self.cases)}")
        return matches[0]


def _list_aliases(case: Case) -> list[str]:
    """Return a case's id and its file's name; for a pseudonym, every suffix of the path of its file or folder."""
    files = [Path(path) for path in case.streams["video"].paths[:2]]
    if len(files) > 1:  # a folder of frames
        paths = [file.parent for file in files]
    else:
        paths = [*files, *(file.with_name(strip_media_suffix(file)) for file in files)]
    if not is_pseudonym(case.case_id):
        return [case.case_id, *(path.name for path in paths[:1])]
    path_suffixes = ["/".join(path.parts[start:]) for path in paths for start in range(len(path.parts))]
    return [case.case_id, *path_suffixes]
