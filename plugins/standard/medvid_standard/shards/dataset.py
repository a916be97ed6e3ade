"""The data set of shards. Opening it reads two files, the head and the index, and no shard."""

import gzip
import io
import re
import zlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.contents import Content
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json
from medvid_core.specs import DatasetSpec, OutputSpec, Settings
from medvid_core.tasks import masks_of
from medvid_standard import limits
from medvid_standard.shards.layout import HEAD, INDEX, PREFIX, Head, case_of, digest, read_head, restore_notes
from medvid_standard.shards.store import read_file

_PHANTOMS = ("echo-phantom", "echo-landmarks", "segment-phantom", "motion-phantom", "gait-phantom")
"""The synthetic data sets of the versions whose index did not say ``synthetic``. New ones need no entry."""

_FOREIGN = (
    "WebDataset shards written by others have no index and name no patients: unpack them (tar -xf), list their clips "
    "in a manifest.csv, and pack that with medvid-run data pack."
)


def suggested(defaults: Settings) -> Settings:
    """Return the settings that packed data may suggest: others must not choose folders, trackers or visible text."""
    allowed = ("clip.", "augment.")
    return {key: value for key, value in defaults.items() if key.startswith(allowed) and key != "clip.black_out"}


def can_read(root: Path) -> bool:
    """Whether ``data pack`` has written to this folder, to the end or not."""
    return (root / HEAD).is_file() or any(root.glob(f"{PREFIX}*.tar"))


def hint(root: Path) -> str:
    """Return what to do with one file of packed data, or with the tar files of others; empty for anything else."""
    return _one_file(str(root)) or (_FOREIGN if root.suffix == ".tar" or any(root.glob("*.tar")) else "")


def _one_file(place: str) -> str:
    """Return advice if a path or URL names one of the files that ``data pack`` writes."""
    found = re.fullmatch(rf"(?:(.*)[/\\])?({PREFIX}\d+\.(?:tar|rows\.gz)|{HEAD}|{INDEX})", place)
    return f"{found[2]} is only one file of packed data: give the folder, {found[1] or '.'}" if found else ""


def origin(root: Path | str) -> DatasetSpec:
    """Return name, tasks and suggested settings of the data set that was packed. Errors: as in `index`."""
    head = _head(root)
    return DatasetSpec(name=head.dataset, tasks=head.tasks, index="", defaults=suggested(head.defaults))


def index(root: Path | str | None, config: object) -> Index:
    """List the cases with annotation.

    Raises:
        DataError: nothing is packed there, or head or index are damaged. StoreError: the store fails.
    """
    found, bare = _listed(root)
    cases = tuple(case for case in found.cases if case.case_id not in bare) if bare else found.cases
    skipped = {**found.skipped, **dict.fromkeys(bare, "it has no annotation")}
    return replace(found, cases=cases, skipped=skipped, unannotated=frozenset(bare))


def unlabelled(root: Path | str | None, config: object) -> Index:
    """List all videos, annotated or not. Errors: as in `index`."""
    return _listed(root)[0]


def _head(root: Path | str | None) -> Head:
    if root is None:
        raise DataError("No shards were given. Name the folder or URL that medvid-run data pack wrote with --data.")
    if advice := _one_file(str(root)):
        raise DataError(advice)
    if (head := read_head(str(root))) is None:
        raise DataError(
            f"There is no {HEAD} at {root}. Check the address; if medvid-run data pack was stopped, repeat it. "
            f"{_FOREIGN}"
        )
    return head


def _rows(content: bytes) -> Iterator[Any]:
    """Yield the lines of an index. Many are parsed at once, which is faster and lets them share their keys."""
    with gzip.GzipFile(fileobj=io.BytesIO(content)) as file:
        while lines := file.read(2**17) + file.readline(limits.TABLE_BYTES):
            limits.check_bytes(f"What {INDEX} unpacks to", file.tell(), limits.UNPACKED_BYTES, "Pack fewer cases.")
            yield from parse_json(b"[%b]" % lines.rstrip().replace(b"\n", b","))


def _listed(root: Path | str | None) -> tuple[Index, dict[str, None]]:
    """Return all cases, and the ids of those without annotation. What their masks hold need not be read again."""
    head, url = _head(root), str(root)
    content, damaged = read_file(f"{url}/{INDEX}"), "Repeat medvid-run data pack, which writes it again."
    if content is None or digest(content) != head.index:
        raise DataError(f"{url}/{INDEX} is missing, truncated or altered. {damaged}")
    cases: list[Case] = []
    bare: dict[str, None] = {}
    drawn = head.dataset in _PHANTOMS
    try:
        outputs = tuple(map(OutputSpec.from_dict, head.outputs))
        take_masks = Content.build_importer(masks) if (masks := masks_of(outputs)) else None
        for row in _rows(content):
            cases.append(case := case_of(row, url))
            drawn = drawn or row.get("synthetic") is True
            if row.get("unlabelled"):
                bare[case.case_id] = None
            elif take_masks is not None:
                take_masks(case, row["masks"])
    except (KeyError, TypeError, ValueError, AttributeError, OSError, EOFError, zlib.error) as error:
        raise DataError(f"{url}/{INDEX} cannot be read ({error!r}). {damaged}") from error
    notes = restore_notes(head.notes, head.remarks)
    return Index(cases=tuple(cases), outputs=outputs, skipped=head.skipped, notes=notes, synthetic=drawn), bare
