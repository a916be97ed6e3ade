"""A folder of ``annotate`` keeps the clips that its release has found."""

import json

import numpy as np
from PIL import Image

from medvid_standard.annotated import HEAD, AnnotatedFolder


def test_unrelated_pictures_stay_one_clip_in_an_earlier_folder(tmp_path):
    source, out = tmp_path / "pictures", tmp_path / "out"
    source.mkdir()
    out.mkdir()
    for number, coarse in enumerate(np.random.default_rng(0).integers(0, 255, (8, 4, 4), np.uint8)):
        Image.fromarray(coarse).resize((48, 48)).save(source / f"{number}.png")
    AnnotatedFolder(out, source).save()
    assert len(AnnotatedFolder.open(out).list_source().cases) == 8
    head = json.loads((out / HEAD).read_text("utf-8"))
    del head["knows_stills"]
    (out / HEAD).write_text(json.dumps(head), "utf-8")
    AnnotatedFolder.open(out).save()
    assert [case.frames for case in AnnotatedFolder.open(out).list_source().cases] == [8]
