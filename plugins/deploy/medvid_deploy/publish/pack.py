"""Make the files that are published from a run or a model file."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.fingerprints import fingerprint_trained_model
from medvid.own.stored_fingerprints import drop_machine_details
from medvid.prediction.abilities import find_abilities
from medvid.prediction.predictor import Predictor
from medvid.runs.weights import hash_tensors, weights_hash
from medvid.settings.method import summarise_method
from medvid_core.errors import ConfigError, quoted
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings
from medvid_deploy.publish import header, results
from medvid_deploy.publish.bundle import CARD, MANIFEST, Manifest
from medvid_deploy.publish.card import Facts, Statement, card


def pack(run: Path, folder: Path, statement: Statement, evaluations: Sequence[Path], stated: Settings) -> list[str]:
    """Write model file, card and manifest; the same arguments give the same bytes.

    Args:
        run: a run directory, or a model file.
        folder: where to; it exists.
        statement: what the publisher says.
        evaluations: folders written by ``evaluate``, whose results the card shows too.
        stated: settings to publish in place of paths, see `header.public`.

    Returns:
        Notes on what is left behind.

    Raises:
        CheckpointError: the model cannot be loaded. ConfigError: it is a cross-validation, or holds something that
            must not leave. DataError: an evaluation is not of this model.
    """
    predictor = Predictor.load(run, device="cpu")
    loaded = predictor.stored
    if loaded.runs:
        raise ConfigError(
            f"{run} is a cross-validation, and push takes one model. Name its final run (cv --final), or one of its "
            f"folds, such as {quoted(loaded.runs[0])}."
        )
    own = predictor.info
    tensors, written = checkpoint.read(loaded.file)
    record = _record(StoredRun(loaded.home), tensors, loaded.model)
    starts = (record.get("begun_from"), written.get("imported"), written.get("base"))
    sources = [start.get("source") for start in starts if start]
    sources += [None for key in stated if key.startswith("model.")]  # such a path leads to weights
    info = header.public(own, stated, header.origin_of(own, sources, statement.pretrained_license))
    needs = [f"It needs your own copy of {value} (setting {key})." for key, value in stated.items() if value]
    base: dict[str, Any] = {}
    if "base" in written and (known := header.listed(info)):
        base["base"] = {"file": known.file} | {key: written["base"][key] for key in ("sha256", "source", "entries")}
        needs.append(f"It holds only what was trained. Put {known.file} from {known.address or known.page} beside it.")
    elif "base" in written:  # nobody else could obtain the file
        tensors = loaded.model.state_dict()
    fingerprints = drop_machine_details(fingerprint_trained_model(loaded.model))
    checkpoint.write(folder / StoredRun.MODEL, tensors, {"kind": "model", **info.to_header(), **base, **fingerprints})
    scored = [results.of_evaluation(each, loaded.file, own, weights_hash(loaded.model)) for each in evaluations]
    data = record.get("dataset", {})
    facts = Facts(
        info=info,
        statement=statement,
        dataset=data.get("name", ""),
        cases={
            part: int(count) - data.get("omitted", {}).get(part, 0) for part, count in data.get("cases", {}).items()
        },
        results=[*results.of_run(loaded.home, record, own), *scored],
        requires=_requires(info),
        needs=needs,
        masks=data.get("training_masks", {}),
        remembers_patients=predictor.abilities.remembers_patients,
        method=summarise_method(record["method"]) if "method" in record else "",
    )
    _describe(folder, facts)
    return predictor.unused_calibrations()


def _describe(folder: Path, facts: Facts) -> None:
    """Write card and manifest beside the model file."""
    manifest = Manifest(
        sha256=sha256(folder / StoredRun.MODEL),
        requires=facts.requires,
        intended_use=facts.statement.intended_use,
        synthetic=facts.info.synthetic,
        restrictions=tuple(facts.restrictions),
        needs=tuple(facts.needs),
    )
    (folder / CARD).write_text(card(facts), "utf-8", newline="\n")
    (folder / MANIFEST).write_text(json.dumps(dataclasses.asdict(manifest), indent=2) + "\n", "utf-8", newline="\n")


def _record(run: StoredRun, tensors: Mapping[str, Tensor], model: nn.Module) -> dict[str, Any]:
    """Return the record of the run in which a model file lies, if that run ended with these weights; else nothing.

    A hash in its last checkpoint, or else its best checkpoint, ties the run's results to weights.
    """
    if scored := checkpoint.peek(run / run.LAST).get("model_hash"):
        return run.training_record if scored == hash_tensors(sorted(tensors.items())) else {}
    best = run / run.BEST
    file = best if best.is_file() else run.model_file
    final = checkpoint.read(file)[0] if checkpoint.peek(file) else {}
    late = tuple(name and f"{name}." for name in find_abilities(model).late_layers)
    if any(name.startswith(late) for name in final):  # these layers learn after that checkpoint
        finished = checkpoint.read(run.model_file)[0] if checkpoint.peek(run.model_file) else {}
        final |= {name: tensor for name, tensor in finished.items() if name.startswith(late)}
    if final.keys() != tensors.keys() or not all(torch.equal(final[name], tensors[name]) for name in final):
        return {}
    return run.training_record | ({} if file == best else {"results": {}})


def _requires(info: ModelInfo) -> dict[str, str]:
    """Return the installed version of each distribution that offers a part of the model."""
    parts = [("model", info.name), ("preprocessor", info.preprocess.get("name")), ("pooling", info.pooling.get("pool"))]
    parts += [("task", output.task) for output in info.outputs]
    offered = [registry().find(kind, name) for kind, name in parts if name]
    return {each.distribution: each.version.partition("+")[0] for each in offered}
