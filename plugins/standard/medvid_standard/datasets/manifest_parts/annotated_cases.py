"""Turn the rows of a manifest into annotated cases, and list the outputs that a model can learn from them.

| columns | output |
| --- | --- |
| ``mask`` | masks |
| ``label``, ``anomaly``, or numbers | one for each of these *target columns* |
| ``frame_labels`` | classes of frames, or events |
| ``points`` | landmarks |
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UnannotatedError
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.frame_column import add_frame_labels
from medvid_standard.datasets.manifest_parts.frame_labels import check_label_units
from medvid_standard.datasets.manifest_parts.labels import find_columns
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import (
    ManifestRow,
)
from medvid_standard.datasets.manifest_parts.patient_columns import check_patient_ids
from medvid_standard.datasets.manifest_parts.points import find_points
from medvid_standard.datasets.manifest_parts.row_reader import RowReader
from medvid_standard.datasets.masks import joined_masks
from medvid_standard.datasets.masks.mask_names import describe_foreign_masks
from medvid_standard.datasets.masks.masks import make_mask_plan
from medvid_standard.datasets.masks.matching import resolve_masks
from medvid_standard.tables import ParsedTable


def list_annotated_cases(
    table: ParsedTable, rows: Sequence[ManifestRow], config: ManifestConfig, listing: Listing
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the cases and their outputs. Skipped clips are reported to ``listing``, and notes to ``table.notes``.

    Raises:
        DataError: if no row has an annotation, or one does not fit.
    """
    has_masks = any(row.cells.get("mask") for row in rows)
    has_frame_labels = any(row.cells.get("frame_labels") for row in rows)
    mask_plan = make_mask_plan(config) if has_masks else None
    do_classes_name_labels = config.classes and not config.labels and not has_masks
    if do_classes_name_labels:
        config = replace(config, labels=tuple(config.classes))

    # `extra` holds the cells of the columns that have no fixed meaning.
    numbered_rows = [(row.number, row.cells | row.extra) for row in rows]
    target_columns = find_columns(numbered_rows, config, table.path)
    point_column = find_points(numbered_rows, config.points, table.path, min_likelihood=config.min_likelihood)
    has_other_annotations = bool(target_columns) or point_column is not None or has_frame_labels
    if not has_masks and not has_other_annotations:
        raise _make_unannotated_error(table)

    reader = RowReader(
        listing, config.covariates, mask_plan, target_columns, point_column, needs_mask=not has_other_annotations
    )
    cases, rows_of_cases = reader.read(rows)
    table.notes.extend((*check_patient_ids(table, cases), *check_label_units(cases), *_describe_joined_masks(cases)))
    frame_outputs: list[OutputSpec] = []
    if has_frame_labels and cases:
        cases, frame_outputs = add_frame_labels(cases, rows_of_cases, table, config)
    cases, mask_outputs = resolve_masks(cases, mask_plan, config)

    clip_outputs = [column.output for column in target_columns if column.output.name != "anomaly"]
    anomaly_outputs = [column.output for column in target_columns if column.output.name == "anomaly"]
    point_outputs = [point_column.output] if point_column else []
    outputs = [*mask_outputs, *clip_outputs, *frame_outputs, *anomaly_outputs, *point_outputs]
    _require_unique_names(outputs, table.path)
    return cases, outputs


def _make_unannotated_error(table: ParsedTable) -> UnannotatedError:
    applies_trained_model = bool(NewData.get_current())
    purpose = "score" if applies_trained_model else "learn"
    return UnannotatedError(
        f"{table.path} has no mask and no label in any row: there is nothing to {purpose}. Fill the column mask, "
        "label, frame_labels, anomaly or points, or name a column of classes with dataset.label_column=… or "
        f"columns of numbers with dataset.targets=[…]; columns found: {table.format_columns()}."
    )


def _describe_joined_masks(cases: Sequence[Case]) -> list[Note]:
    """Return a warning if a mask pattern such as ``a*.png`` also matches the masks of another image."""
    mask_by_image = {
        Path(case.streams["video"].paths[0]): case.streams.get("mask") for case in cases if case.frames == 1
    }
    mask_files_by_image = {
        image: map(Path, mask.paths)
        for image, mask in mask_by_image.items()
        if mask and mask.reader == joined_masks.READER  # it is joined from several files
    }
    return describe_foreign_masks(list(mask_by_image), mask_files_by_image) if mask_files_by_image else []


def _require_unique_names(outputs: Sequence[OutputSpec], table_path: Path) -> None:
    names = [output.name for output in outputs]
    if duplicates := [name for name in names if names.count(name) > 1]:
        raise DataError(
            f"{table_path}: two outputs would be called {duplicates[0]!r}. Rename that action, tier or column."
        )
