"""Load a trained model from a run or a model file, or an ensemble from several, such as a cross-validation.

`Predictor.load` calls `locate_model`, which downloads a published model, and then `load` or `load_ensemble`. Besides
reading the weights, these check that the network's code has not changed since training, and attach the biases that
earlier evaluations found in the model's measurements (see ``agreement``).
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from torch import nn

from medvid.cohort.folds import Folds
from medvid.hub.published import choose_model_file
from medvid.own.fingerprints.model_files import require_same_network
from medvid.own.models import read_model_name, register_trained_model
from medvid.own.network import Network
from medvid.own.specs import DISTRIBUTION, is_custom_name
from medvid.prediction.agreement import collect_agreement
from medvid.prediction.ensemble import Ensemble, list_members
from medvid.runs.weights import read_initial_weights
from medvid.system.hashes import hash_value
from medvid_core.errors import CheckpointError
from medvid_core.io import checkpoint
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.loading import MODEL_FILE, find_model_file, load_model
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import CommandSpec, load_module


@dataclass(frozen=True)
class LoadedModel:
    """A loaded model, with the files that it came from.

    Attributes:
        model: a model, or an `Ensemble`.
        file: its model file; for an ensemble, the first.
        home: the folder of the run, of the file, or of the cross-validation; for other ensembles, of the first model.
        files: the model files of an ensemble; empty for a single model.
    """

    model: nn.Module
    file: Path
    home: Path
    files: tuple[Path, ...] = ()

    @property
    def runs(self) -> tuple[Path, ...]:
        """The folders of an ensemble's runs; empty for a single model."""
        return tuple(StoredRun.of_model(file).path for file in self.files)

    @property
    def initial_weights(self) -> dict[str, str]:
        """The name and terms of the weights that the model started from; for an ensemble, those of all its members."""
        if self.runs and isinstance(self.model, Ensemble):
            members = zip(self.model, self.files, strict=True)
            return combine_initial_weights([_read_initial_weights(model, file) for model, file in members])
        return _read_initial_weights(self.model, self.file)


def _read_initial_weights(model: nn.Module, file: Path) -> dict[str, str]:
    """Describe the weights that a model started from, by its file's header if it was imported, or else by its run."""
    imported = checkpoint.read_header(file).get("imported")
    record = {"begun_from": imported} if imported else StoredRun.of_model(file).training_record
    return read_initial_weights(get_model_info(model).weights, record)


