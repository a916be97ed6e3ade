"""The folds of a cross-validation: created once, written to ``folds.json``, and read from that file afterwards.

The folds come from the first of these sources:

1. ``folds.json`` in the output folder, which an earlier call has written and the user may have edited;
2. the file that the setting ``split.file`` names, such as the folds of another cross-validation;
3. a new stratified split by patient (`make_folds`).

If the data set defines a test set, its cases are *held out*: they are in no fold. Stratification and the checks use
the *contents* of each case (`CaseContent`), a summary of its labels, such as the classes in its masks. A case whose
masks cannot be read has no contents, and is not used.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.contents import CaseContent
from medvid.cohort.folds import Folds
from medvid.cohort.index import check_processes_have_same_data, index_data
from medvid.cohort.lineage import Lineage
from medvid.cohort.preparation import plan_preparation, prepare_index
from medvid.cohort.pseudonyms import write_paths
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.evaluation.staleness.inputs import CurrentData
from medvid.experiments.cv.contents import read_contents
from medvid.experiments.cv.make_folds import check_classes, find_missing_classes, get_fold_settings, make_folds
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import broadcast_from_main
from medvid.system.progress import Progress
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.json import write_json
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, list_non_mask_outputs

DEFAULT_FOLDS = 5

type _Contents = Mapping[str, CaseContent]
"""The contents of each usable case, by case id."""


@dataclass(frozen=True)
class FoldedData:
    """A data set with its cross-validation folds.

    Attributes:
        folds: the ids of the cases in each fold.
        contents: the label statistics of each case, such as its classes, by id.
        skipped_classes: the known classes of the cases that cannot be used, by id.
        data: the current state of all cases, against which stored runs are checked.
    """

    folds: Folds
    contents: Mapping[str, CaseContent] = field(default_factory=dict)
    skipped_classes: Mapping[str, frozenset[str]] = field(default_factory=dict)
    data: CurrentData = field(default_factory=lambda: CurrentData(Index(cases=(), outputs=()), ()))


def load_or_create_folds(out: Path, resolved: ResolvedConfig, num_folds: int | None, progress: Progress) -> FoldedData:
    """Return the folds of the folder, created and written by the main process if there are none yet.

    If the model needs prepared videos, cases are prepared first, so that only usable ones are divided.

    Args:
        out: the folder of the cross-validation.
        resolved: the configuration; ``split.file`` may name existing folds to use.
        num_folds: number of folds; None for the number in the file, else `DEFAULT_FOLDS`.
        progress: shows lines of progress.

    Raises:
        DataError: the folds do not match the data, a class is missing from the training cases, or masks were changed
            after models were trained here.
        ConfigError: the stored folds are not the requested ones.
    """
    accelerator = create_accelerator()
    index = index_data(resolved)
    check_processes_have_same_data(accelerator, index.cases)
    cases = list(index.cases)
    if preparation := plan_preparation(registry(), resolved.config.preprocess, resolved.input_spec.streams):
        index, prepared = prepare_index(index, resolved, preparation, accelerator, progress)
        prepared.check_classes(index.cases, resolved.outputs(index.outputs))
        cases = prepared.select(index.cases)

    def load_on_main() -> FoldedData:
        outputs = resolved.outputs(index.outputs)
        return _FoldLoader(out, resolved, index, cases, outputs, num_folds, progress).load()

    cv_data = broadcast_from_main(accelerator, load_on_main)
    CaseContent.add_to_cache(cv_data.contents.values())
    return cv_data


@dataclass(frozen=True)
class _FoldLoader:
    """Reads the folds, or makes and writes them. It runs only in the main process.

    Attributes:
        out: the folder of the cross-validation.
        resolved: the configuration.
        index: the data set, with all its cases.
        cases: those of its cases whose videos could be prepared.
        outputs: what the model predicts.
        num_folds: the number of folds that the user has asked for, if any.
        progress: shows lines of progress.
    """

    out: Path
    resolved: ResolvedConfig
    index: Index
    cases: Sequence[Case]
    outputs: Sequence[OutputSpec]
    num_folds: int | None
    progress: Progress

    @property
    def folds_path(self) -> Path:
        """``folds.json`` in the output folder."""
        return StoredRun(self.out).folds_file

    def load(self) -> FoldedData:
        """Return the folds from the first of the three sources that exists."""
        split_file = self.resolved.config.split.file
        if self.folds_path.is_file():
            folds, contents = self._read_stored()
        elif split_file and Path(split_file) != self.folds_path:
            folds, contents = self._copy_from(Path(split_file))
        else:
            folds, contents = self._create()
        if self.index.paths:  # the case ids are pseudonyms, so record which file each stands for
            self.progress.say(write_paths(self.out, self.index.paths))
        _log_folds(self.progress, folds, contents, self.folds_path)
        skipped_classes = _list_skipped_classes(self.index, contents, self.outputs)
        return FoldedData(folds, contents, skipped_classes, CurrentData(self.index, self.outputs))

    def _read_stored(self) -> tuple[Folds, _Contents]:
        folds = self._read_file(self.folds_path, advice=f"Choose another {spell_option('out')}")
        _check_same_split(folds, self.folds_path, self.resolved, self.index.cases)
        return self._check_and_complete(folds, self.folds_path)

    def _copy_from(self, path: Path) -> tuple[Folds, _Contents]:
        folds = self._read_file(path, advice=f"Leave {spell_option('folds')} out")
        folds, contents = self._check_and_complete(folds, path)
        _write_folds(self.folds_path, folds)
        return folds, contents

    def _create(self) -> tuple[Folds, _Contents]:
        _, fold_cases = _hold_out_test_set(self.cases)
        _check_annotated(fold_cases, self.outputs)
        contents = read_contents(self.out, self.cases, self.outputs, self.progress)
        folds = self._assign_cases(contents)
        _write_folds(self.folds_path, folds)  # before they are checked, so that the user can edit rejected folds
        self._check_classes(folds, contents, self.folds_path)
        return folds, contents

    def _read_file(self, path: Path, advice: str) -> Folds:
        """Read folds, and raise a `ConfigError` with the ``advice`` if the user has asked for another number."""
        folds = Folds.read(path, self.index.cases)
        if self.num_folds not in (None, len(folds.test)):
            raise ConfigError(f"{path} holds {len(folds.test)} folds, not {self.num_folds}. {advice}.")
        return folds

    def _check_and_complete(self, folds: Folds, path: Path) -> tuple[Folds, _Contents]:
        """Check the folds of a file against the data, and sample validation cases if it lists only test cases."""
        contents = read_contents(self.out, self.cases, self.outputs, self.progress)
        _check_cases_match(folds, path, self.index, contents)
        if folds.lacks_validation:
            config = self.resolved.config
            usable_cases = [case for case in self.cases if case.case_id in contents]
            model_labelled = config.evaluate.model_labelled
            folds = folds.sample_validation(usable_cases, self.outputs, contents, config.split, model_labelled)
            folds = replace(folds, made_with=get_fold_settings(config.split))
        self._check_classes(folds, contents, path)
        return folds, contents

    def _check_classes(self, folds: Folds, contents: _Contents, path: Path) -> None:
        check_classes(folds, contents, source=str(path), exempt=CaseContent.list_optional_classes(self.outputs))

    def _assign_cases(self, contents: _Contents) -> Folds:
        """Assign the usable cases, which are those in ``contents``, to new folds."""
        config = self.resolved.config
        num_folds = DEFAULT_FOLDS if self.num_folds is None else self.num_folds
        usable_cases = [case for case in self.cases if case.case_id in contents]
        held_out_ids, fold_cases = _hold_out_test_set(usable_cases)
        has_manual_masks = any(case.drop_model_labels().mask_count for case in usable_cases)
        # The lineage holds the patients that the initial weights, or a model that made the masks, were trained on.
        # They must not be tested.
        lineage = Lineage.from_run_inputs(self.resolved.weights_file, config.data_root)
        lineage.reject_namesakes(self.index.cases, usable_cases, config)
        folds = make_folds(
            fold_cases,
            self.outputs,
            [contents[case.case_id] for case in fold_cases],
            num_folds,
            config.split,
            model_labelled=config.evaluate.model_labelled or not has_manual_masks,
            seen_ids=lineage.find_untestable(self.index.cases, config, num_folds),
        )
        unusable_ids = tuple(case.case_id for case in self.index.cases if case.case_id not in contents)
        return replace(folds, held_out=tuple(held_out_ids), left_out=unusable_ids)


def _list_skipped_classes(
    index: Index, contents: _Contents, outputs: Sequence[OutputSpec]
) -> dict[str, frozenset[str]]:
    """Return, by id, the classes of the unusable cases, as far as they are known without reading masks."""
    unusable_cases = [case for case in index.cases if case.case_id not in contents]
    return {
        case.case_id: CaseContent.from_case(case, list_non_mask_outputs(outputs)).classes for case in unusable_cases
    }


def _check_cases_match(folds: Folds, source_path: Path, index: Index, contents: _Contents) -> None:
    """Raise a `DataError` if folds that were read from a file do not match the cases of the data set."""
    # The folds lack the cases that were unusable when they were made, and may list cases that are unusable now.
    expected_ids = set(contents).union(*folds.test, folds.held_out, folds.training_only)
    folds.check([case for case in index.cases if case.case_id in expected_ids], str(source_path))


def _log_folds(progress: Progress, folds: Folds, contents: _Contents, path: Path) -> None:
    sizes = " + ".join(str(len(case_ids)) for case_ids in folds.test)
    held_out = f"; {len(folds.held_out)} held out" if folds.held_out else ""
    training_only = f"; {len(folds.training_only)} are only trained on" if folds.training_only else ""
    progress.say(f"folds    {sizes} test cases: {path}{held_out}{training_only}")
    for fold, class_names in find_missing_classes(folds, contents, "test").items():
        progress.note(f"No test case of fold {fold} holds {', '.join(class_names)}.")


def _write_folds(path: Path, folds: Folds) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    write_json(path, folds.to_dict())


def _hold_out_test_set(cases: Sequence[Case]) -> tuple[list[str], list[Case]]:
    """Return the ids of the test cases fixed by the data set, and all other cases."""
    if not has_predefined_splits(cases):
        return [], list(cases)
    test_ids = [case.case_id for case in cases if case.split == "test"]
    return test_ids, [case for case in cases if case.split != "test"]


def _check_annotated(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if no case is annotated for any of the outputs."""
    if not any(has_target(case, *outputs) for case in cases):
        output_names = ", ".join(output.name for output in outputs)
        raise DataError(
            f"There is no annotation of {output_names} in any of the {len(cases)} cases that are not held out. "
            "Annotate some."
        )


def _check_same_split(folds: Folds, path: Path, resolved: ResolvedConfig, cases: Sequence[Case]) -> None:
    """Raise a `ConfigError` if the split settings would give other folds than those stored in ``path``."""
    split = resolved.config.split
    for key, requested in get_fold_settings(split).items():
        stored = folds.made_with.get(key, requested)
        if stored != requested:
            raise ConfigError(
                f"{path} was made with split.{key}={stored}, not {requested}. Choose another {spell_option('out')}."
            )
    if not split.file:
        return
    requested_folds = Folds.read(Path(split.file), cases)
    if requested_folds.lacks_validation:
        requested_folds = replace(requested_folds, val=folds.val)
    if _list_id_sets(requested_folds) != _list_id_sets(folds):
        raise ConfigError(f"{path} holds other folds than {split.file}. Choose another {spell_option('out')}.")


def _list_id_sets(folds: Folds) -> list[set[str]]:
    return [set(case_ids) for case_ids in (*folds.test, *folds.val, folds.held_out, folds.training_only)]
