"""Package a run or a model file for publication: weights, model card and manifest.

``push`` calls `pack`, which writes three files::

    the model file   the weights, with a header from which private details are removed (``header.py``)
    README.md        the model card, with the results that were recorded for exactly these weights (``card.py``)
    medvid.json      the manifest: the checksum of the model file, and the plugins that it needs (``bundle.py``)
"""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.fingerprints.model_files import fingerprint_trained_model
from medvid.own.stored_fingerprints import drop_machine_details
from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.predictor import Predictor
from medvid.runs.weights import hash_tensors, hash_weights
from medvid.settings.method import summarise_method
from medvid_core.errors import ConfigError, shell_quote
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings
from medvid_deploy.publish import header, results
from medvid_deploy.publish.bundle import CARD, MANIFEST, Manifest
from medvid_deploy.publish.card import ModelCardContent, PublisherStatement, render_model_card


def pack(
    run: Path, folder: Path, statement: PublisherStatement, evaluations: Sequence[Path], path_overrides: Settings
) -> list[str]:
    """Write model file, card and manifest; the same arguments give the same bytes.

    Args:
        run: a run directory, or a model file.
        folder: the existing output folder.
        statement: the intended use and the licences, as given by the publisher.
        evaluations: folders written by ``evaluate``, whose results the card shows too.
        path_overrides: settings to publish in place of paths, see `header.sanitise_model_info`.

    Returns:
        Notes on calibrations that are not published.

    Raises:
        CheckpointError: the model cannot be stored. ConfigError: it is a cross-validation, or holds something that
            must not be published. DataError: an evaluation is not of this model.
    """
    predictor = Predictor.load(run, device="cpu")
    stored = predictor.stored
    fold_runs = stored.runs
    if fold_runs:
        raise ConfigError(
            f"{run} is a cross-validation, and push takes one model. Name its final run (cv --final), or one of its "
            f"folds, such as {shell_quote(fold_runs[0])}."
        )
    private_info = predictor.info
    run_folder = stored.home
    tensors, file_header = checkpoint.read(stored.file)
    record = _find_training_record(StoredRun(run_folder), tensors, stored.model)

    importers = _list_weight_importers(record, file_header, path_overrides)
    initial_weights = header.describe_initial_weights(private_info, importers, statement.pretrained_license)
    public_info = header.sanitise_model_info(private_info, path_overrides, initial_weights)
    file_notes = [
        f"It needs your own copy of {value} (setting {key})." for key, value in path_overrides.items() if value
    ]
    file_notes += _write_model_file(folder / StoredRun.MODEL, stored.model, public_info, tensors, file_header)

    evaluation_results = [
        results.read_evaluation_result(evaluation, stored.file, private_info, hash_weights(stored.model))
        for evaluation in evaluations
    ]
    dataset_record = record.get("dataset", {})
    content = ModelCardContent(
        info=public_info,
        statement=statement,
        dataset=dataset_record.get("name", ""),
        num_videos_by_split=_count_used_videos(dataset_record),
        results=[*results.read_training_results(run_folder, record, private_info), *evaluation_results],
        required_plugins=_list_required_distributions(public_info),
        missing_file_notes=file_notes,
        mask_counts=dataset_record.get("training_masks", {}),
        remembers_patients=predictor.capabilities.remembers_patients,
        method=summarise_method(record["method"]) if "method" in record else "",
    )
    _write_card_and_manifest(folder, content)
    return predictor.describe_loaded_file()


def _list_weight_importers(
    record: Mapping[str, Any], file_header: Mapping[str, Any], path_overrides: Settings
) -> list[str | None]:
    """Return the importer of each set of initial weights, whose licence the model inherits; None if it is unknown."""
    initial_weights = (
        record.get("begun_from"),  # those that training started from
        file_header.get("imported"),  # those that the model file was converted from
        file_header.get("base"),  # the frozen ones that the model file refers to
    )
    importers = [weights.get("source") for weights in initial_weights if weights]
    importers += [None for key in path_overrides if key.startswith("model.")]  # such a path leads to weights
    return importers


