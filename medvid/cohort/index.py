"""Index a data set: list its cases. A case is a video with its labels and its patient.

`index_dataset` gets the cases from the data set's plugin, checks their targets, groups them by patient, and replaces
patient identifiers by pseudonyms. `index_data` calls it for the configuration of a run, and `find_loose_videos` indexes
videos that are in no known layout. The cases are split afterwards, by `medvid.cohort.splits.opening`.

``data check`` must work without torch, so only the function that coordinates several processes imports it.
"""

from collections.abc import Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.cohort.earlier_ids import find_shown_ids
from medvid.cohort.fields import convert_fields
from medvid.cohort.file_cache import open_file_cache
from medvid.cohort.identifiers import contains_dicom
from medvid.cohort.identity import identify_patients
from medvid.cohort.identity.stable_names import may_depend_on_key
from medvid.cohort.new_data import NewData
from medvid.cohort.notes import collect_case_notes, reject_guesses
from medvid.cohort.pseudonymisation import has_identifiers, pseudonymise_index, reveal_paths
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint
from medvid.cohort.targets import check_index
from medvid.cohort.unread_files import describe_unread_files
from medvid.faults import summarise_failures
from medvid.media.whole_folders import keep_folders
from medvid.runs.experiment import get_experiment_folder
from medvid.settings.dataset_root import reject_dataset_subfolder
from medvid.settings.datasets import parse_location, parse_loose_settings
from medvid.settings.resolved import ResolvedConfig
from medvid.system.hashes import hash_json_items
from medvid.system.packages import install_command
from medvid.system.private import mark_identifying
from medvid.system.reuse import get_or_compute
from medvid.system.sharing import pause_gc
from medvid_core.contract import call_reference, require_type
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import DatasetSpec, resolve

if TYPE_CHECKING:
    from accelerate import Accelerator


def index_data(resolved: ResolvedConfig, resumed: Path | None = None) -> Index:
    """Index the data set of a configuration with `index_dataset`. The result is cached for planning and training.

    A ``resumed`` run keeps its case ids, and a new run of an experiment uses the ids of the experiment's other runs.
    """
    config = resolved.config
    root = parse_location(config.data_root) if config.data_root else None
    spec = resolved.dataset
    settings = config.dataset.config
    unlabelled = resolved.loss.unlabelled
    keep_ids = config.split.keep_ids

    @keep_folders(config.split.keep_folders)  # this setting holds during the call
    def build_index(shown_ids: Set[str] = frozenset()) -> Index:
        return index_dataset(
            spec, root, settings, unlabelled, keep_ids, user_path=resolved.given_data, shown_ids=shown_ids
        )

    cache_key = (spec, root, settings, unlabelled, keep_ids, config.split.keep_folders)
    index = get_or_compute(cache_key, build_index)

    # If earlier runs have stored some ids without pseudonyms, index again and leave those ids unchanged.
    shown_ids = find_shown_ids(index, _find_earlier_runs(resumed))
    if not shown_ids:
        return index
    return get_or_compute((cache_key, shown_ids), lambda: build_index(shown_ids))


def _find_earlier_runs(resumed: Path | None) -> Sequence[StoredRun]:
    """Return the runs whose case ids must be kept: the resumed run, or else those of the current experiment."""
    if resumed:
        return [StoredRun(resumed)]
    experiment_folder = get_experiment_folder()
    return StoredRun.find(experiment_folder) if experiment_folder else []


@pause_gc()
def index_dataset(
    spec: DatasetSpec,
    root: Path | str | None,
    settings: Any,
    unlabelled: bool = False,
    keep_ids: bool = False,
    user_path: Path | None = None,
    shown_ids: Set[str] = frozenset(),
) -> Index:
    """List and check the cases of a data set, and give the clips of one recording the same patient.

    Args:
        spec: the data set.
        root: its folder, file or URL; None if it is generated.
        settings: its own settings, ``dataset.…``.
        unlabelled: whether to also list the videos without annotation, if the data set can.
        keep_ids: whether to skip the pseudonymisation of ids that identify a patient.
        user_path: the path that the user gave. If ``root`` was found below it, files outside ``root`` are reported.
        shown_ids: the pseudonyms of ids that must stay unchanged; see `pseudonymise_index`.

    Raises:
        DataError: there is no usable case, a case id occurs twice, a target is invalid, or the files are ambiguous.
    """
    with open_file_cache(root):
        index = _list_cases(spec, root, settings, unlabelled)
        if isinstance(root, Path):
            unread = describe_unread_files(index, root, spec.name, user_path)
            index = replace(index, notes=(*index.notes, *unread))
        return reveal_paths(index) if keep_ids else pseudonymise_index(index, root, shown_ids)


