"""SAM 3 through medvid gives the masks of the library's own session. All on a tiny random network."""

import copy
import shutil

import pytest
import torch

from medvid.cli.main import main
from medvid_core import CheckpointError, ConfigError, OutputSpec, create_model, load_model
from medvid_core.models.build import get_model_spec
from medvid_medivista_sam.wrapping import ABSENT_LOGIT

transformers = pytest.importorskip("transformers")

THREE = ("background", "left_ventricle", "wall")
WORDS = ["left ventricle", "wall"]


def build(weights, classes=THREE, **settings):
    output = OutputSpec(name="mask", task="segmentation", classes=classes)
    return create_model("sam3-video", outputs=(output,), weights=str(weights), **settings).eval()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A checkpoint as the library writes it, with weights large enough for words and frames to matter."""
    path = tmp_path_factory.mktemp("sam3")
    torch.manual_seed(0)
    model = build("random")
    for name, parameter in model.named_parameters():
        if parameter.ndim > 1 and not any(part in name for part in ("scor", "presence")):
            torch.nn.init.normal_(parameter, std=parameter[0].numel() ** -0.5)
    model.net.save_pretrained(path)
    model.processor.tokenizer.save_pretrained(path)
    return path


@pytest.fixture(scope="module")
def model(folder):
    return build(folder)


def pixels(frames=4):
    return torch.rand(frames, 3, 40, 72, generator=torch.Generator().manual_seed(0))


def batch(frames):
    clip = get_model_spec("sam3-video").clip
    mean, std = (torch.tensor(values).view(3, 1, 1) for values in (clip.mean, clip.std))
    return {"video": ((frames - mean) / std)[None]}


def run(model, frames, **more):
    with torch.inference_mode():
        return model(batch(frames) | more)["mask"][0]


def by_hand(net, folder, frames):
    """Masks [T,2,H,W] from the library alone, preprocessing included, and how many objects with pixels it hid."""
    images = transformers.Sam3ImageProcessor()
    videos = transformers.Sam2VideoVideoProcessor(
        size={"height": 56, "width": 56}, image_mean=images.image_mean, image_std=images.image_std, do_rescale=False
    )
    processor = transformers.Sam3VideoProcessor(images, videos, transformers.AutoTokenizer.from_pretrained(folder))
    session = processor.add_text_prompt(processor.init_video_session(video=frames), WORDS)
    masks, hidden = torch.zeros(len(frames), 2, 40, 72, dtype=torch.bool), 0
    for output in net.propagate_in_video_iterator(session):
        found = processor.postprocess_outputs(session, output)
        hidden += sum(bool(mask.max() > 0) for mask in output.obj_id_to_mask.values()) - len(found["masks"])
        for number, mask in zip(found["object_ids"].tolist(), found["masks"], strict=True):
            masks[output.frame_idx, session.obj_id_to_prompt_id[number]] |= mask
    return masks, hidden


@pytest.mark.slow
@pytest.mark.parametrize("strict", [False, True])
def test_equals_the_library_by_hand(model, folder, strict):
    """Also when it withdraws objects that the detector does not confirm."""
    model = copy.deepcopy(model)
    if strict:
        model.net.hotstart_unmatch_thresh, model.net.trk_assoc_iou_thresh, model.net.assoc_iou_thresh = 2, 0.99, 0.99
    expected, hidden = by_hand(model.net, folder, pixels())
    found = run(model, pixels())
    assert bool(hidden) == strict
    assert 0.05 < expected[1:].float().mean() < 0.95
    assert not torch.equal(expected[:, 0], expected[:, 1])
    assert torch.equal(found[:, 1:] > 0, expected)
    assert not found[:, 0].any()


def test_words_replace_class_names(model, folder):
    found = run(model, pixels(1))
    swapped = run(build(folder, words=WORDS[::-1]), pixels(1))
    assert not torch.equal(found, swapped)
    assert torch.equal(found[:, [0, 2, 1]], swapped)
    assert torch.equal(found[:, 2:], run(build(folder, ("wall",)), pixels(1)))


def test_padding_is_left_out(model):
    found = run(model, pixels(), frame_real=torch.tensor([[False, True, True, False]]))
    assert torch.equal(found[1:3], run(model, pixels()[1:3]))
    assert (found[[0, 3], 1:] == ABSENT_LOGIT).all()


def test_nothing_found_is_absent(model, monkeypatch):
    monkeypatch.setattr(model.net, "score_threshold_detection", 1.0)
    assert (run(model, pixels(2))[:, 1:] == ABSENT_LOGIT).all()


@pytest.mark.slow
def test_training_after_evaluation_leaves_the_tracker_alone(folder):
    model = build(folder)
    run(model, pixels(1))
    model.train()(batch(pixels(1)))["mask"].sum().backward()
    taught = [name for name, value in model.named_parameters() if value.grad is not None and value.grad.any()]
    assert any("presence_head" in name for name in taught)
    assert not any("tracker" in name or "backbone" in name for name in taught)


@pytest.mark.parametrize("words", [["heart"], ["heart", "Heart"], ["heart", " "], ["heart", "x" * 31]])
def test_unusable_words_are_refused(words):
    with pytest.raises(ConfigError, match=r"model.words=\[left ventricle,wall\]|shorter model.words"):
        build("random", words=words)


def test_missing_files_are_refused(folder, tmp_path):
    with pytest.raises(ConfigError, match=r"needs weights.*facebook/sam3"):
        build("")
    shutil.copytree(folder, tmp_path / "copy", ignore=shutil.ignore_patterns("tokenizer.json"))
    with pytest.raises(CheckpointError, match=r"there is no tokenizer\.json"):
        build(tmp_path / "copy")
    (tmp_path / "copy" / "tokenizer.json").write_text("{", "utf-8")
    with pytest.raises(CheckpointError, match=r"tokenizer in .* cannot be read"):
        build(tmp_path / "copy")


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_run_keeps_its_words(folder, tmp_path):
    words = ["preset=tiny", "dataset.cases=5", "dataset.frames=4", "evaluate.overlays=0", "train.max_steps=1"]
    words += [f"model.weights={folder}", "model.words=[left ventricle,wall]"]
    main(["--model", "sam3-video", *words, "--out", str(tmp_path / "run")])
    assert load_model(tmp_path / "run").words == WORDS
