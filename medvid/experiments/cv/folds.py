"""The folds of a cross-validation: created once, written to a file, and read from it afterwards."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.contents import Content
from medvid.cohort.folds import Folds
from medvid.cohort.index import check_processes_have_same_data, find_damaged_masks, index_data
from medvid.cohort.lineage import Lineage
from medvid.cohort.preparation import plan_preparation, prepare_index
from medvid.cohort.pseudonyms import write_paths
from medvid.cohort.splits import fixes_parts
from medvid.evaluation.staleness import CurrentData, can_score_new_annotations, list_learnt_cases
from medvid.experiments.cv.make_folds import check_classes, lacking, made_with, make_folds
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import from_main
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.json import read_json, write_json
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, masks_of, without_masks

DEFAULT_FOLDS = 5
CONTENTS = "contents.json"
"""The contents of every case, stored next to the folds: read once, and again if files have changed."""


@dataclass(frozen=True)
class Divided:
    """Data divided into folds.

    Attributes:
        folds: which case is in which fold.
        contents: the contents of each case, by id.
        lost: known classes of the cases that cannot be prepared, by id.
        data: all cases, to which stored runs are compared.
    """

    folds: Folds
    contents: Mapping[str, Content] = field(default_factory=dict)
    lost: Mapping[str, frozenset[str]] = field(default_factory=dict)
    data: CurrentData = field(default_factory=lambda: CurrentData(Index(cases=(), outputs=()), ()))


def find_fold_runs(out: Path) -> list[StoredRun]:
    """Return the runs of folds that have begun in the folder of a cross-validation."""
    return [*StoredRun.find(out, "fold*"), *StoredRun.find(out, "grid/*/fold*")]


def agree_on_folds(out: Path, composed: ResolvedConfig, wanted: int | None, progress: Progress) -> Divided:
    """Return the folds of the folder, created and written by the main process if there are none yet.

    If the model needs prepared videos, cases are prepared first, so that only usable ones are divided.

    Args:
        out: the folder of the cross-validation.
        composed: the configuration; ``split.file`` may name existing folds to use.
        wanted: number of folds; None for the number in the file, else `DEFAULT_FOLDS`.
        progress: shows lines of progress.

    Raises:
        DataError: the folds do not divide the data, a class is missing from training cases, or masks were changed after
            models were trained here. ConfigError: they are not the requested folds.
    """
    accelerator = create_accelerator()
    index = index_data(composed)
    check_processes_have_same_data(accelerator, index.cases)
    cases = list(index.cases)
    if preparation := plan_preparation(registry(), composed.config.preprocess, composed.input_spec.streams):
        index, prepared = prepare_index(index, composed, preparation, accelerator, progress)
        prepared.check_classes(index.cases, composed.outputs(index.outputs))
        cases = prepared.of(index.cases)
    divided = from_main(accelerator, lambda: _divide(out, composed, index, cases, wanted, progress))
    Content.remember(divided.contents.values())
    return divided


def _divide(
    out: Path, composed: ResolvedConfig, index: Index, cases: Sequence[Case], wanted: int | None, progress: Progress
) -> Divided:
    """Read the folds, or make and write them. ``cases`` are those of the index that could be prepared."""
    outputs = composed.outputs(index.outputs)
    path = StoredRun(out).folds_file
    source = path if path.is_file() else Path(composed.config.split.file or path)
    if source == path and not path.is_file():
        _check_annotated(_set_test_apart(cases)[1], outputs)
        contents = _read_contents(out, cases, outputs, progress)
        folds = _make(composed, index, cases, contents, DEFAULT_FOLDS if wanted is None else wanted)
        _write(path, folds)  # even if they are refused: then they can be edited
    else:
        folds = Folds.read(source, index.cases)
        if wanted not in (None, len(folds.test)):
            advice = "Choose another --out" if source == path else "Leave --folds out"
            raise ConfigError(f"{source} holds {len(folds.test)} folds, not {wanted}. {advice}.")
        if source == path:
            _check_same_split(folds, path, composed, index.cases)
        contents = _read_contents(out, cases, outputs, progress)
        # cases that were unusable when the folds were made are not in them; cases that are unusable now may be
        expected = set(contents).union(*folds.test, folds.held_out, folds.training_only)
        folds.check([case for case in index.cases if case.case_id in expected], str(source))
        if folds.lacks_validation:
            usable = [case for case in cases if case.case_id in contents]
            folds = folds.draw_validation(
                usable, outputs, contents, composed.config.split, composed.config.evaluate.model_labelled
            )
            folds = replace(folds, made_with=made_with(composed.config.split))
    check_classes(folds, contents, str(source), Content.list_optional_classes(outputs))
    if source != path:
        _write(path, folds)
    if index.paths:
        progress.say(write_paths(out, index.paths))
    _say_folds(progress, folds, contents, path)
    unusable = [case for case in index.cases if case.case_id not in contents]
    lost = {case.case_id: Content.of(case, without_masks(outputs)).classes for case in unusable}
    return Divided(folds, contents, lost, CurrentData(index, outputs))


def _make(
    composed: ResolvedConfig, index: Index, cases: Sequence[Case], contents: Mapping[str, Content], count: int
) -> Folds:
    """Divide those of the cases that have ``contents``."""
    config = composed.config
    usable = [case for case in cases if case.case_id in contents]
    held_out, folded = _set_test_apart(usable)
    has_drawn_masks = any(case.drop_model_labels().mask_count for case in usable)
    lineage = Lineage.of_start(composed.weights_file, config.data_root)
    lineage.refuse_namesakes(index.cases, usable, config)
    learnt = lineage.find_untestable(index.cases, config, count)
    scores_model_labels = config.evaluate.model_labelled or not has_drawn_masks
    held = [contents[case.case_id] for case in folded]
    folds = make_folds(folded, composed.outputs(index.outputs), held, count, config.split, scores_model_labels, learnt)
    left_out = tuple(case.case_id for case in index.cases if case.case_id not in contents)
    return replace(folds, held_out=tuple(held_out), left_out=left_out)


def _say_folds(progress: Progress, folds: Folds, contents: Mapping[str, Content], path: Path) -> None:
    sizes = " + ".join(str(len(names)) for names in folds.test)
    held_out = f"; {len(folds.held_out)} held out" if folds.held_out else ""
    training_only = f"; {len(folds.training_only)} are only trained on" if folds.training_only else ""
    progress.say(f"folds    {sizes} test cases: {path}{held_out}{training_only}")
    for number, names in lacking(folds, contents, "test").items():
        progress.note(f"no test case of fold {number} holds {', '.join(names)}")


def _write(path: Path, folds: Folds) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    write_json(path, folds.to_dict())


def _read_contents(
    out: Path, cases: Sequence[Case], outputs: Sequence[OutputSpec], progress: Progress
) -> dict[str, Content]:
    """Return the contents of each case, except those with unusable masks; only files changed since are read again.

    Raises:
        DataError: masks differ from those with which models in the folder were trained, or none can be used.
    """
    if masks_of(outputs) is None:
        return {case.case_id: Content.of(case, outputs) for case in cases}
    path = out / CONTENTS
    try:
        kept = {name: Content.from_dict(data) for name, data in read_json(path).items()}
    except (AttributeError, KeyError, TypeError) as error:
        raise DataError(f"{path} is damaged: {error!r}. Remove it to go on without it.") from error
    Content.remember(kept.values())
    progress.say(f"looking  at the contents of {len(cases)} cases", "once")
    each = zip(progress.track(cases, "cases"), Content.of_each(cases, outputs), strict=True)
    found = {case.case_id: content for case, content in each}
    if edited := [name for name, content in found.items() if name in kept and kept[name].digest != content.digest]:
        _refuse_learnt_masks(out, edited)
    if found != kept:
        out.mkdir(parents=True, exist_ok=True)
        write_json(path, {name: content.to_dict() for name, content in found.items()})
    damaged = find_damaged_masks(found)
    return {name: content for name, content in found.items() if name not in damaged}


def _refuse_learnt_masks(out: Path, edited: Sequence[str]) -> None:
    """Raise a `DataError` if a run in the folder has learnt from one of the cases whose masks were edited."""
    for run in (*find_fold_runs(out), *StoredRun.find(out, "final")):
        learnt = list_learnt_cases(run) if can_score_new_annotations(run) else set(edited)
        if changed := [name for name in edited if name in learnt]:
            raise DataError(
                f"The masks of {len(changed)} case(s), e.g. {changed[0]!r}, are not those on which {run} was trained, "
                "and results on different masks cannot be pooled. Choose another --out, or restore the files and the "
                "settings. If these are unchanged, this release of medvid reads the masks differently."
            )


def _set_test_apart(cases: Sequence[Case]) -> tuple[list[str], list[Case]]:
    """Return the ids of the test cases fixed by the data set, and all other cases."""
    if not fixes_parts(cases):
        return [], list(cases)
    return [c.case_id for c in cases if c.split == "test"], [case for case in cases if case.split != "test"]


def _check_annotated(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if no case has anything to learn."""
    if not any(has_target(case, *outputs) for case in cases):
        named = ", ".join(output.name for output in outputs)
        raise DataError(
            f"There is no annotation of {named} in any of the {len(cases)} cases that are not held out. Annotate some."
        )


