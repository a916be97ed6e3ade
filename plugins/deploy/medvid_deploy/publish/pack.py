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

from medvid.own.fingerprints import fingerprint_trained_model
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
        CheckpointError: the model cannot be loaded. ConfigError: it is a cross-validation, or holds something that
            must not be published. DataError: an evaluation is not of this model.
    """
    predictor = Predictor.load(run, device="cpu")
    loaded = predictor.stored
    if loaded.runs:
        raise ConfigError(
            f"{run} is a cross-validation, and push takes one model. Name its final run (cv --final), or one of its "
            f"folds, such as {shell_quote(loaded.runs[0])}."
        )
    private_info = predictor.info
    tensors, file_header = checkpoint.read(loaded.file)
    record = _find_training_record(StoredRun(loaded.home), tensors, loaded.model)
    # Collect every route by which the model got its initial weights, since their licence is inherited.
    initial_weights = (record.get("begun_from"), file_header.get("imported"), file_header.get("base"))
    sources = [start.get("source") for start in initial_weights if start]
    sources += [None for key in path_overrides if key.startswith("model.")]  # such a path leads to weights
    info = header.sanitise_model_info(
        private_info,
        path_overrides,
        header.describe_initial_weights(private_info, sources, statement.pretrained_license),
    )
    needs = [f"It needs your own copy of {value} (setting {key})." for key, value in path_overrides.items() if value]
    # A file with a "base" holds only the trained tensors, and refers to a file of pretrained weights for the rest. If
    # those are published, the reference is kept. Otherwise, nobody else could obtain them, so all tensors are included.
    base: dict[str, Any] = {}
    if "base" in file_header and (listed_weights := header.find_listed_weights(info)):
        base["base"] = {"file": listed_weights.file} | {
            key: file_header["base"][key] for key in ("sha256", "source", "entries")
        }
        address = listed_weights.address or listed_weights.page
        needs.append(f"It holds only what was trained. Put {listed_weights.file} from {address} beside it.")
    elif "base" in file_header:
        tensors = loaded.model.state_dict()
    fingerprints = drop_machine_details(fingerprint_trained_model(loaded.model))
    checkpoint.write(folder / StoredRun.MODEL, tensors, {"kind": "model", **info.to_header(), **base, **fingerprints})
    evaluation_results = [
        results.read_evaluation_result(evaluation, loaded.file, private_info, hash_weights(loaded.model))
        for evaluation in evaluations
    ]
    dataset_record = record.get("dataset", {})
    facts = ModelCardContent(
        info=info,
        statement=statement,
        dataset=dataset_record.get("name", ""),
        cases={
            split: int(count) - dataset_record.get("omitted", {}).get(split, 0)
            for split, count in dataset_record.get("cases", {}).items()
        },
        results=[*results.read_training_results(loaded.home, record, private_info), *evaluation_results],
        required_plugins=_list_required_distributions(info),
        needs=needs,
        masks=dataset_record.get("training_masks", {}),
        remembers_patients=predictor.abilities.remembers_patients,
        method=summarise_method(record["method"]) if "method" in record else "",
    )
    _write_card_and_manifest(folder, facts)
    return predictor.unused_calibrations()


def _write_card_and_manifest(folder: Path, facts: ModelCardContent) -> None:
    """Write card and manifest beside the model file."""
    manifest = Manifest(
        sha256=sha256(folder / StoredRun.MODEL),
        requires=facts.required_plugins,
        intended_use=facts.statement.intended_use,
        synthetic=facts.info.synthetic,
        restrictions=tuple(facts.restrictions),
        needs=tuple(facts.needs),
    )
    (folder / CARD).write_text(render_model_card(facts), "utf-8", newline="\n")
    (folder / MANIFEST).write_text(json.dumps(dataclasses.asdict(manifest), indent=2) + "\n", "utf-8", newline="\n")


def _find_training_record(run: StoredRun, tensors: Mapping[str, Tensor], model: nn.Module) -> dict[str, Any]:
    """Return the training record of a model file's run if that run ended with these weights; otherwise an empty dict.

    This prevents a card from showing the results of other weights. The last checkpoint normally holds a hash of the
    weights that were scored. Without one, the tensors are compared with the best checkpoint. If that is missing too,
    they are compared with the run's model file, and the record is returned without its results.
    """
    if scored_hash := checkpoint.read_header(run / run.LAST).get("model_hash"):
        return run.training_record if scored_hash == hash_tensors(sorted(tensors.items())) else {}
    best = run / run.BEST
    file = best if best.is_file() else run.model_file
    final = checkpoint.read(file)[0] if checkpoint.read_header(file) else {}
    late_prefixes = tuple(name and f"{name}." for name in detect_capabilities(model).post_training_layers)
    # Some layers are trained only after the best checkpoint is saved, so their tensors come from the run's model file.
    if any(name.startswith(late_prefixes) for name in final):
        finished = checkpoint.read(run.model_file)[0] if checkpoint.read_header(run.model_file) else {}
        final |= {name: tensor for name, tensor in finished.items() if name.startswith(late_prefixes)}
    if final.keys() != tensors.keys() or not all(torch.equal(final[name], tensors[name]) for name in final):
        return {}
    return run.training_record | ({} if file == best else {"results": {}})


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
