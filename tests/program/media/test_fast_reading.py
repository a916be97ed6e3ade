"""The shortcuts of reading give the pixels of the plain way."""

from concurrent.futures import ThreadPoolExecutor

import av
import numpy as np
import pytest
import torch
from PIL import Image
from scipy import ndimage
from torchvision.transforms import v2

from medvid.media import containers, decoders, fan_estimate, held, video
from medvid.media import frames as frame_files
from medvid_core.box import Box
from medvid_core.data import transforms
from medvid_core.data.cases import Source
from medvid_core.data.readers import iterate_images, masks, read_images, read_masks
from medvid_core.errors import DataError


def write(path, settings="bframes=3", in_decoding_order=False):
    """Write 90 frames of H.264 with B-frames, and return them as a plain decoder shows them."""
    texture = np.random.default_rng(0).integers(0, 255, (25, 80, 3), np.uint8).repeat(2, 0).repeat(2, 1)
    with av.open(str(path), "w") as file:
        options = {"preset": "veryfast", "x264-params": f"keyint=60:scenecut=0:b-adapt=0:{settings}"}
        stream = file.add_stream("libx264", rate=25, options=options)
        stream.width, stream.height, stream.thread_count = 66, 50, 1
        frames = (av.VideoFrame.from_ndarray(texture[:, t : t + 66].copy(), format="rgb24") for t in range(90))
        for number, packet in enumerate(packet for frame in (*frames, None) for packet in stream.encode(frame)):
            if in_decoding_order:
                packet.pts = packet.dts = number
            file.mux(packet)
    with av.open(str(path)) as file:
        return np.stack([frame.to_ndarray(format="rgb24") for frame in file.decode(video=0)])


@pytest.fixture
def decoded(monkeypatch):
    count, decode = [], decoders.decode
    monkeypatch.setattr(decoders, "decode", lambda *a: (count.append(1) or frame for frame in decode(*a)))
    yield count
    video.release()


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("settings", ["bframes=3", "bframes=16:open-gop=1", "bframes=2:b-pyramid=none"])
@pytest.mark.parametrize("name", ["a.mp4", "a.mkv"])
def test_frames_that_nothing_needs_are_skipped(tmp_path, monkeypatch, decoded, name, settings, threads):
    monkeypatch.setattr(containers, "count_decoding_threads", lambda: threads)
    path, frames = str(tmp_path / name), write(tmp_path / name, settings)
    assert np.array_equal(video.read(path, [55]), frames[[55]])
    assert len(decoded) < 40
    for first in range(0, 60, 3):
        video.release()
        for wanted in ([first], [first + 1, first + 14], [first + 15, first + 30, first]):
            assert np.array_equal(video.read(path, wanted), frames[wanted])


@pytest.mark.parametrize("number", range(40, 44))
def test_wrong_time_stamps_are_found_out_wherever_reading_starts(tmp_path, number):
    frames = write(tmp_path / "a.mp4", in_decoding_order=True)
    assert np.array_equal(video.read(str(tmp_path / "a.mp4"), [number]), frames[[number]])


@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("packet", [0, 31, 89])
def test_damage_is_found_with_any_number_of_threads(tmp_path, monkeypatch, threads, packet):
    monkeypatch.setattr(containers, "count_decoding_threads", lambda: threads)
    write(path := tmp_path / "a.mp4", "bframes=0:qp=5")
    with av.open(str(path)) as file:
        entry = file.streams.video[0].index_entries[packet]
        start, end = entry.pos + entry.size // 2, entry.pos + entry.size
    data = path.read_bytes()
    path.write_bytes(data[:start] + bytes(end - start) + data[end:])
    with pytest.raises(DataError, match=r"damaged|cannot be decoded"):
        video.read(str(path), range(90))
    assert len(video.read(str(path), range(packet))) == packet  # though threads have read further


@pytest.mark.parametrize("room", [90, 60])
def test_held_frames_are_decoded_once_and_others_again(tmp_path, monkeypatch, decoded, room):
    path = str(tmp_path / "a.mp4")
    frames = write(tmp_path / "a.mp4")
    with av.open(path) as file:
        monkeypatch.setattr(held, "FRAME_CACHE_BYTES", room * held.count_frame_bytes(next(file.decode(video=0))))
    with held.cache_frames():
        video.read(path, range(90))[:] = 0  # the caller owns what it has read
        for wanted in ([55, 3], range(90)):
            assert np.array_equal(video.read(path, wanted), frames[wanted])
        assert len(decoded) == 90 + (90 - room)
    decoded.clear()
    video.release()
    assert np.array_equal(video.read(path, [3]), frames[[3]])
    assert decoded


