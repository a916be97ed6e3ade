"""Record the inputs of an evaluation, and check later whether they are still the same.

For an evaluation in ``out/external``, the file ``out/.external.json`` holds a hash of the ``labels``, a description of
each case's ``files``, and the fingerprints of the ``metrics``.
"""

from pathlib import Path

from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.evaluation.staleness.video_files import list_changed_files
from medvid.own.fingerprints.checking import find_changed_metrics
from medvid.own.fingerprints.recording import fingerprint_metrics
from medvid.system.hashes import hash_value
from medvid_core.io.json import read_json, write_json
from medvid_core.runs.stored import StoredRun


def record_evaluation(directory: Path, inputs: ResultInputs) -> None:
    """Record the inputs of an evaluation before it starts, for `check_result`."""
    assert inputs.data is not None
    files = {case_id: case_files.describe() for case_id, case_files in inputs.data.files.items()}
    metrics = fingerprint_metrics(inputs.outputs, inputs.metrics)
    directory.parent.mkdir(parents=True, exist_ok=True)
    write_json(
        _locate_inputs_file(directory), {"labels": _hash_labels(inputs.data), "files": files, "metrics": metrics}
    )


def can_reuse_evaluation_folder(evaluation: StoredRun, inputs: ResultInputs) -> bool:
    """Return whether a folder can be used for an evaluation: it holds none yet, or one with the same inputs."""
    recorded = read_json(_locate_inputs_file(evaluation.path))
    if not recorded or inputs.data is None:
        holds_evaluation = evaluation.kind == "evaluation"
        return not holds_evaluation
    if recorded["labels"] != _hash_labels(inputs.data):
        return False
    if find_changed_metrics(recorded["metrics"], inputs.outputs):
        return False
    return not list_changed_files(recorded["files"], inputs.data.files)


def _locate_inputs_file(evaluation: Path) -> Path:
    """Return the file that records an evaluation's inputs. It lies beside the folder, which must start empty."""
    return evaluation.with_name(f".{evaluation.name}.json")


def _hash_labels(data: CurrentData) -> str:
    """Return one hash of a data set's outputs, splits, cases and annotations."""
    splits = [case.split for case in data.index.cases]
    return hash_value([[output.to_dict() for output in data.index.outputs], splits, data.fingerprint, data.annotations])
