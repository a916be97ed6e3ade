"""Text is hidden in what is read for pictures; tissue and traces are not."""

import numpy as np
import pytest
from PIL import Image, ImageDraw
from scipy import ndimage

from medvid.media.fan import find_fan_mask
from medvid.media.text import BurnedInText, hide_text, read_redacted_frame
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError

SIZE = (240, 320)


def letters(text="Roe, Anna 4711", place=(60, 120), size=16):
    canvas = Image.new("1", SIZE[::-1])
    ImageDraw.Draw(canvas).text(place, text, fill=1, font_size=size)
    return np.asarray(canvas)


def tissue(frames):
    speckle = ndimage.gaussian_filter(np.random.default_rng(0).normal(size=(frames, *SIZE)), (0, 1, 2.5))
    return (90 + 30 * speckle / speckle.std()).clip(1, 255).astype(np.uint8)[..., None].repeat(3, -1)


def shown(video):
    text = BurnedInText.find(list(video))
    return np.stack([text.black_out(image) for image in video])


def case_of(folder, video):
    for number, image in enumerate(video):
        Image.fromarray(image).save(folder / f"{number}.png")
    source = Source(reader="frames", paths=tuple(str(folder / f"{number}.png") for number in range(len(video))))
    return Case(case_id="a", group_id="a", frames=len(video), streams={"video": source})


@pytest.mark.parametrize("frames", [1, 5])
@pytest.mark.parametrize("size", [11, 16, 34])
@pytest.mark.parametrize("colour", [(255, 255, 255), (255, 255, 0)])
def test_a_name_over_tissue_goes_and_the_rest_stays(frames, size, colour):
    video, name = tissue(frames), letters(size=size)
    video[:, name] = colour
    found = shown(video)
    assert not found[:, name].any()
    assert np.array_equal(found[:, :100], video[:, :100])
    assert np.array_equal(found[:, 180:], video[:, 180:])


@pytest.mark.parametrize(("paper", "ink"), [(230, 20), (10, 80), ((40, 60, 120), 255)])
def test_a_banner_loses_its_name_with_the_initial(paper, ink):
    video, name = tissue(5), letters("J   LEE", (20, 4))
    video[:, :30] = paper
    video[:, name] = ink
    assert not shown(video)[:, name].any()


def test_a_title_is_hidden_only_while_it_shows():
    video = tissue(5)
    video[0] = 255 * letters()[..., None]
    found = shown(video)
    assert not found[0].any()
    assert np.array_equal(found[1:], video[1:])


def test_tissue_and_an_ecg_stay():
    video = tissue(5)
    video[:, 200:] = 0
    canvas = Image.new("1", SIZE[::-1])
    ImageDraw.Draw(canvas).line([(x, 210 if x % 48 == 24 else 228) for x in range(0, 200, 2)], fill=1)
    video[:, np.asarray(canvas)] = (0, 255, 0)
    assert BurnedInText.find(list(video)).lines == BurnedInText.find([video[0]]).lines == ()


def test_a_case_is_shown_without_its_text_but_read_with_it(tmp_path):
    video = tissue(6)
    video[:, letters()] = 255
    case = case_of(tmp_path, video)
    (tmp_path / "5.png").write_bytes(b"damaged")
    Image.new("L", SIZE[::-1], 255).save(tmp_path / "fan.png")
    assert not any(read_redacted_frame(case, frame)[letters()].any() for frame in (3, 0))
    assert np.array_equal(read_images(case.streams["video"], range(5)), video[:5])
    assert find_fan_mask(hide_text(case)) == find_fan_mask(case) != ""


def test_frames_of_another_size_are_refused_by_name_when_text_is_hidden(tmp_path):
    video = tissue(20)
    video[:, letters()] = 255
    case = case_of(tmp_path, video)
    hidden = hide_text(case).streams["video"]
    other = case.streams["video"].paths[8]
    Image.fromarray(video[8, :-2]).save(other)
    with pytest.raises(DataError, match=r"8\.png"):
        read_images(hidden, range(9))


def test_a_case_without_text_is_left_as_it_is(tmp_path):
    case = case_of(tmp_path, tissue(2))
    assert hide_text(case) is case


def test_a_folder_is_searched_again_if_a_later_frame_is_replaced(tmp_path):
    video = tissue(5)
    name = letters()
    case = case_of(tmp_path, video)
    np.testing.assert_array_equal(read_redacted_frame(case, 2), video[2])
    video[2, name] = 255
    Image.fromarray(video[2]).save(tmp_path / "2.png")
    assert not read_redacted_frame(case, 2)[name].any()
