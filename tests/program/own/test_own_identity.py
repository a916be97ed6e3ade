"""Networks of one's own are told apart, and get the loss of their data's task."""

import numpy as np
import pytest
from PIL import Image
from torch import nn

import medvid

QUICK = ["preset=tiny", "train.max_steps=1", "evaluate.overlays=0"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*weight_norm")
def test_a_network_with_computed_weights_learns_the_labels_of_a_manifest(tmp_path):
    def build(outputs):
        head = nn.utils.weight_norm(nn.Linear(3, len(outputs[0].classes)))
        return medvid.FrameByFrame(nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), head))

    for number in range(8):
        Image.fromarray(np.random.default_rng(number).integers(0, 255, (32, 32), np.uint8)).save(
            tmp_path / f"{number}.png"
        )
    (table := tmp_path / "manifest.csv").write_text(
        "file,label\n" + "".join(f"{n}.png,{'ab'[n % 2]}\n" for n in range(8))
    )
    run = medvid.train(build, table, QUICK, out=tmp_path / "run")
    assert [output.task for output in medvid.Predictor.load(run, model=build).info.outputs] == ["classification"]


@pytest.mark.slow
def test_folds_are_not_kept_if_any_frame_has_changed(vtus, tmp_path):
    root = vtus(cases=[("Train", name) for name in "abcd"])
    for path in root.glob("Train/*/*.jpg"):
        Image.open(path).save(path.with_suffix(".bmp"))
        path.unlink()
    medvid.cross_validate("unet", root, QUICK, folds=2, out=tmp_path / "cv")
    frame = root / "Train" / "a" / "001.bmp"
    Image.fromarray(255 - np.asarray(Image.open(frame))).save(frame)
    with pytest.raises(medvid.DataError, match="other frames of"):
        medvid.cross_validate("unet", root, QUICK, folds=2, out=tmp_path / "cv")
