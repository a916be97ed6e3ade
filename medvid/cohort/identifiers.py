"""Find patient identifiers (names, record numbers, birth dates) in a case, and in texts such as ids and paths.

A value counts as an identifier because of its column or DICOM tag, whatever its content. To find it in a text, the
identifier is normalised into *spellings* and the text into *phrases*; a match is a string that is in both sets.
"""

import functools
import itertools
import os
import re
import unicodedata
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from medvid.cohort.file_cache import compute_cached
from medvid.media.files import FileVersion
from medvid_core.data.cases import Case
from medvid_core.data.readers.formats import load_format
from medvid_core.errors import DataError

_IDENTIFYING_COLUMN = re.compile(
    r"(other)?(pat|pt|patients?|subject|participant|person)(first|middle|last|sur|family|given|full|birth)?names?"
    r"|(first|fore|middle|last|sur|family|given|full|maiden|birth|vor|nach|patienten)name|nameof(the)?patient"
    r"|(patient)?(mrn|empi|ssn|dob|birthdate|dateofbirth|birthday)|otherpatientids?|accession"
    r"|(medicalrecord|hospital|nhs|chart|accession|socialsecurity|insurance)(number|num|no|nr)"
)
_MAX_PHRASE_WORDS = 32  # as many as a UID can have
_MIN_RECORD_NUMBER_DIGITS = 5
_MAX_INSPECTED_FILES = 1000
_DICOM_MAGIC = b"DICM"
_DICOM_MAGIC_OFFSET = 128

# Lengths of names are in UTF-8 bytes, because a single Chinese character (3 bytes) can be a whole name.
_MIN_NAME_LENGTH = 2
_MIN_NAME_LENGTH_BESIDE_NUMBERS = 4
_MIN_DISTINCTIVE_NAME_LENGTH = 3
_MIN_DISTINCTIVE_CODE_LENGTH = 4
_MIN_LONG_NAME_LENGTH = 6


@functools.cache
def is_identifying(column: str) -> bool:
    """Whether a column holds names, record numbers or birth dates. Its cells must be in a case's ``metadata``."""
    return _IDENTIFYING_COLUMN.fullmatch("".join(split_words(column))) is not None


def list_identifying_cells(case: Case) -> list[str]:
    """Return the cells of a case's identifying columns, the empty ones too."""
    return [cell for column, cell in case.metadata.items() if is_identifying(column)]


def has_dicom_header(case: Case) -> bool:
    """Whether the video of a case is read from DICOM files."""
    source = case.streams["video"]
    file_format = getattr(source.options, "file_format", source.reader)
    return bool(source.paths) and (file_format == "dicom" or bool(case.study_uid))


def contains_dicom(folder: Path) -> bool:
    """Whether the first files under a folder include DICOM, judged by the extension or else by the magic bytes."""
    files = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
    for path in itertools.islice(files, _MAX_INSPECTED_FILES):
        if path.suffix.lower() in (".dcm", ".dicom", ".ima"):
            return True
        has_extension = path.suffix[1:2].isalpha()  # a UID as a file name ends in digits
        if not has_extension and path.is_file():
            with suppress(OSError), open(path, "rb") as file:
                if file.read(_DICOM_MAGIC_OFFSET + len(_DICOM_MAGIC))[_DICOM_MAGIC_OFFSET:] == _DICOM_MAGIC:
                    return True
    return False


def find_header_spellings(case: Case, texts: Sequence[str]) -> set[str]:
    """Return the spellings of the identifiers in a case's DICOM header that some of the texts repeat."""
    path = case.streams["video"].paths[0]

    @functools.cache
    def search_header() -> set[str]:
        identifiers = load_format("dicom").read_identifiers(path)  # type: ignore[attr-defined]
        return _find_spellings(identifiers, texts)

    try:
        # Identifiers must not be cached. Only the yes or no is, which saves reading headers of harmlessly named files.
        is_repeated = compute_cached(
            f"repeats {texts}", FileVersion.require(path, "file"), bool, lambda: bool(search_header())
        )
        return search_header() if is_repeated else set()
    except DataError:  # a file that has become unreadable is reported when its frames are read
        return set()


