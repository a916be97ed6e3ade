"""Give pseudonyms to the cases, patients and studies whose ids repeat a patient's name or number.

Names and numbers are known from the headers of files, and from columns such as ``patient_name`` and ``mrn``.
"""

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from medvid.cohort.known_files import recall
from medvid.cohort.pseudonyms import is_pseudonym, pseudonym
from medvid.media.files import FileVersion
from medvid_core.data.cases import Case, Index, replace_fields
from medvid_core.data.readers.formats import format_named
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark, has_code

_COLUMN = re.compile(
    r"(pat|patient|patients|subject|participant|person|first|last|sur|family|given|full)\W?_?name"
    r"|(patient)?\W?_?mrn|(medical\W?_?record|hospital|nhs)\W?_?(number|no)|empi",
    re.IGNORECASE,
)
_PLACEHOLDER = re.compile(
    r"anon|anonym\w*|deid\w*|unknown|removed|redacted|none|null|noname|name|dummy|x{3,}|test|demo|phantom|sample"
    r"|patient|subject|volunteer|case|study"
)
_NAMED_IMAGES = Remark(
    "note", "the names of its images identify the patient, so predicted masks are named by number", code="named_images"
)


def conceal_id(given_id: str) -> str:
    """Return the pseudonym of an id. A patient's number gets the same one as in a DICOM header without an issuer."""
    return pseudonym("patient", given_id)


def is_identifying(column: str) -> bool:
    """Whether a column holds names or record numbers. Its cells must be in a case's ``metadata`` to be concealed."""
    return _COLUMN.fullmatch(column) is not None


def conceal_ids(index: Index) -> Index:
    """Return the data with pseudonyms for the ids that identify a patient, and with their files in ``paths``."""
    videos = [video for case in (*index.cases, *index.unlabelled) for video in (case, *case.clips)]
    repeated = set[str]().union(*map(_find_repeated, () if index.synthetic else videos))
    if not repeated:
        return index
    names = {name for video in videos for name in _list_names(video)}
    renamed = {name: conceal_id(name) for name in names if _list_phrases(name) & repeated}
    if any(video.case_id in renamed for video in videos):  # so are files with an unreadable header, or an empty cell
        blank = {video.case_id for video in videos if "" in _list_identifying_cells(video)}
        renamed |= {name: conceal_id(name) for name in (index.skipped.keys() - names) | blank if not is_pseudonym(name)}
    images = {image for video in videos for image in _list_images(video)}
    telling = {image for image in images if image in renamed or _list_phrases(image) & repeated}
    paths = {renamed[name]: name for name in index.skipped if name in renamed}
    for video in videos:
        if video.case_id in renamed:
            paths[renamed[video.case_id]] = next(iter(video.streams["video"].paths), video.case_id)

    def conceal_word(match: re.Match[str]) -> str:
        return renamed.get(match[0]) or ("..." if _list_phrases(match[0]) & repeated else match[0])

    def conceal_text(text: str) -> str:
        return re.sub(r"""[^\s,:;()'"]+""", conceal_word, text)

    def conceal_note(note: Note) -> Note:
        if isinstance(note, str):
            return conceal_text(note)
        cases = tuple(renamed.get(case_id) or conceal_text(case_id) for case_id in note.cases)
        return replace(note, text=conceal_text(note.text), cases=cases)

    return replace(
        index,
        cases=tuple(_rename(case, renamed, telling) for case in index.cases),
        unlabelled=tuple(_rename(case, renamed, telling) for case in index.unlabelled),
        skipped={renamed.get(name, name): conceal_text(reason) for name, reason in index.skipped.items()},
        unannotated=frozenset(renamed.get(name, name) for name in index.unannotated),
        notes=tuple(map(conceal_note, index.notes)),
        paths={**index.paths, **paths},
    )


def name_frames(case: Case) -> list[str]:
    """Return the names of the frames' own files, so that masks can be paired with them; else their numbers."""
    names = [] if has_code(case.notes, _NAMED_IMAGES.code) else _list_images(case)
    return names if len({name.lower() for name in names}) == case.frames else number_frames(case.frames)


def number_frames(count: int) -> list[str]:
    """Return the names of masks that are not named after images."""
    return [f"{frame:05d}" for frame in range(count)]