def combine_initial_weights(members: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """Describe the initial weights of several models as one entry, whose fields list each distinct value once.

    Each member is described as `medvid.runs.weights.read_initial_weights` does.
    """
    separators = {"name": " and ", "datasets": " "}
    keys = dict.fromkeys(key for member in members for key in member)
    values = {key: dict.fromkeys(member[key] for member in members if member.get(key)) for key in keys}
    return {key: separators.get(key, "; ").join(distinct) for key, distinct in values.items()}


def load(path: Path | str) -> LoadedModel:
    """Load a run directory, a model file, or the folder of a cross-validation.

    Raises:
        CheckpointError: there is no model, or one that cannot be used. DataError: a record is damaged.
    """
    # ``runs`` lists the folds of a cross-validation, and is empty for any other path.
    if files := tuple(find_model_file(run.path) for run in StoredRun(path).runs):
        return _attach_agreement(_build_ensemble([_load_unedited(file) for file in files], files, Path(path)))
    file = choose_model_file(path)
    return _attach_agreement(LoadedModel(_load_unedited(file), file, StoredRun.of_model(file).path))


def load_ensemble(paths: Sequence[Path], model: Network | None = None) -> LoadedModel:
    """Load several paths, each as `load` does, as one ensemble in which every model has the same weight.

    ``model`` is the user-defined network that was given to `medvid.train`, for the runs that used one.

    Raises:
        CheckpointError: one cannot be used, or they do not fit together.
    """
    if not paths:
        raise CheckpointError("The list of models is empty. Give at least one run or model file.")
    members: dict[Path, nn.Module] = {}
    for path in paths:
        name = read_model_name(path)
        # The user's network is passed only for a run of a user-defined network, and not for the other members.
        with register_trained_model(path, model if name.startswith(DISTRIBUTION) or is_custom_name(name) else None):
            loaded = load(path)
        for file, member in zip(loaded.files or [loaded.file], list_members(loaded.model), strict=True):
            if any(map(file.samefile, members)):
                raise CheckpointError(f"{file} is in the ensemble twice. Give each model once.")
            members[file] = member
    if len(paths) == 1:
        return loaded
    files = tuple(members)
    return _attach_agreement(_build_ensemble(list(members.values()), files, StoredRun.of_model(files[0]).path))


def _build_ensemble(models: Sequence[nn.Module], files: tuple[Path, ...], home: Path) -> LoadedModel:
    return LoadedModel(Ensemble(models, files).eval(), files[0], home, files)


def _attach_agreement(loaded: LoadedModel) -> LoadedModel:
    """Add to the model's `ModelInfo` how well its measurements agreed with manual masks in earlier evaluations."""
    # A run's test results describe its final model file, so they do not count for another file in its folder.
    runs = [StoredRun.of_model(file) for file in loaded.files or [loaded.file] if file.name == MODEL_FILE]
    agreement = collect_agreement(loaded.model, runs, loaded.home)
    update_model_info(loaded.model, agreement=agreement)
    return loaded


def locate_model(source: os.PathLike[str] | str) -> Path:
    """Return the path of a run or a file. A published model, ``hf://OWNER/NAME``, is fetched into the user's cache."""
    if not isinstance(source, os.PathLike | str):
        raise CheckpointError(
            f"An ensemble is a list of runs, files or addresses, but it has a {type(source).__name__}. "
            "Save a module with save_model first."
        )
    if isinstance(source, str) and source.startswith("hf:"):
        command = registry().get(CommandSpec, "pull")  # its error names the package to install
        return Path(load_module(command.module).fetch_model(source))
    return Path(source)


def _load_unedited(file: Path) -> nn.Module:
    """Load a model file, and check that the network's code has not changed since it was trained."""
    network = load_model(file)
    require_same_network(network, file)
    return network


def note_unused_calibrations(path: Path | None) -> list[str]:
    """Return a note if ``path`` is a run folder with calibrated model files, which are not loaded by default."""
    files = sorted(path.glob("*.safetensors")) if path else []
    models = {str(file): checkpoint.read_header(file).get("model") for file in files if file.name != MODEL_FILE}
    calibrated_files = [name for name, model in models.items() if isinstance(model, dict) and model.get("calibration")]
    if not calibrated_files:
        return []
    return [f"To apply the probabilities and thresholds of calibrate, name {' or '.join(calibrated_files)}."]


def merge_fold_splits(loaded: LoadedModel) -> dict[str, list[str]]:
    """Return the case ids of a cross-validation's ensemble by split.

    ``train`` has every case that any fold trained or validated on. ``test`` has the remaining held-out cases.
    """
    fold_splits = [StoredRun(run).splits for run in loaded.runs]
    seen_ids = {case_id for splits in fold_splits for split in ("train", "val") for case_id in splits.get(split, ())}
    held_out = Folds.read(StoredRun(loaded.home).folds_file).held_out
    tested_ids = [*held_out, *(case_id for splits in fold_splits for case_id in splits.get("test", ()))]
    test_ids = [case_id for case_id in dict.fromkeys(tested_ids) if case_id not in seen_ids]
    return {"train": sorted(seen_ids), "val": [], "test": test_ids}


def describe_for_record(info: ModelInfo, loaded: LoadedModel) -> dict[str, object]:
    """Return the description of a model for a record; for an ensemble, with the runs it is made of."""
    if "fitted" in info.pooling:  # the fitted parameters may take megabytes, so the record holds only their hash
        info = replace(info, pooling={**info.pooling, "fitted": hash_value(info.pooling["fitted"])})
    return info.to_dict() | ({"mean_of": [str(run) for run in loaded.runs]} if loaded.runs else {})
