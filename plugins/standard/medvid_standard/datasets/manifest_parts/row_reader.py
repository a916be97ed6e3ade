"""Turn the rows of a manifest, the table that lists a data set, into cases: clips with their annotations.

```text
file,mask,label
a.mp4,masks/a,benign        → the case "a", with its masks and its class
b.mp4,none,benign           → the case "b", whose masks are all background
stack.dcm,,malignant        → one case for each slice, if the file holds several
```

A *clip* (`Media`) is one sequence of frames, also called a *cine*. A row may name several, such as the slices of a
cardiac MRI stack; its optional column ``cine`` chooses one. A *covariate* is a number that the model gets as input.

A `ManifestRow` has the standard columns in ``cells``, and the user's own columns (metadata, covariates) in ``extra``.
The *name* of a row is its ``case_id``, or else its file without the suffix; the ids of its cases are made from that. A
*pseudonym* is a case id that hides the patient: errors about such a case show no paths.

For each row, `RowReader` locates the files, reads the header of each clip, and attaches the annotations. A wrong path
or cell is an error. A file that exists but cannot be read is only skipped.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.pseudonyms import is_pseudonym
from medvid.faults import collect_data_errors
from medvid.media.formats import strip_media_suffix
from medvid_core.data.cases import Case, Source, Target
from medvid_core.data.readers import image_size
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts import class_lists
from medvid_standard.datasets.manifest_parts.labels import TargetColumn, make_column_error
from medvid_standard.datasets.manifest_parts.manifest_rows import ManifestRow
from medvid_standard.datasets.manifest_parts.points import PointColumn
from medvid_standard.datasets.mask_paths import has_slice_positions, locate_masks
from medvid_standard.datasets.masks.joined_masks import join_masks
from medvid_standard.datasets.masks.mask_alignment import SINGLE_PHASE_ADVICE
from medvid_standard.datasets.masks.masks import MaskPlan
from medvid_standard.datasets.masks.matching import attach_masks, require_readable
from medvid_standard.datasets.media import locate_all

_FRAME_INTERVAL_WARNING = Remark(
    "guess", "The column fps seems to hold the seconds between two frames: give frames per second."
)
_REORDERED_NOTE = (
    "The DICOM file does not store its frames in time order: annotations are assumed to number them in time order."
)


class _RowMasks(NamedTuple):
    """The content of a row's mask cell.

    Attributes:
        files: the mask files; None if there are none.
        are_all_background: whether the cell is the word "none", which declares that there is nothing to segment.
        lack_slice_positions: whether the files do not say to which slice of a stack their masks belong.
    """

    files: Media | None
    are_all_background: bool
    lack_slice_positions: bool


@dataclass(frozen=True)
class RowReader:
    """A converter from manifest rows to cases.

    Attributes:
        listing: receives the reason for each skipped clip. Its root is the path of the table.
        covariates: the columns that become numeric input streams.
        mask_plan: how masks are read; None if they are not.
        target_columns: the label columns.
        point_column: the keypoint column, if there is one.
        needs_mask: whether masks are the only annotation, so that a row without one is skipped.
    """

    listing: Listing
    covariates: Sequence[str]
    mask_plan: MaskPlan | None = None
    target_columns: Sequence[TargetColumn] = ()
    point_column: PointColumn | None = None
    needs_mask: bool = False

    def read(self, rows: Sequence[ManifestRow]) -> tuple[list[Case], list[ManifestRow]]:
        """Return the cases, and the row of each. The errors of all rows are raised together as one `DataError`."""
        cases_with_rows: list[tuple[Case, ManifestRow]] = []
        with collect_data_errors() as checked:
            for row in rows:
                with checked():
                    cases_with_rows += [(case, row) for case in self._read_row(row)]
        return [case for case, _ in cases_with_rows], [row for _, row in cases_with_rows]

    @property
    def _table_path(self) -> Path:
        return self.listing.root

    def _read_row(self, row: ManifestRow) -> list[Case]:
        """Return the case of a row, or one for each of its slices. Unreadable clips are recorded as skipped."""
        name = row.cells.get("case_id") or _make_default_name(row.cells["file"])
        clips = self._locate_clips(row)
        mask_cell = row.cells.get("mask", "") if self.mask_plan else ""
        if self.needs_mask and not mask_cell:
            self.listing.skip_unannotated(name, f"row {row.number} has no mask")
            return []
        masks = self._locate_masks(row, mask_cell)
        self._require_unambiguous_slice(row, clips, masks)

        cases: list[Case] = []
        for clip in clips:
            case = self._read_clip(row, name, clip, masks, is_only_clip=len(clips) == 1)
            if case is None:
                continue
            # Some slices of a stack may lack masks, but not all: the last must have them if no earlier one does.
            must_have_masks = clip is clips[-1] and not any("mask" in earlier.streams for earlier in cases)
            cases.append(self._add_masks(case, row, name, clip, masks, optional=not must_have_masks))
        return cases

    def _add_masks(
        self, case: Case, row: ManifestRow, name: str, clip: Media, masks: _RowMasks, *, optional: bool
    ) -> Case:
        """Return a case with its masks. If they are ``optional``, the files need not have any for this slice."""
        if not self.mask_plan:
            return case
        if masks.files:
            with self._name_row_in_errors(row, clip, name):
                return attach_masks(case, masks.files, self.mask_plan, clip, optional=optional)
        if masks.are_all_background:
            return join_masks(case, [], self.mask_plan)  # no mask files: every frame is background
        return case

    def _read_clip(self, row: ManifestRow, name: str, clip: Media, masks: _RowMasks, is_only_clip: bool) -> Case | None:
        """Return a clip as a case, still without masks; None if it or its masks are unreadable, which is recorded."""
        keeps_given_id = is_only_clip and row.cells.get("case_id")
        case_id = name if keeps_given_id else clip.format_name(name)
        try:
            info = clip.read_header()
            _require_readable_masks(masks, clip)
        except DataError as error:
            self.listing.skipped[case_id] = str(error)
            return None
        case = _make_case(row, self._table_path, name, clip, info, self.target_columns)
        case = replace(case, case_id=case_id)  # the id differs between the slices of a row, and the patient does not
        case = self._add_covariates_and_points(case, row, clip)
        is_reordered = list(clip.frame_indices) != sorted(clip.frame_indices)
        is_annotated_by_frame = case.points or row.cells.get("frame_labels") or masks.lack_slice_positions
        if is_reordered and is_annotated_by_frame:
            return replace(case, notes=(*case.notes, _REORDERED_NOTE))
        return case

    def _locate_masks(self, row: ManifestRow, mask_cell: str) -> _RowMasks:
        """Interpret a mask cell: empty, a path, or the word "none" (unless a file has that name)."""
        are_all_background = mask_cell == "none" and not (self._table_path.parent / mask_cell).exists()
        if not mask_cell or are_all_background:
            return _RowMasks(files=None, are_all_background=are_all_background, lack_slice_positions=False)
        files = _locate(self._table_path, row, "mask", locate_masks)
        return _RowMasks(files, are_all_background=False, lack_slice_positions=not has_slice_positions(files))

    def _locate_clips(self, row: ManifestRow) -> list[Media]:
        """Return the clips that a row's file cell names, each cut to the row's frame count if it gives one."""
        find_clips = functools.partial(
            locate_all, cine=_get_metadata_cell(row, "cine"), masks=row.cells.get("mask", "")
        )
        clips = _locate(self._table_path, row, "file", find_clips)
        return [class_lists.take_listed_frames(clip, row) for clip in clips]

    def _add_covariates_and_points(self, case: Case, row: ManifestRow, clip: Media) -> Case:
        covariate_streams = _make_covariate_streams(row, self._table_path, self.covariates)
        case = replace(case, streams={**case.streams, **covariate_streams})
        if self.point_column is None:
            return case
        return self.point_column.add_to(case, row.number, clip, self._table_path)

    def _require_unambiguous_slice(self, row: ManifestRow, clips: Sequence[Media], masks: _RowMasks) -> None:
        """Raise a `DataError` if a row names several clips, but its annotations can belong to only one of them."""
        has_points = self.point_column and row.cells.get("points")
        describes_one_slice = _get_metadata_cell(row, "slice") or has_points or masks.lack_slice_positions
        if len(clips) <= 1 or not describes_one_slice:
            return
        labels = join_truncated([clip.label for clip in clips], 20)
        nifti_advice = f" {SINGLE_PHASE_ADVICE}" if masks.files and masks.files.reader == "nifti" else ""
        raise DataError(
            f"{self._table_path}, row {row.number}: the file column names {len(clips)} cines, but the row describes "
            f"one slice. Say which in a column cine: {labels}.{nifti_advice}"
        )

    @contextmanager
    def _name_row_in_errors(self, row: ManifestRow, clip: Media, name: str) -> Iterator[None]:
        """Prefix a `DataError` with the row. If the case's name is a pseudonym, it replaces the path of the clip."""
        try:
            yield
        except DataError as error:
            problem = str(error).replace(str(clip.origin), name) if is_pseudonym(name) else error
            raise DataError(f"{self._table_path}, row {row.number}: {problem}") from None


