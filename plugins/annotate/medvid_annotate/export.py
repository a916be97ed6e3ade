"""Export the masks in the format of an annotation tool, for ``annotate --format``.

The writers of ``predict --format`` are reused. They expect the predictions of a model, so `export` presents the
project's masks as such, with a minimal model description. Users may correct exported files in place, so the hash of
each file is recorded, and an export that has changed is renamed rather than overwritten.
"""

from dataclasses import replace
from itertools import count
from pathlib import Path

from medvid.prediction.outcome import Prediction
from medvid.prediction.results import Predicted, PredictRequest
from medvid.system.hashes import hash_value
from medvid.system.progress import Progress
from medvid_annotate.final_masks import list_mask_origins
from medvid_annotate.model import MODEL
from medvid_annotate.project import Project
from medvid_core.data.cases import drop_masks
from medvid_core.io.files import sha256
from medvid_core.io.json import read_json, write_json
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.specs import ClipSpec, WriterSpec, resolve

_HASHES_FILE = ".written.json"
"""The hash of each file of an export, as it was written."""


def export(project: Project, spec: WriterSpec, progress: Progress) -> Path:
    """Write each video that has a mask on every frame, and return the folder.

    Raises:
        MedvidError: the format cannot hold these masks.
    """
    out = project.out / "export"
    outputs = (project.folder.output(),)
    videos = [video for video in project.videos.values() if "unlabelled" not in list_mask_origins(project, video.name)]
    cases = [(replace(drop_masks(video.case), targets={}, points={}), out / video.name) for video in videos]
    plugin_entry = registry().find("model", MODEL)
    size = (project.tracker.image_size,) * 2
    proposers = sorted({proposal.model for video in videos if (proposal := project.proposal(video.name))})
    model = ModelInfo(
        name=f"a trained model and {plugin_entry.full_name}" if proposers else plugin_entry.full_name,
        version=plugin_entry.version,
        config={},
        outputs=outputs,
        clip=ClipSpec(frames=1, size=size),
        frames=1,
        size=(size[0], size[1]),
    )
    weights = hash_value([project.tracker.identity["weights"], *proposers])
    provenance = {"model": {"name": model.name, "version": model.version, "weights": weights}, "settings": {}}
    _back_up_if_changed(out, progress)
    out.mkdir(exist_ok=True)
    request = PredictRequest(out=out, cases=cases, model=model, made=provenance, prepared=False, progress=progress)
    try:
        writer = resolve(spec.build)(request)
        for video, (case, folder) in zip(videos, cases, strict=True):
            masks = [project.folder.mask_path(video.name, frame) for frame in range(video.frames)]
            folder.mkdir(exist_ok=True)
            writer.write(Predicted(folder=folder, prediction=Prediction(case=case, outputs=outputs), masks=masks))
        writer.finish()
        write_json(out / _HASHES_FILE, _hash_files(out))
    except OSError:  # remove partial files: the next export would mistake them for corrections, and keep them
        for name, _ in _hash_files(out).items() - read_json(out / _HASHES_FILE).items():
            (out / name).unlink()
        raise
    return out


def _hash_files(out: Path) -> dict[str, str]:
    return {path.relative_to(out).as_posix(): sha256(path) for path in out.rglob("[!.]*") if path.is_file()}


def _back_up_if_changed(out: Path, progress: Progress) -> None:
    """Rename an earlier export that may hold corrections: a tool such as 3D Slicer saves to the file that it opened."""
    if not _hash_files(out).items() <= read_json(out / _HASHES_FILE).items():
        backup = next(path for n in count(1) if not (path := out.with_name(f"{out.name}-changed-{n}")).exists())
        out.rename(backup)
        progress.note(f"The last export has changed, and is kept as {backup}. Put corrections beside the videos.")
