"""Hand the masks to an annotation tool, through the writers of ``predict --format``."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from medvid_annotate.model import MODEL
from medvid_annotate.project import Project
from medvid_core.inference import Predicted, Request
from medvid_core.models import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runtime import Progress
from medvid_core.specs import ClipSpec, WriterSpec, resolve


def export(project: Project, spec: WriterSpec, progress: Progress) -> Path:
    """Write each video that has a mask on every frame, and return the folder.

    Raises:
        MedvidError: the format cannot hold these masks.
    """
    out, outputs = project.out / "export", (project.folder.output(),)
    videos = [video for video in project.videos.values() if "unlabelled" not in project.origins(video.name)]
    cases = [(replace(video.case.only(()), targets={}, points={}), out / video.name) for video in videos]
    provided, size = registry().find("model", MODEL), (project.tracker.image_size,) * 2
    model = ModelInfo(
        name=provided.full_name,
        version=provided.version,
        config={},
        outputs=outputs,
        clip=ClipSpec(frames=1, size=size),
        frames=1,
        size=(size[0], size[1]),
    )
    made = {"model": model.name, "weights": project.tracker.identity["weights"], "settings": {}}
    out.mkdir(exist_ok=True)
    request = Request(out=out, cases=cases, model=model, made=made, prepared=False, progress=progress)
    writer = resolve(spec.build)(request)
    for video, (case, folder) in zip(videos, cases, strict=True):
        masks = [project.folder.mask_file(video.name, frame) for frame in range(video.frames)]
        folder.mkdir(exist_ok=True)
        writer.write(Predicted(folder=folder, case=case, outputs=outputs, masks=masks, scored=None, video=False))
    writer.finish()
    return out