def _require_readable_masks(masks: _RowMasks, clip: Media) -> None:
    """Raise a `DataError` if the masks of a clip could not be loaded."""
    if masks.files is not None:
        require_readable(masks.files)
    elif masks.are_all_background:
        image_size(clip.source())  # such masks are made at the size of a frame; this raises if that is unreadable


def _get_metadata_cell(row: ManifestRow, column: str) -> str:
    """Return the cell of a metadata column, whose name may be in lower, title or upper case."""
    return row.extra.get(column) or row.extra.get(column.title()) or row.extra.get(column.upper(), "")


def _make_default_name(file: str) -> str:
    """Name a row without a case id: ``in/a.mp4`` → ``in/a``; ``a/*.png`` → ``a``; ``../a.mp4`` → ``a``."""
    path = Path(file)
    is_glob = "*" in path.name or "?" in path.name
    path = path.parent if is_glob else path.with_name(strip_media_suffix(path))
    is_outside_data = path.is_absolute() or ".." in path.parts
    return path.name if is_outside_data else path.as_posix()


def _locate[T](table_path: Path, row: ManifestRow, column: str, find: Callable[[Path, str], T]) -> T:
    """Find the files a cell names, relative to the table."""
    try:
        return find(table_path.parent, row.cells[column])
    except (DataError, ValueError) as error:
        # Paths may identify patients, so they are not shown if the case ids are pseudonyms.
        reason = "no clip is there" if is_pseudonym(row.cells.get("case_id", "")) else error
        raise DataError(f"{table_path}, row {row.number}, column {column}: {reason}. Correct the path.") from None