def test_held_images_are_decoded_once_and_others_again(tmp_path, monkeypatch):
    paths = tuple(str(tmp_path / f"{level}.png") for level in range(3))
    for level, path in enumerate(paths):
        Image.new("L", (5, 4), level).save(path)
    decoded = []
    read_image = frame_files.read_image
    monkeypatch.setattr(frame_files, "read_image", lambda path: decoded.append(path) or read_image(path))
    monkeypatch.setattr(held, "FRAME_CACHE_BYTES", 2 * 5 * 4 * 3 + 1)
    source = Source(paths=paths, reader="frames")
    with held.cache_frames():
        read_images(source, range(3))[:] = 9  # the caller owns what it has read
        assert read_images(source, range(3)).mean((1, 2, 3)).tolist() == [0, 1, 2]
    assert decoded == [*paths, paths[2]]


def test_a_frame_of_a_mask_video_is_the_same_among_any_others(tmp_path):
    with av.open(str(tmp_path / "a.mkv"), "w") as file:
        stream = file.add_stream("ffv1", rate=25, width=16, height=16, pix_fmt="bgr0")
        for colour in ((5, 0, 0), (255, 0, 0)):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(np.full((16, 16, 3), colour, np.uint8), format="rgb24")))
        file.mux(stream.encode())
    source = Source(reader="video", paths=(str(tmp_path / "a.mkv"),), nonzero=True)
    assert read_masks(source, [0, 1])[:, 0, 0].tolist() == [read_masks(source, [n])[0, 0, 0] for n in (0, 1)] == [0, 1]


def test_threads_read_one_video_while_others_release_it(tmp_path):
    path, frames = str(tmp_path / "a.mp4"), write(tmp_path / "a.mp4")

    def is_right(first):
        if first % 5 == 0:
            video.release()
        return np.array_equal(video.read(path, range(first, first + 6)), frames[first : first + 6])

    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(is_right, range(84)))


@pytest.mark.parametrize("box", [None, Box(3, 7, 41, 29), Box(0, 0, 50, 1)])
@pytest.mark.parametrize("size", [(16, 24), (50, 66), (50, 17), (13, 66), (41, 29), (112, 112)])
def test_frames_are_resized_one_by_one_as_a_whole_clip_is(tmp_path, box, size):
    frames, wanted = write(tmp_path / "a.mp4"), [5, 2, 2, 70]
    clip = torch.from_numpy(frames[wanted]).permute(0, 3, 1, 2).contiguous()
    pictures = iterate_images(Source(reader="video", paths=(str(tmp_path / "a.mp4"),)), wanted)
    found, source_size = transforms.resize_each(pictures, 4, box, size)
    assert torch.equal(found, v2.Resize(size)(clip if box is None else box.cut(clip)))
    assert torch.equal(transforms.resize_frames(frames[wanted], size), v2.Resize(size)(clip))
    assert found.is_contiguous()
    assert source_size == (50, 66)


@pytest.mark.parametrize("size", [(9, 30), (90, 160), (200, 131)])
@pytest.mark.parametrize("share", [0.5, 0.53, 0.56])
def test_solid_parts_are_those_of_scipy(size, share):
    found = ndimage.gaussian_filter(np.random.default_rng(0).random(size), 2) > share - 0.02
    gap, thin = (max(1, round(part * max(size))) for part in (0.01, 0.02))
    small, large = (np.hypot(*np.ogrid[-r : r + 1, -r : r + 1]) <= r for r in (gap, thin))
    filled = ndimage.binary_fill_holes(ndimage.binary_closing(np.pad(found, gap), small)[gap:-gap, gap:-gap])
    expected = ndimage.binary_opening(np.pad(filled, thin, mode="edge"), large)[thin:-thin, thin:-thin]
    assert np.array_equal(fan_estimate.keep_solid_regions(found, size), expected)


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
@pytest.mark.parametrize(
    "mapping",
    [{"values": (9, 0, 300, 4), "ignore": 255}, {"values": (0, 4, 9, 255)}, {"nonzero": True, "ignore": 9}],
)
def test_few_classes_are_mapped_as_many_are(dtype, mapping):
    raw, source = np.array([[0, 4], [9, 255]], dtype), Source(reader="frames", paths=("a",), **mapping)
    assert np.array_equal(masks.to_classes(raw, source, "a"), masks.to_classes(raw.astype(np.int32), source, "a"))
