"""SAM 2 and SAM 3 follow a video with one memory, and MediViSTA-SAM crosses a seam like any other step."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from medvid.cli.main import main
from medvid.prediction.pipeline import segment_case
from medvid.prediction.windows import Windows
from medvid_core import DataError, OutputSpec, create_model, load_model
from medvid_core.config.settings import ClipConfig
from medvid_core.data.batches import collate
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan
from medvid_standard.prompts.follow import Prompted, annotated
from medvid_standard.prompts.read import Prompt

pytest.importorskip("transformers")

THREE = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "la"))
BOX = (4.0, 6.0, 20.0, 22.0)


def noise(source, frames):
    return np.stack([np.random.default_rng(frame).integers(256, size=(32, 32), dtype=np.uint8) for frame in frames])


def arrivals(source, frames):
    """Class 1 shows from frame 2, class 2 from frame 18."""
    masks = np.zeros((len(frames), 32, 32), np.uint8)
    masks[np.array(frames) >= 2, 4:9, 4:9] = 1
    masks[np.array(frames) >= 18, 20:30, 10:15] = 2
    return masks


def case(frames):
    masks = Source(reader=f"{__name__}:arrivals", paths=(), values=(0, 1, 2))
    streams = {"video": Source(reader=f"{__name__}:noise", paths=()), "mask": masks}
    return Case(case_id="a", group_id="a", frames=frames, streams=streams)


def build(name, output=THREE):
    torch.manual_seed(0)
    model = create_model(name, outputs=(output,), preset="tiny").eval()
    for key, parameter in model.named_parameters():
        if parameter.ndim > 1 and not any(part in key for part in ("scor", "presence")):
            torch.nn.init.normal_(parameter, std=parameter[0].numel() ** -0.5)
    return model


def plan(model, **clip):
    return ClipPlan(ClipConfig(size=(32, 32), **clip), model.medvid.clip)


def segmented(model, video, prompts, **clip):
    windows = Windows(plan(model, **clip), 2, torch.device("cpu"))
    blocks = list(segment_case(model, model.medvid.outputs[0], video, windows, prompts))
    assert [frame for block in blocks for frame in block.frames] == list(range(video.frames))
    return torch.cat([block.probabilities for block in blocks])


def as_one_clip(model, video, prompts=()):
    clips = plan(model, frames=video.frames)
    sample = clips.read(video, *clips.window(video), masks=False)
    given = [prompt.to_model(prompt.frame, sample["affine"], (32, 32)) for prompt in prompts]
    with torch.inference_mode():
        return model(collate([{**sample, "prompts": given}]))["mask"][0].softmax(1)


@pytest.mark.slow
@pytest.mark.parametrize("clip", [{"frames": 4}, {"frames": 3, "stride": 2, "blend": "centre"}])
def test_sam2_knows_no_windows(clip):
    model, prompts = build("sam2-video"), (Prompt(frame=5, label=1, box=BOX), Prompt(frame=2, label=2, box=BOX))
    found = segmented(model, case(24), Prompted(prompts), **clip)
    torch.testing.assert_close(found, as_one_clip(model, case(24), prompts), rtol=0, atol=1e-6)
    assert found[:, 1].std(0).max() > 0.01


@pytest.mark.slow
def test_sam3_knows_no_windows_and_forgets_nothing_that_it_needs(monkeypatch):
    model, kept = build("sam3-video"), []
    model.net.recondition_every_nth_frame, model.net.hotstart_delay = 3, 2
    forget = model._prune_memory

    def watched(session, frame):
        forget(session, frame)
        for outputs in session.output_dict_per_obj.values():
            kept.append(sum("maskmem_features" in memory for each in outputs.values() for memory in each.values()))

    monkeypatch.setattr(model, "_prune_memory", watched)
    found = segmented(model, case(30), None, frames=4)
    monkeypatch.setattr(model, "_prune_memory", lambda *_: None)
    torch.testing.assert_close(found, as_one_clip(model, case(30)), rtol=0, atol=1e-6)
    assert 16 < max(kept) <= 16 + 2 + 4


@pytest.mark.parametrize("frame", [0, 5])
def test_medivista_crosses_a_seam_like_any_step(frame):
    """Its encoder sees other frames of the window, so the features of the whole clip stand in for each window's."""
    model = build("medivista-sam", replace(THREE, classes=("lv",)))
    prompt, calls = Prompt(frame=frame, label=1, box=BOX), []
    with model.register_forward_hook(lambda _, batch, outputs: calls.append((batch[0], outputs["mask"][0]))):
        segmented(model, case(6), Prompted((prompt,)), frames=3)
    (_, first), (batch, _) = calls
    (carried,) = batch["prompts"][0]
    assert torch.equal(carried["neighbour"], first[0 if frame else 2])
    with torch.inference_mode():
        inside = model(batch | {"prompts": [[{"class": 1, "frame": 0, "box": torch.tensor(BOX)}]]})["mask"][0]
        across = model(batch | {"prompts": [[carried | {"frame": 1, "neighbour": inside[0]}]]})["mask"][0]
    assert torch.equal(across[1:], inside[1:])


def test_each_class_is_prompted_where_it_first_shows():
    found = annotated(case(20), "box").prompts
    assert found == (Prompt(frame=2, label=1, box=(4, 4, 8, 8)), Prompt(frame=18, label=2, box=(10, 20, 14, 29)))
    assert annotated(replace(case(20), labelled=(0, 19)), "box").frames == {19}


def test_sam2_finds_nothing_where_the_annotation_shows_nothing():
    model = build("sam2-video")
    assert (segmented(model, case(2), annotated(case(2), "box"), frames=4)[:, 0] == 1).all()
    with pytest.raises(DataError, match="Clip a: it has neither a prompt"):
        segmented(model, case(2), None, frames=4)


@pytest.mark.slow
def test_a_run_starts_from_a_folder_at_another_size(tmp_path):
    net = build("sam2-video").net
    net.save_pretrained(tmp_path / "sam")
    words = ["dataset.cases=5", "dataset.frames=4", "evaluate.overlays=0", "train.max_steps=0", "model.image_size=96"]
    main(["--model", "sam2-video", "--weights", str(tmp_path / "sam"), *words, "--out", str(tmp_path / "run")])
    loaded = load_model(tmp_path / "run").net
    assert loaded.image_size == 96
    assert torch.equal(loaded.no_object_pointer, net.no_object_pointer)
