from types import SimpleNamespace

import pytest
import torch
from scipy import ndimage


class Brightness:
    """Stands in for SAM 2: follows the bright patch that overlaps an object's last mask."""

    def __init__(self):
        self.seen = []

    def follow(self, image, frames, prompts):
        last = {}
        for frame in frames:
            self.seen.append(frame)
            patches = torch.from_numpy(ndimage.label(image(frame)[..., 0].numpy() > 127)[0])
            for prompt in prompts if frame == frames[0] else ():
                last[prompt["class"]] = prompt.get("mask", torch.zeros_like(patches, dtype=torch.bool)).clone()
                if "mask" not in prompt:
                    x, y = prompt["points"][0] if "points" in prompt else prompt["box"].view(2, 2).mean(0)
                    last[prompt["class"]][int(y), int(x)] = True
            last = {n: torch.isin(patches, patches[mask]) & (patches > 0) for n, mask in last.items()}
            masks = torch.stack(list(last.values()))
            present = masks.flatten(1).any(1) * 20.0 - 10
            yield SimpleNamespace(logits=masks * 20.0 - 10, present=present, quality=torch.ones(len(masks)))


@pytest.fixture
def stand_in(monkeypatch):
    from medvid_annotate.model import Sam2Loader

    model = Brightness()
    monkeypatch.setattr(Sam2Loader, "load", lambda self: model)
    return model