def _find_spellings(identifiers: Iterable[str], texts: Sequence[str]) -> set[str]:
    """Return the spellings of the identifiers that some of the texts repeat."""
    spellings = set[str]().union(*map(list_spellings, identifiers))
    return set[str]().union(*(select_repeated(spellings, text) for text in texts)) if spellings else set()


def select_repeated(spellings: set[str], text: str) -> set[str]:
    """Return the spellings that occur in a text as whole words. A long name may also occur within a word."""
    letters = "".join(split_words(text))
    long_names = (name for name in spellings if name.isalpha() and len(name.encode()) >= _MIN_LONG_NAME_LENGTH)
    within_words = {name for name in long_names if name in letters}
    return within_words | (spellings & list_phrases(text))


def is_distinctive(spelling: str) -> bool:
    """Whether a spelling is long enough not to occur by chance in the text of another case."""
    min_length = _MIN_DISTINCTIVE_NAME_LENGTH if spelling.isalpha() else _MIN_DISTINCTIVE_CODE_LENGTH
    return len(spelling.encode()) >= min_length


def list_naming_words(text: str) -> set[str]:
    """Return the words of a text that could be a name or a record number: all but single letters and counters."""
    return {
        word
        for word in split_words(text)
        if len(word.encode()) >= (_MIN_RECORD_NUMBER_DIGITS if word.isdigit() else _MIN_NAME_LENGTH)
    }


@functools.lru_cache(maxsize=1024)
def split_words(text: str) -> tuple[str, ...]:
    """Return the runs of letters and of digits, without case and accents: ``JoséDoe_07`` has jose, doe and 07."""
    if not text.isascii():
        text = "".join(letter for letter in unicodedata.normalize("NFKD", text) if not unicodedata.combining(letter))
    camel_case_split = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", text)
    return tuple(re.findall(r"\d+|[^\W\d_]+", camel_case_split.casefold()))


@functools.lru_cache(maxsize=1024)
def list_phrases(text: str) -> frozenset[str]:
    """Return every run of consecutive words in a text, joined without separators or leading zeros.

    Long words are also included without their first or last letter, which may be an initial, as in ``jsmith``.
    """
    words = split_words(text)
    bounds = (
        (start, stop) for stop in range(len(words) + 1) for start in range(max(0, stop - _MAX_PHRASE_WORDS), stop)
    )
    runs = {"".join(words[start:stop]).lstrip("0") for start, stop in bounds}
    long_words = (word for word in words if word.isalpha() and len(word) >= _MIN_LONG_NAME_LENGTH)
    trimmed = {variant for word in long_words for variant in (word[1:], word[:-1])}
    return frozenset(runs | trimmed)


def list_spellings(identifier: str) -> set[str]:
    """Return the normalised forms by which a name or number is recognised: the whole, and each longer word."""
    identifier = re.sub(r"(?<=\d)\.0+$", "", identifier)  # spreadsheets turn 4711 into 4711.0
    transcribed = identifier.lower().translate({ord("ä"): "ae", ord("ö"): "oe", ord("ü"): "ue"})
    spellings = set()
    for words in (split_words(identifier), split_words(transcribed)):
        names = [word for word in words if word.isalpha()]
        numbers = [word.lstrip("0") for word in words if word.isdigit()]
        spellings.add("".join(words).lstrip("0"))
        spellings.update(number for number in numbers if len(number) >= _MIN_RECORD_NUMBER_DIGITS)
        min_name_length = _MIN_NAME_LENGTH_BESIDE_NUMBERS if numbers else _MIN_NAME_LENGTH
        spellings.update(name for name in names if len(name.encode()) >= min_name_length)
        if not numbers:
            spellings.add("".join(reversed(names[:2])))  # with the given name first
    return spellings - {""}