def _write_model_file(
    file: Path, model: nn.Module, info: ModelInfo, tensors: Mapping[str, Tensor], old_header: Mapping[str, Any]
) -> list[str]:
    """Write the model file to publish. Return a note if its receiver also needs a file of pretrained weights.

    A file with a ``base`` holds only the trained tensors, and refers to pretrained weights for the rest. If those are
    published, the reference is kept. Otherwise, nobody else could obtain them, so all tensors are included.
    """
    new_header: dict[str, Any] = {"kind": "model", **info.to_header()}
    notes = []
    if "base" in old_header:
        if listed_weights := header.find_listed_weights(info):
            reference = {key: old_header["base"][key] for key in ("sha256", "source", "entries")}
            new_header["base"] = {"file": listed_weights.file, **reference}
            address = listed_weights.address or listed_weights.page
            notes.append(f"It holds only what was trained. Put {listed_weights.file} from {address} beside it.")
        else:
            tensors = model.state_dict()
    new_header |= drop_machine_details(fingerprint_trained_model(model))
    checkpoint.write(file, tensors, new_header)
    return notes


def _count_used_videos(dataset_record: Mapping[str, Any]) -> dict[str, int]:
    """Return the number of videos in each split, without those that the run omitted."""
    num_omitted = dataset_record.get("omitted", {})
    return {split: int(count) - num_omitted.get(split, 0) for split, count in dataset_record.get("cases", {}).items()}


def _write_card_and_manifest(folder: Path, content: ModelCardContent) -> None:
    """Write card and manifest beside the model file."""
    manifest = Manifest(
        sha256=sha256(folder / StoredRun.MODEL),
        requires=content.required_plugins,
        intended_use=content.statement.intended_use,
        synthetic=content.info.synthetic,
        restrictions=tuple(content.restrictions),
        needs=tuple(content.missing_file_notes),
    )
    (folder / CARD).write_text(render_model_card(content), "utf-8", newline="\n")
    (folder / MANIFEST).write_text(json.dumps(dataclasses.asdict(manifest), indent=2) + "\n", "utf-8", newline="\n")


def _find_training_record(run: StoredRun, tensors: Mapping[str, Tensor], model: nn.Module) -> dict[str, Any]:
    """Return a run's training record if the run ended with these tensors; otherwise an empty dict.

    This prevents a card from showing the results of other weights. The tensors are compared with the first of these
    that the run has:

    1. the hash of the weights that were scored, in the last checkpoint;
    2. the best checkpoint;
    3. the run's model file. The record is then returned without its results.
    """
    scored_hash = checkpoint.read_header(run / run.LAST).get("model_hash")
    if scored_hash:
        return run.training_record if scored_hash == hash_tensors(sorted(tensors.items())) else {}

    has_best_checkpoint = (run / run.BEST).is_file()
    reference_file = run / run.BEST if has_best_checkpoint else run.model_file
    if not _are_tensors_equal(_read_final_tensors(run, reference_file, model), tensors):
        return {}
    if has_best_checkpoint:
        return run.training_record
    return run.training_record | {"results": {}}


def _read_final_tensors(run: StoredRun, file: Path, model: nn.Module) -> dict[str, Tensor]:
    """Return a checkpoint's tensors. Layers that are fitted after training get theirs from the run's model file."""
    tensors = _read_tensors(file)
    late_layers = detect_capabilities(model).post_training_layers
    late_prefixes = tuple(f"{name}." if name else "" for name in late_layers)  # "" stands for the whole network
    if any(name.startswith(late_prefixes) for name in tensors):
        fitted = _read_tensors(run.model_file)
        tensors |= {name: tensor for name, tensor in fitted.items() if name.startswith(late_prefixes)}
    return tensors


def _read_tensors(file: Path) -> dict[str, Tensor]:
    """Return the tensors of a checkpoint; none if the file is missing, or is no checkpoint."""
    if not checkpoint.read_header(file):
        return {}
    tensors, _ = checkpoint.read(file)
    return tensors


def _are_tensors_equal(first: Mapping[str, Tensor], second: Mapping[str, Tensor]) -> bool:
    return first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)


def _list_required_distributions(info: ModelInfo) -> dict[str, str]:
    """Return the installed version of each distribution that provides a component of the model."""
    components = [
        ("model", info.name),
        ("preprocessor", info.preprocess.get("name")),
        ("pooling", info.pooling.get("pool")),
    ]
    components += [("task", output.task) for output in info.outputs]
    providers = [registry().find(kind, name) for kind, name in components if name]
    return {provider.distribution: provider.version.partition("+")[0] for provider in providers}