def _list_cases(spec: DatasetSpec, root: Path | str | None, settings: Any, unlabelled: bool) -> Index:
    """Call the data set's index function, validate its result, and identify the patients. Ids are still original."""
    new_data = NewData.get_current()  # set while a trained model reads data other than its training data
    is_for_prediction = new_data is not None and not new_data.outputs
    needs_labels = not is_for_prediction
    if needs_labels and isinstance(root, Path):
        reject_dataset_subfolder(registry(), root, [spec])
    index = Index(cases=(), outputs=())  # what the error handler sees if the plugin fails
    try:
        index = _call_index_function(spec, root, settings)
        if not index.cases:
            reasons = summarise_failures(index.skipped)
            raise DataError(f"Data set {spec.name!r} at {root or '(generated)'} holds no usable case. {reasons}")
        check_index(index)
        index = replace(index, notes=(*index.notes, *collect_case_notes(index.cases)))
        if needs_labels:
            reject_guesses(index.notes, settings)
    except DataError as error:  # nothing has been pseudonymised yet, so the message may contain identifiers
        if has_identifiers(index) or (isinstance(root, Path) and contains_dicom(root)):
            mark_identifying(error)
        raise
    if unlabelled and spec.unlabelled:
        list_all_videos = resolve(spec.unlabelled)
        all_videos = convert_fields(list_all_videos(root, settings))
        return _identify_with_unlabelled(index, all_videos)
    return identify_patients(index)


def _call_index_function(spec: DatasetSpec, root: Path | str | None, settings: Any) -> Index:
    """Return the index that the data set's plugin builds, with its fields converted to their declared types."""
    returned = call_reference(spec.index, "root, config", root, settings)
    function = f"The data set {spec.name!r} ({spec.index})"
    index: Index = require_type(returned, Index, function, "medvid_core.Index(cases=…, outputs=…)")
    return convert_fields(index)


def _identify_with_unlabelled(index: Index, all_videos: Index) -> Index:
    """Identify the patients, and put the unannotated videos that training may learn from into ``unlabelled``."""
    # A video that is meant for validation or test is not trained on, whether it is annotated or not.
    trainable = tuple(replace(case, split=None) for case in all_videos.cases if case.split in (None, "train"))
    combined = add_unannotated(index, replace(all_videos, cases=trainable))
    num_annotated = len(index.cases)
    return replace(combined, cases=combined.cases[:num_annotated], unlabelled=combined.cases[num_annotated:])


def add_unannotated(index: Index, all_videos: Index) -> Index:
    """Append the videos without annotation to the cases, and recognise the patients of both kinds together."""
    annotated_ids = {case.case_id for case in index.cases}
    unannotated_cases = {
        case.case_id: drop_masks(case) for case in all_videos.cases if case.case_id not in annotated_ids
    }
    are_ids_pseudonyms = bool(all_videos.paths)
    if are_ids_pseudonyms:  # an annotated video has another id in ``all_videos``, so recognise it by its source
        annotated_sources = {case.streams["video"] for case in index.cases}
        unannotated_cases = {
            case_id: case
            for case_id, case in unannotated_cases.items()
            if case.streams["video"] not in annotated_sources
        }
    # A video that was skipped for lack of annotation is a case now.
    skipped = {case_id: reason for case_id, reason in index.skipped.items() if case_id not in unannotated_cases}
    unannotated = index.unannotated.difference(unannotated_cases)
    return identify_patients(
        replace(index, cases=(*index.cases, *unannotated_cases.values()), skipped=skipped, unannotated=unannotated)
    )


def find_loose_videos(path: Path, settings: Sequence[str] = (), **options: Any) -> Index:
    """Index the videos at a path that has no known layout. ``skipped`` has the reason for each unreadable one.

    A plugin's `DatasetSpec.loose` function finds them. It gets the keyword arguments ``options``, and also ``chosen``
    if the ``key=value`` overrides in ``settings`` include ``dataset.stills``.

    Raises:
        DataError: there are none. ConfigError: no installed plugin looks for videos.
    """
    find_videos = next((spec.loose for spec in registry().specs(DatasetSpec) if spec.loose), "")
    if not find_videos:
        raise ConfigError(f"No installed data set reads {path}. Type: {install_command('medvid-standard')}")
    options |= parse_loose_settings(settings) or {}
    with open_file_cache(path):
        result = resolve(find_videos)(path, **options)
    if isinstance(result, Index):
        return result
    return Index(cases=tuple(result[0]), outputs=(), skipped=result[1])  # a plugin may return (cases, skipped)


def check_processes_have_same_data(accelerator: Accelerator, cases: Sequence[Case]) -> None:
    """Check that all processes have the same cases and pseudonym key; otherwise their shards of the work would not fit.

    Raises:
        ConfigError: they differ.
    """
    from medvid_core.runtime.processes import create_waiting_group, gather_results

    num_processes = accelerator.num_processes
    if num_processes == 1:
        return
    key_id = key_fingerprint() if may_depend_on_key(cases) else ""
    data_hash = hash_json_items(
        f"{case.case_id!a} {case.frames} {case.recording} {sorted(case.targets.items())!a}" for case in cases
    )
    # The dicts of all processes are merged, which leaves one entry for each distinct combination of data and key.
    key_by_variant = gather_results({data_hash + key_id: key_id}, num_processes, create_waiting_group(num_processes))
    if len(set(key_by_variant.values())) > 1:
        raise ConfigError(f"The processes have different pseudonym keys. Set {KEY_FILE} to a file that all share.")
    if len(key_by_variant) > 1:
        raise ConfigError("The processes find different data under the same path. Give every host the same copy.")