def _check_same_split(folds: Folds, path: Path, composed: ResolvedConfig, cases: Sequence[Case]) -> None:
    """Raise a `ConfigError` if the settings ask for other folds than those in ``path``."""
    split = composed.config.split
    for key, asked in made_with(split).items():
        if (stored := folds.made_with.get(key, asked)) != asked:
            raise ConfigError(f"{path} was made with split.{key}={stored}, not {asked}. Choose another --out.")
    if not split.file:
        return
    given = Folds.read(Path(split.file), cases)
    if given.lacks_validation:
        given = replace(given, val=folds.val)
    if _list_parts(given) != _list_parts(folds):
        raise ConfigError(f"{path} holds other folds than {split.file}. Choose another --out.")


def _list_parts(folds: Folds) -> list[set[str]]:
    return [set(names) for names in (*folds.test, *folds.val, folds.held_out, folds.training_only)]


def require_test_result(directory: Path, divided: Divided, fold: int | None) -> None:
    """Raise a `DataError` if the run of a fold has ended without scoring a test case. None is the final model."""
    run = StoredRun(directory)
    if fold is not None and run.is_run and run.status == "done" and run.record.get("split") != "test":
        raise DataError(
            f"Fold {fold} has no result: none of its {len(divided.folds.test[fold])} test cases can be used "
            f"(see 'skipped' in {run / run.RECORD}). Repair them, or remove them from the data and "
            "choose another --out."
        )
