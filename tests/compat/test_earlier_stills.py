"""Folders of ``annotate`` and ``cv`` keep the clips that their release has found."""

import json

import numpy as np
import pytest
import yaml
from PIL import Image

from medvid_standard.annotated import HEADER_FILE, AnnotatedFolder


def test_unrelated_pictures_stay_one_clip_in_an_earlier_folder(tmp_path):
    source, out = tmp_path / "pictures", tmp_path / "out"
    source.mkdir()
    out.mkdir()
    for number, coarse in enumerate(np.random.default_rng(0).integers(0, 255, (8, 4, 4), np.uint8)):
        Image.fromarray(coarse).resize((48, 48)).save(source / f"{number}.png")
    AnnotatedFolder(out, source).save()
    assert len(AnnotatedFolder.open(out).list_source().cases) == 8
    head = json.loads((out / HEADER_FILE).read_text("utf-8"))
    del head["knows_stills"]
    (out / HEADER_FILE).write_text(json.dumps(head), "utf-8")
    AnnotatedFolder.open(out).save()
    assert [case.frames for case in AnnotatedFolder.open(out).list_source().cases] == [8]


@pytest.mark.slow
def test_an_earlier_cv_goes_on_with_its_clips(medvid, tmp_path):
    for number, coarse in enumerate(np.random.default_rng(0).integers(0, 255, (48, 4, 4), np.uint8)):
        (folder := tmp_path / "data" / "ab"[number // 24]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(coarse).resize((48, 48)).save(folder / f"{'klmnopqr'[number // 6] * 3}_{number % 6:03}.png")
    words = "cv --model cnn --folds 2 --resamples 100 preset=tiny train.max_steps=1 train.workers=0 split.val=0"
    command = [*words.split(), "dataset=class-folders", "--data", tmp_path / "data", "--out", tmp_path / "cv"]
    medvid(*command, "--max-folds", 1, "dataset.stills=false")
    config, record = tmp_path / "cv/fold0/config.yaml", tmp_path / "cv/fold0/run.json"
    settings, about = yaml.safe_load(config.read_text("utf-8")), json.loads(record.read_text("utf-8"))
    del settings["dataset"]["stills"], settings["train"]["lesions"], about["origins"]["dataset.stills"]
    del settings["format"]
    config.write_text(yaml.safe_dump(settings), "utf-8")
    record.write_text(json.dumps(about), "utf-8")
    medvid(*command)
    assert len((tmp_path / "cv/cases.csv").read_text("utf-8").splitlines()) == 1 + 8
