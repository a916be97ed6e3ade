"""The data set that reads packed shards. Opening it reads only the header and the index, and no shard."""

import gzip
import io
import re
import zlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.contents import CaseContent
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json
from medvid_core.specs import DatasetSpec, OutputSpec, Settings
from medvid_core.tasks import find_mask_output
from medvid_standard import limits
from medvid_standard.shards.index_rows import deserialise_case, restore_notes
from medvid_standard.shards.layout import HEADER_FILE, INDEX_FILE, PREFIX, ShardsHeader, digest, read_header
from medvid_standard.shards.store import read_file

_PHANTOMS = ("echo-phantom", "echo-landmarks", "segment-phantom", "motion-phantom", "gait-phantom")
"""The synthetic data sets of the versions whose index had no key ``synthetic``. New ones need no entry."""

_FOREIGN_SHARDS_ADVICE = (
    "WebDataset shards written by others have no index and name no patients: unpack them (tar -xf), list their clips "
    "in a manifest.csv, and pack that with medvid-run data pack."
)


def filter_safe_defaults(defaults: Settings) -> Settings:
    """Return the default settings that packed data are allowed to carry.

    Shards may come from someone else, and so must not choose folders or trackers, or leave burned-in text visible.
    """
    allowed_prefixes = ("clip.", "augment.")
    return {
        key: value for key, value in defaults.items() if key.startswith(allowed_prefixes) and key != "clip.black_out"
    }


def can_read(root: Path) -> bool:
    """Return whether ``data pack`` has written to this folder, even if it did not finish."""
    return (root / HEADER_FILE).is_file() or any(root.glob(f"{PREFIX}*.tar"))


def hint(root: Path) -> str:
    """Return advice if the path is one file of packed data, or holds other tools' tar files; else an empty string."""
    if advice := _advise_on_single_file(str(root)):
        return advice
    return _FOREIGN_SHARDS_ADVICE if root.suffix == ".tar" or any(root.glob("*.tar")) else ""


def _advise_on_single_file(location: str) -> str:
    """Return advice if a path or URL names one of the files that ``data pack`` writes."""
    match = re.fullmatch(rf"(?:(.*)[/\\])?({PREFIX}\d+\.(?:tar|rows\.gz)|{HEADER_FILE}|{INDEX_FILE})", location)
    return f"{match[2]} is only one file of packed data: give the folder, {match[1] or '.'}" if match else ""


def origin(root: Path | str) -> DatasetSpec:
    """Return name, tasks and suggested settings of the data set that was packed. Errors: as in `index`."""
    header = _require_header(root)
    return DatasetSpec(
        name=header.dataset, tasks=header.tasks, index="", defaults=filter_safe_defaults(header.defaults)
    )


def index(root: Path | str | None, config: object) -> Index:
    """List the cases with annotation.

    Raises:
        DataError: nothing is packed there, or the header or the index is damaged. StoreError: the store fails.
    """
    full_index, unlabelled_ids = _read_index(root)
    cases = (
        tuple(case for case in full_index.cases if case.case_id not in unlabelled_ids)
        if unlabelled_ids
        else full_index.cases
    )
    skipped = {**full_index.skipped, **dict.fromkeys(unlabelled_ids, "it has no annotation")}
    return replace(full_index, cases=cases, skipped=skipped, unannotated=frozenset(unlabelled_ids))


def unlabelled(root: Path | str | None, config: object) -> Index:
    """List all videos, annotated or not. Errors: as in `index`."""
    return _read_index(root)[0]


def _require_header(root: Path | str | None) -> ShardsHeader:
    if root is None:
        raise DataError("No shards were given. Name the folder or URL that medvid-run data pack wrote with --data.")
    if advice := _advise_on_single_file(str(root)):
        raise DataError(advice)
    if (header := read_header(str(root))) is None:
        raise DataError(
            f"There is no {HEADER_FILE} at {root}. Check the address; if medvid-run data pack was stopped, repeat it. "
            f"{_FOREIGN_SHARDS_ADVICE}"
        )
    return header


def _iterate_index_rows(content: bytes) -> Iterator[Any]:
    """Yield the rows of a gzipped index. Parsing many lines at once is faster, and lets them share their keys."""
    with gzip.GzipFile(fileobj=io.BytesIO(content)) as file:
        while lines := file.read(2**17) + file.readline(limits.TABLE_BYTES):
            subject = f"The decompressed content of {INDEX_FILE}"
            limits.check_bytes(subject, file.tell(), limits.UNPACKED_BYTES, "Pack fewer cases.")
            yield from parse_json(b"[%b]" % lines.rstrip().replace(b"\n", b","))


def _read_index(root: Path | str | None) -> tuple[Index, dict[str, None]]:
    """Return the index of all cases, and the ids of those without annotation, as an ordered set.

    The statistics of the masks are imported from the index, so that no mask has to be read.
    """
    header = _require_header(root)
    url = str(root)
    content = read_file(f"{url}/{INDEX_FILE}")
    advice = "Repeat medvid-run data pack, which writes it again."
    if content is None or digest(content) != header.index:
        raise DataError(f"{url}/{INDEX_FILE} is missing, truncated or altered. {advice}")
    cases: list[Case] = []
    unlabelled_ids: dict[str, None] = {}
    is_synthetic = header.dataset in _PHANTOMS
    try:
        outputs = tuple(map(OutputSpec.from_dict, header.outputs))
        mask_output = find_mask_output(outputs)
        import_mask_statistics = CaseContent.build_importer(mask_output) if mask_output else None
        for row in _iterate_index_rows(content):
            case = deserialise_case(row, url)
            cases.append(case)
            is_synthetic = is_synthetic or row.get("synthetic") is True
            if row.get("unlabelled"):
                unlabelled_ids[case.case_id] = None
            elif import_mask_statistics is not None:
                import_mask_statistics(case, row["masks"])
    except (KeyError, TypeError, ValueError, AttributeError, OSError, EOFError, zlib.error) as error:
        raise DataError(f"{url}/{INDEX_FILE} cannot be read ({error!r}). {advice}") from error
    notes = restore_notes(header.notes, header.remarks)
    full_index = Index(cases=tuple(cases), outputs=outputs, skipped=header.skipped, notes=notes, synthetic=is_synthetic)
    return full_index, unlabelled_ids
