"""What stands in a case: kept while nothing is touched, told apart by the masks themselves."""

import json
import os
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from medvid.cohort import contents
from medvid.cohort.contents import CaseContent
from medvid_core.data.cases import Case, Source
from medvid_core.specs import OutputSpec

MASK = (OutputSpec(name="mask", task="segmentation", classes=("background", "lesion")),)


@pytest.fixture
def case(tmp_path):
    """Two frames of 6x8 pixels with masks; half of each is lesion."""
    paths = {}
    for kind in ("video", "mask"):
        for frame in range(2):
            image = np.zeros((6, 8), np.uint8)
            image[:3] = kind == "mask"
            Image.fromarray(image).save(tmp_path / f"{kind}{frame}.bmp")
        paths[kind] = tuple(str(tmp_path / f"{kind}{frame}.bmp") for frame in range(2))
    streams = {
        "video": Source(reader="frames", paths=paths["video"]),
        "mask": Source(reader="frames", paths=paths["mask"], values=(0, 1)),
    }
    return Case(case_id="a", group_id="a", frames=2, streams=streams)


def test_what_is_kept_is_what_was_found(case):
    found = CaseContent.from_case(case, MASK)
    assert found.shares == (0.5,)
    assert CaseContent.from_dict(json.loads(json.dumps(found.to_dict()))) == found
    assert found.key == CaseContent.compute_cache_key(case, MASK[0])


def test_a_mask_drawn_anew_is_noticed_and_one_touched_is_not(case):
    """A file of the same size with other pixels is another mask; one with a new time alone is the same."""
    before, path = CaseContent.from_case(case, MASK), case.streams["mask"].paths[1]
    os.utime(path, ns=(1, 1))
    assert CaseContent.compute_cache_key(case, MASK[0]) != before.key
    assert CaseContent.from_case(case, MASK).digest == before.digest
    size = os.path.getsize(path)
    image = np.zeros((6, 8), np.uint8)
    image[3:] = 1
    Image.fromarray(image).save(path)
    assert os.path.getsize(path) == size
    after = CaseContent.from_case(case, MASK)
    assert (after.shares, after.annotated) == (before.shares, before.annotated)
    assert after.digest != before.digest


def test_the_key_holds_what_is_predicted_and_annotated(case):
    other = (OutputSpec(name="mask", task="segmentation", classes=("background", "lesion", "fluid")),)
    half = Case(case_id="a", group_id="a", frames=2, streams=case.streams, labelled=(0,))
    assert (
        len(
            {
                CaseContent.compute_cache_key(case, MASK[0]),
                CaseContent.compute_cache_key(case, other[0]),
                CaseContent.compute_cache_key(half, MASK[0]),
            }
        )
        == 3
    )


def test_a_mask_that_cannot_be_read_costs_its_case(case):
    with open(case.streams["mask"].paths[0], "wb") as file:
        file.write(b"no image")
    found = CaseContent.from_case(case, MASK)
    assert (found.annotated, found.digest, found.classes) == (0, "", frozenset())
    assert found.problem.startswith(f"The image {case.streams['mask'].paths[0]} cannot be read")


def test_of_many_masks_some_are_read(case, monkeypatch):
    """First and last of them; how many there are still counts, and a change of the size of any is noticed."""
    monkeypatch.setattr(contents, "MAX_SCANNED_MASKS", 2)
    more = {name: replace(source, paths=(source.paths[0],) * 9) for name, source in case.streams.items()}
    long = replace(case, case_id="long", frames=9, streams=more)
    read, real = [], contents.read_case_masks
    monkeypatch.setattr(
        contents, "read_case_masks", lambda case, frames, size: read.extend(frames) or real(case, frames, size)
    )
    (found,) = CaseContent.scan_cases([long], MASK)
    assert read == [0, 8]
    assert (found.annotated, found.presence) == (9, (1.0,))
    assert found.digest != CaseContent.from_case(case, MASK).digest


def test_masks_that_are_drawn_are_looked_at_without_drawing_their_videos(monkeypatch):
    """Videos take six times as long, and the user waits for the first lines of a run."""
    from medvid import open_dataset
    from medvid_standard.datasets.layouts import echo_phantom

    index = open_dataset("echo-phantom", cases=1, frames=3, size=(40, 40), seed=71)
    monkeypatch.setattr(echo_phantom, "render_video", None)  # calling it would fail
    assert CaseContent.from_case(index.cases[0], index.outputs).annotated == 3
