"""Train the network of a run with ``rivals/fast_unet.py``, at the run's size and batch. Ends with a line of JSON.

python -m benchmarks.gpu.rival_training RUN PATIENT_LIST SECONDS
"""

import json
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
import yaml

import medvid
from benchmarks.rivals.fast_unet import measure_training
from benchmarks.rivals.varied_unet import read_videos


def load_clips(patients: Path, frames: int, size: list[int], device: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a clip [T,3,H,W] of each video and its masks [T,H,W], as bytes. A short video is repeated."""
    clips, clip_masks = [], []
    for video, masks in read_videos(patients, "L"):
        indices = torch.arange(frames) % len(video)
        images = torch.tensor(video, device=device).permute(0, 3, 1, 2).float()
        images = F.interpolate(images, size, mode="bilinear", antialias=True)
        labels = F.interpolate(torch.tensor(masks, device=device)[:, None].float(), size, mode="nearest-exact")
        clips.append(images[indices].round().byte().expand(-1, 3, -1, -1))
        clip_masks.append(labels[indices, 0].byte())
    return torch.stack(clips), torch.stack(clip_masks)


def main(run: medvid.StoredRun, patients: Path, seconds: float) -> None:
    config = yaml.safe_load(run.config_file.read_text("utf-8"))
    settings = dict(config["model"])
    outputs = medvid.open_dataset(patients.parent).outputs
    network = medvid.create_model(settings.pop("name"), outputs=outputs, **settings)
    assert sum(weight.numel() for weight in network.parameters()) == run.record["model"]["parameters"]
    size = config["clip"].get("patch") or config["clip"]["size"]
    clips, masks = load_clips(patients, config["clip"]["frames"], size, "cuda" if torch.cuda.is_available() else "cpu")
    speed = measure_training(network, clips, masks, config["train"]["batch_size"], seconds)
    print(json.dumps({"frames_per_s": speed}))


if __name__ == "__main__":
    main(medvid.StoredRun(sys.argv[1]), Path(sys.argv[2]), float(sys.argv[3]))
