"""Extra outputs of a pretraining run: the encoder's weights for other models, and an animated preview."""

import torch
from PIL import Image

from medvid.evaluation.scored import Scored
from medvid.media.text import hide_text
from medvid_core.errors import shell_quote
from medvid_core.io import checkpoint
from medvid_core.io.files import atomic_write
from medvid_core.models.build import get_model_info
from medvid_encoders.pretrain.network import MaskedAutoencoder

MAX_PREVIEW_VIDEOS = 3
"""Maximum number of videos in the preview."""


def write_results(scored: Scored) -> None:
    """Write ``encoder.safetensors``, with transformers' parameter names, and ``reconstruction.webp``."""
    model = scored.model
    clip_plan = scored.scorer.clip_plan
    if not isinstance(model, MaskedAutoencoder):
        return
    weights_path = scored.folder / "encoder.safetensors"
    preview_path = scored.folder / "reconstruction.webp"
    header = {"kind": "encoder", **get_model_info(model).to_header()}
    checkpoint.write(weights_path, model.encoder.network.state_dict(), header)
    unreadable_ids = {row["case_id"] for row in scored.rows if "problem" in row}
    cases = [case for case in scored.cases if case.case_id not in unreadable_ids][:MAX_PREVIEW_VIDEOS]
    videos = [clip_plan.read(hide_text(case), *clip_plan.window(case))["video"] for case in cases]
    with torch.no_grad():
        frames = torch.cat([model.render_reconstruction(video.to(scored.scorer.device)) for video in videos], 1)
    first_image, *other_images = (Image.fromarray(frame) for frame in frames.numpy())
    with atomic_write(preview_path) as temporary:
        first_image.save(temporary, "webp", save_all=True, append_images=other_images, duration=150, loop=0, quality=90)
    scored.progress.say(f"preview  {preview_path}")
    scored.progress.say(f"next     medvid-run --model probe --weights {shell_quote(weights_path)} --data LABELLED")