def may_name_files(videos: Sequence[Case], files: Iterable[str]) -> bool:
    """Whether a report may name further files: the ids show such names already, and nothing points to identifiers."""
    return (
        all(re.search(r"\.(?!dcm|dicom|ima)[a-z]\w*$", file.lower()) for file in files)
        and all(video.case_id.split("/")[0] in "".join(video.streams["video"].paths[:1]) for video in videos)
        and not any(video.study_uid or _list_identifying_cells(video) for video in videos)
    )


def _list_images(case: Case) -> list[str]:
    """Return the names of a case's images, without their endings; none if it is another kind of video."""
    source = case.streams["video"]
    return [Path(path).stem for path in source.paths] if source.reader == "frames" else []


def _rename(case: Case, renamed: Mapping[str, str], telling: set[str]) -> Case:
    """Replace a case's ids, and note if one of its images has a ``telling`` name, which identifies a patient."""
    ids = {field: getattr(case, field) for field in ("case_id", "group_id", "listed_group", "study_id")}
    return replace_fields(
        case,
        notes=(*case.notes, _NAMED_IMAGES) if telling and telling.intersection(_list_images(case)) else case.notes,
        **{field: renamed.get(name, name) for field, name in ids.items()},
        metadata={column: renamed.get(cell, cell) for column, cell in case.metadata.items()},
        clips=tuple(_rename(clip, renamed, telling) for clip in case.clips),
    )


def _list_identifying_cells(case: Case) -> list[str]:
    return [cell for column, cell in case.metadata.items() if is_identifying(column)]


def _list_names(case: Case) -> list[str]:
    """Return what outputs call a case, its patient and its study, apart from pseudonyms."""
    names = (case.case_id, case.group_id, case.listed_group, case.study_id, *_list_identifying_cells(case))
    return [name for name in names if name and not is_pseudonym(name)]


def _find_repeated(case: Case) -> set[str]:
    """Return the phrases of a case's names that identify its patient."""
    source = case.streams["video"]
    file_format = getattr(source.options, "file_format", source.reader)
    is_dicom = bool(source.paths) and (file_format == "dicom" or bool(case.study_uid))
    if not (is_dicom or case.metadata) or not (names := _list_names(case)):
        return set()

    def find_in(identifiers: Iterable[str]) -> set[str]:
        spellings = set[str]().union(*map(_list_spellings, identifiers))
        return spellings and spellings & set[str]().union(*map(_list_phrases, names))

    def find_in_header() -> set[str]:
        return find_in(format_named("dicom").read_identifiers(source.paths[0]))  # type: ignore[attr-defined]

    repeated = find_in(_list_identifying_cells(case))
    with suppress(DataError):  # a file that has become unreadable is reported when its frames are read
        # The cache may hold no identifier, so it only spares the headers of files with harmless names.
        file = FileVersion.require(source.paths[0], "file") if is_dicom else None
        if file and recall(f"identifies {names}", file, bool, lambda: bool(find_in_header())):
            repeated |= find_in_header()
    return repeated


def _split_words(text: str) -> list[str]:
    """Return the runs of letters and of digits, without case and accents: ``JoséDoe_07`` has jose, doe and 07."""
    plain = "".join(letter for letter in unicodedata.normalize("NFKD", text) if not unicodedata.combining(letter))
    return re.findall(r"\d+|[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", plain).casefold())


def _list_phrases(name: str) -> set[str]:
    """Return each run of a name's words without separators and leading zeros, and long words without an initial."""
    words = _split_words(name)
    runs = {"".join(words[start:stop]) for stop in range(len(words) + 1) for start in range(stop)}
    trimmed = {part for word in words if word.isalpha() and len(word) > 5 for part in (word[1:], word[:-1])}
    return {run.lstrip("0") for run in runs} | trimmed


def _list_spellings(identifier: str) -> set[str]:
    """Return the phrases by which a name or number is recognised; none for ``P001`` or ``Anonymous^12``."""
    words = _split_words(identifier)
    spellings = {word.lstrip("0") for word in words if word.isdigit() and len(word.lstrip("0")) >= 5}
    if any(map(_PLACEHOLDER.fullmatch, words)):
        return spellings
    if sum(len(word.lstrip("0").encode()) for word in words) >= 4:  # in bytes: one Chinese character is a whole name
        spellings.add("".join(words).lstrip("0"))
    if all(word.isalpha() for word in words):
        with_given_name_first = "".join(words[1::-1])
        spellings |= {word for word in (*words, with_given_name_first) if len(word.encode()) >= 3}
    return spellings