def _make_case(
    row: ManifestRow, table_path: Path, name: str, clip: Media, info: CineInfo, columns: Sequence[TargetColumn]
) -> Case:
    """Return the case of a row, without its masks. Values in the table take precedence over the file's header."""
    cells = row.cells
    fps_values = _parse_numbers(cells.get("fps", ""))
    fps = fps_values[0] if fps_values else None
    spacing = _parse_numbers(cells.get("spacing_mm", ""))  # "0.3 0.4", or "0.3" for both axes
    notes: list[Note] = []
    if fps is not None and info.fps and _is_frame_interval(fps, info.fps):
        notes.append(_FRAME_INTERVAL_WARNING)
    info_with_fps = info if fps is None else replace(info, fps=fps, times_s=())
    targets, frame_targets = _read_targets(row, table_path, info_with_fps, columns, notes)
    return info.case(  # takes from the header whatever is not given here
        case_id=name,
        group_id=cells.get("group_id") or info.patient or cells.get("study_id") or name,
        streams={"video": clip.source()},
        split=cells.get("split") or None,
        fps=fps,
        spacing=(spacing[0], spacing[-1]) if spacing else None,
        targets=targets,
        frame_targets=frame_targets,
        metadata=row.extra,
        study_id=cells.get("study_id", ""),
        stratum=cells.get("stratum", ""),
        view=cells.get("view", ""),
        visit_time=cells.get("visit_time", ""),
        notes=notes,
    )


def _parse_numbers(cell: str) -> list[float]:
    return [float(value) for value in cell.split()]


def _read_targets(
    row: ManifestRow, table_path: Path, info: CineInfo, columns: Sequence[TargetColumn], notes: list[Note]
) -> tuple[dict[str, Target], dict[str, tuple[float, ...]]]:
    """Return the targets of the whole clip and those of each frame, by output. Warnings are appended to ``notes``."""
    all_cells = row.cells | row.extra
    targets: dict[str, Target] = {}
    frame_targets: dict[str, tuple[float, ...]] = {}
    for column in columns:
        target, per_frame = column.read(all_cells, info, f"{table_path}, row {row.number}", notes)
        if target is not None:
            targets[column.output.name] = target
        if per_frame:
            frame_targets[column.output.name] = per_frame
    return targets, frame_targets


def _is_frame_interval(table_fps: float, header_fps: float) -> bool:
    """Return whether the table seems to hold seconds per frame, such as 0.04 where the header has 25 fps."""
    return table_fps < 0.5 and abs(table_fps * header_fps - 1) < 0.02


def _make_covariate_streams(row: ManifestRow, table_path: Path, names: Sequence[str]) -> dict[str, Source]:
    """Return a stream of one number for each covariate."""
    streams = {}
    for name in names:
        if name not in row.extra:
            raise make_column_error(table_path, name, "covariates", list(row.extra))
        value = float(row.extra[name] or "nan")
        streams[name] = Source(reader="", kind="numbers", options=(value,))
    return streams
