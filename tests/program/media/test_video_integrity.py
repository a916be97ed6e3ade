"""What a video file says about time and shape is kept, damage is named, and reading costs what is read."""

import functools
import struct
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image

from medvid.cohort.fingerprints import fingerprint
from medvid.media import cursors, decoders, frame_index, frames, packet_listing, video
from medvid.media.files import FileVersion
from medvid.media.timing import NO_TIMESTAMP, infer_timing
from medvid.reports.render.draw import compute_display_size
from medvid.reports.render.video import VideoWriter
from medvid_core import limits
from medvid_core.data.cases import Index, Source
from medvid_core.data.readers import split_into_chunks
from medvid_core.errors import DataError
from medvid_standard.datasets.media import locate

KINDS = {
    "a.gif": ("gif", "rgb8", {}),
    "vp8.webm": ("libvpx", "yuv420p", {}),
    "h264.mkv": ("libx264", "yuv420p", {}),
    "h264.ts": ("libx264", "yuv420p", {}),
    "h264.m2ts": ("libx264", "yuv420p", {}),
    "mpeg2.ts": ("mpeg2video", "yuv420p", {}),
    "mpeg2.vob": ("mpeg2video", "yuv420p", {}),
    "h264.mpg": ("libx264", "yuv420p", {}),
    "mjpeg.avi": ("mjpeg", "yuvj420p", {}),
    "h264.avi": ("libx264", "yuv420p", {}),
    "h264.mp4": ("libx264", "yuv420p", {}),
    "fragments.mp4": ("libx264", "yuv420p", {"movflags": "frag_keyframe+empty_moov"}),
    "a.wmv": ("wmv2", "yuv420p", {}),
    "a.flv": ("flv", "yuv420p", {}),
    "a.ogv": ("libvpx", "yuv420p", {}),
}
UNEVEN_MS = (0, 30, 50, 90, 100, 370, 400, 900, 950)


def write(path, kind, count=80, *, stamps_ms=None, aspect=None, side=48, keyframes=10):
    codec, pixels, options = KINDS[kind]
    texture = np.random.default_rng(0).integers(0, 255, (side, 200, 3), np.uint8)
    with av.open(str(path), "w", options=options) as file:
        settings = {"g": str(keyframes), "deadline": "realtime", "preset": "veryfast"}
        stream = file.add_stream(codec, rate=Fraction(30000, 1001), options=settings)
        stream.width, stream.height, stream.pix_fmt, stream.thread_count = side, side, pixels, 1
        if aspect:
            stream.codec_context.sample_aspect_ratio = aspect
        if stamps_ms:
            stream.codec_context.time_base = Fraction(1, 1000)
        for t in range(len(stamps_ms) if stamps_ms else count):
            frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(texture[:, t : t + side]), format="rgb24")
            if stamps_ms:
                frame.pts, frame.time_base = stamps_ms[t], Fraction(1, 1000)
            file.mux(stream.encode(frame))
        file.mux(stream.encode())
    return str(path)


def all_frames(path):
    with av.open(path) as file:
        return np.stack([frame.to_ndarray(format="rgb24") for frame in file.decode(video=0)])


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sound")
    return functools.cache(lambda kind: write(folder / kind, kind))


@pytest.fixture
def decoded(monkeypatch):
    """Grows by one with every frame that is decoded for a read."""
    count, decode = [], decoders.decode
    monkeypatch.setattr(decoders, "decode", lambda *a: (count.append(1) or frame for frame in decode(*a)))
    video.release()
    yield count
    video.release()


@pytest.mark.parametrize("kind", KINDS)
def test_rounded_time_stamps_are_a_constant_rate(sound, kind):
    info = video.probe(sound(kind))
    assert (info.frames, info.times_s, info.notes, info.pixel_aspect) == (80, (), (), 1)
    assert info.fps == pytest.approx(29.97, abs=0.05)


@pytest.mark.parametrize("kind", ["a.gif", "vp8.webm", "h264.mkv", "h264.ts", "mjpeg.avi", "h264.mp4", "a.flv"])
def test_a_variable_rate_keeps_its_times(tmp_path, kind):
    path = write(tmp_path / kind, kind, stamps_ms=UNEVEN_MS)
    case = locate(tmp_path, kind).case("a")
    assert case.times_s == pytest.approx(np.divide(UNEVEN_MS, 1000))
    assert (case.fps, case.notes) == (pytest.approx(8 / 0.95, rel=2e-3), ())
    assert tuple(time for _, time in video.iterate(path)) == case.times_s


def test_only_the_last_frame_comes_late(tmp_path):
    """The index of an MP4 file does not show it, as decoding lags behind."""
    path = write(tmp_path / "a.mp4", "h264.mp4", stamps_ms=(*range(0, 600, 40), 2000))
    assert video.probe(path).times_s[-2:] == pytest.approx((0.56, 2))


def test_times_from_the_file_are_not_in_the_fingerprint_of_a_run(tmp_path):
    write(tmp_path / "a.mp4", "h264.mp4", stamps_ms=UNEVEN_MS)
    case = locate(tmp_path, "a.mp4").case("a")
    own, without, given = (
        fingerprint(Index(cases=(replace(case, times_s=times),), outputs=()))
        for times in (case.times_s, (), tuple(range(9)))
    )
    assert own == without != given


@pytest.mark.parametrize(
    ("stamps", "tick_s", "header", "container", "fps", "uneven", "note"),
    [
        (range(5000, 5400, 40), 1e-3, 1000, "matroska", 25, False, ""),
        (range(0, 36000, 3600), 1 / 90000, 90000, "mov", 25, False, ""),
        (range(10), 1 / 90000, 90000, "mov", None, False, "impossible"),
        (range(10), 1e-3, 1000, "matroska", 1000, False, "high-speed"),
        (range(10), 1 / 4000, 4000, "avi", 4000, False, ""),
        ([n for n in range(21) if n != 7], 1 / 25, 25, "avi", 19 / 0.8, True, "missing"),
        ([(2**33 - 18000 + 3600 * n) % 2**33 for n in range(20)], 1 / 90000, 25, "mpegts", 25, False, "jumps"),
        ([NO_TIMESTAMP, 3600, NO_TIMESTAMP, NO_TIMESTAMP, 14400], 1 / 90000, 25, "mpeg", 25, False, ""),
        ([0, 3600, 10800, 14400, 14400, 18000], 1 / 90000, 25, "mpeg", 25, False, ""),
        ([NO_TIMESTAMP] * 3, 1 / 90000, 25, "h264", 25, False, ""),
    ],
)
def test_a_header_counts_only_if_the_time_stamps_agree(stamps, tick_s, header, container, fps, uneven, note):
    found = infer_timing(stamps, tick_s, [header], container)
    assert (found.fps, bool(found.times_s)) == (pytest.approx(fps), uneven)
    assert [note in each for each in found.notes] == [True] * bool(note)


@pytest.mark.parametrize("turned", [False, True])
def test_oblong_pixels_turn_with_the_picture(tmp_path, turned):
    path = tmp_path / "a.mp4"
    write(path, "h264.mp4", 2, aspect=Fraction(2))
    if turned:
        one, (before, track, after) = 1 << 16, path.read_bytes().partition(b"tkhd")
        plain, quarter = (struct.pack(">5i", *row) for row in ((one, 0, 0, 0, one), (0, one, 0, -one, 0)))
        path.write_bytes(before + track + after.replace(plain, quarter, 1))
    assert locate(tmp_path, "a.mp4").case("a").pixel_aspect == (0.5 if turned else 2)


def test_an_overlay_has_the_times_and_the_shape_of_its_video(tmp_path):
    times, path = np.divide(UNEVEN_MS, 1000).tolist(), tmp_path / "a.webm"
    with VideoWriter(path, 8 / 0.95, times_s=times) as writer:
        for _ in times:
            writer.append(np.zeros((*compute_display_size(16, 16, 16, aspect=2), 3), np.uint8))
    assert video.size(str(path)) == (16, 32)
    assert video.probe(str(path)).times_s == pytest.approx(times)
    assert compute_display_size(576, 720, 256, 512, 64 / 45) == (288, 512)


@pytest.mark.parametrize("harm", ["zeros", "noise", "cut"])
@pytest.mark.parametrize("kind", KINDS)
def test_damage_is_named(tmp_path, sound, kind, harm):
    with open(sound(kind), "rb") as file:
        content = bytearray(file.read())
    middle = len(content) // 2 + 1
    if harm == "cut":
        del content[middle:]
    else:
        content[middle : middle + 4096] = bytes(4096) if harm == "zeros" else np.random.default_rng(0).bytes(4096)
    path = str(tmp_path / kind)
    (tmp_path / kind).write_bytes(content)
    with pytest.raises(DataError, match=f"{kind} .*(damaged|truncated|cannot be decoded)"):
        video.read(path, range(video.probe(path).frames))


@pytest.mark.parametrize(("kind", "start"), [("h264.m2ts", 600), ("h264.mpg", 5000), ("a.ogv", 5000)])
def test_a_single_bad_sector(tmp_path, sound, kind, start):
    with open(sound(kind), "rb") as file:
        content = bytearray(file.read())
    content[start : start + 512] = bytes(512)
    (tmp_path / kind).write_bytes(content)
    with pytest.raises(DataError, match="damaged"):
        video.probe(str(tmp_path / kind))


@pytest.mark.parametrize("rest", [b"\r\n", b"\0\0\1\nMaker's data" * 9, bytes(4096)], ids=["line", "data", "zeros"])
@pytest.mark.parametrize("kind", ["h264.ts", "h264.m2ts", "mpeg2.vob", "fragments.mp4", "a.flv", "a.ogv"])
def test_bytes_after_the_video_are_no_damage(tmp_path, sound, kind, rest):
    (tmp_path / kind).write_bytes(Path(sound(kind)).read_bytes() + rest)
    info = video.probe(str(tmp_path / kind))
    assert (info.frames, ["other data follow" in note for note in info.notes]) == (80, [True] * (len(rest) > 512))


@pytest.mark.parametrize("kind", ["h264.ts", "mpeg2.vob", "fragments.mp4", "a.flv", "a.ogv"])
def test_an_end_overwritten_by_zeros_is_damage(tmp_path, sound, kind):
    content = Path(sound(kind)).read_bytes()
    (tmp_path / kind).write_bytes(content[: len(content) // 2 + 99].ljust(len(content), b"\0"))
    with pytest.raises(DataError, match="damaged"):
        video.probe(str(tmp_path / kind))


def test_packets_are_found_after_a_header_and_among_times_that_look_like_their_mark(tmp_path, sound):
    (tmp_path / "a.ts").write_bytes(b"maker" * 200 + Path(sound("h264.ts")).read_bytes())
    content = bytearray(Path(sound("h264.m2ts")).read_bytes())
    content[: 20 * 192 : 192] = b"G" * 20
    (tmp_path / "a.m2ts").write_bytes(content)
    assert [video.probe(str(tmp_path / name)).frames for name in ("a.ts", "a.m2ts")] == [80, 80]


@pytest.mark.parametrize("kind", ["h264.mp4", "mjpeg.avi"])
def test_a_file_with_an_index_is_not_read_whole(tmp_path, monkeypatch, kind):
    stamps = [40 * n + 7 * (n % 3) for n in range(60)] if kind == "h264.mp4" else None
    path, read, limited = write(tmp_path / kind, kind, 60, stamps_ms=stamps), [], packet_listing.demux_with_limit
    monkeypatch.setattr(
        packet_listing, "demux_with_limit", lambda *a: (read.append(1) or packet for packet in limited(*a))
    )
    assert video.probe(path).times_s == pytest.approx(np.divide(stamps or [], 1000))
    np.testing.assert_array_equal(video.read(path, [47, 2]), all_frames(path)[[47, 2]])
    assert len(read) <= 8


def test_a_stream_starts_before_all_is_decoded_and_goes_on_after_a_jump(tmp_path, sound, monkeypatch):
    (tmp_path / "a.ts").write_bytes(Path(sound("h264.ts")).read_bytes() * 2)
    monkeypatch.delattr(frame_index, "list_frames_by_decoding")
    times = [time for _, time in video.iterate(str(tmp_path / "a.ts"))]
    assert times == pytest.approx(np.arange(160) * 1.001 / 30)


def test_an_avi_file_from_a_pipe_counts_no_frames(tmp_path, sound):
    content = bytearray(Path(sound("mjpeg.avi")).read_bytes().rpartition(b"idx1")[0])
    for place, value in ((4, 2**32 - 1), (content.index(b"movi") - 4, 2**32 - 1), (content.index(b"strh") + 40, 2**30)):
        struct.pack_into("<I", content, place, value)
    (tmp_path / "a.avi").write_bytes(content)
    (tmp_path / "cut.avi").write_bytes(content[:-100])
    assert video.probe(str(tmp_path / "a.avi")).frames == 80
    with pytest.raises(DataError, match="truncated"):
        video.probe(str(tmp_path / "cut.avi"))


def test_a_hole_over_the_start_of_the_frames_of_an_avi_file(tmp_path, sound):
    with open(sound("mjpeg.avi"), "rb") as file:
        content = bytearray(file.read())
    start = content.index(b"movi") - 100
    content[start : start + 4096] = bytes(4096)
    (tmp_path / "a.avi").write_bytes(content)
    with pytest.raises(DataError, match="damaged"):
        video.read(str(tmp_path / "a.avi"), [0])


def test_packets_lost_in_transmission_are_damage_but_joined_files_are_not(tmp_path, sound):
    with open(sound("h264.ts"), "rb") as file:
        content = file.read()
    (tmp_path / "lost.ts").write_bytes(content[: 188 * 51] + content[188 * 54 :])
    with pytest.raises(DataError, match="damaged"):
        video.probe(str(tmp_path / "lost.ts"))
    joined = write(tmp_path / "joined.ts", "h264.ts", 23)
    with open(joined, "ab") as file:
        file.write(content)
    info = video.probe(joined)
    assert (info.frames, info.times_s, len(info.notes)) == (103, (), 1)
    np.testing.assert_array_equal(video.read(joined, [90, 15]), all_frames(joined)[[90, 15]])


def test_a_change_of_size_between_two_reads(tmp_path):
    path = write(tmp_path / "a.ts", "h264.ts", 20)
    write(tmp_path / "b.ts", "h264.ts", 20, side=64)
    with open(path, "ab") as file:
        file.write((tmp_path / "b.ts").read_bytes())
    with pytest.raises(DataError, match="changes its image size at frame 30"):
        video.read(path, [30])


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_overlapping_windows_decode_nearly_every_frame_once(sound, decoded, kind):
    expected = all_frames(sound(kind))
    for first in range(0, 68, 4):
        np.testing.assert_array_equal(video.read(sound(kind), range(first, first + 16, 2)), expected[first:][:16:2])
    assert len(decoded) <= 80 + 16


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "a.gif"])
def test_a_late_frame_is_reached_from_a_keyframe(sound, decoded, kind):
    np.testing.assert_array_equal(video.read(sound(kind), [73])[0], all_frames(sound(kind))[73])
    assert len(decoded) <= 24


def test_overlapping_windows_of_frames_too_large_to_keep(sound, decoded, monkeypatch):
    monkeypatch.setattr(cursors, "MAX_RECENT_BYTES", 1)
    for first in range(0, 64, 8):
        video.read(sound("a.gif"), range(first, first + 16))
    assert len(decoded) <= 2 * 80


@pytest.mark.parametrize(("looked_at", "kept"), [(4, 8), (70, 1)])
def test_starting_again_does_not_fill_the_memory_for_overlaps(sound, decoded, monkeypatch, looked_at, kept):
    """The beginning of a video is looked at before all of it is read."""
    monkeypatch.setattr(cursors, "MAX_RECENT_BYTES", 60)
    monkeypatch.setattr(cursors, "count_frame_bytes", lambda frame: 1)
    path = sound("h264.ts")
    video.read(path, range(looked_at))
    video.read(path, range(75))
    with cursors.borrow_cursor(FileVersion.of(path), 75) as cursor:
        assert len(cursor.recent_frames) == kept


def test_a_video_and_its_mask_video_in_turns(sound, decoded):
    for first in range(0, 80, 8):
        for kind in ("a.gif", "h264.ts"):
            video.read(sound(kind), range(first, first + 8))
    assert len(decoded) == 2 * 80


def test_no_file_stays_open_after_its_last_frame_or_a_release(sound, decoded, monkeypatch):
    opened, closed, open_file = [], [], decoders.open_file

    class Watched:
        def __init__(self, path, trial):
            self.file = open_file(path, trial)
            opened.append(path)

        def __getattr__(self, name):
            closed.extend([name] * (name == "close"))
            return getattr(self.file, name)

    monkeypatch.setattr(decoders, "open_file", Watched)
    for wanted, still_open in (([79], 0), ([3], 1)):
        video.read(sound("h264.ts"), wanted)
        assert len(opened) - len(closed) == still_open
    with ThreadPoolExecutor(1) as other:  # a process that is forked beside its decoder would hang
        other.submit(video.read, sound("h264.ts"), [3]).result()
        assert len(opened) - len(closed) == 2
        video.release()
        assert len(opened) == len(closed)


def test_huge_frames_are_refused_from_the_header(tmp_path, sound):
    with open(sound("a.gif"), "rb") as file:
        content = file.read()
    (tmp_path / "huge.gif").write_bytes(content[:6] + struct.pack("<HH", 16000, 16000) + content[10:])
    with pytest.raises(DataError, match=r"huge\.gif is 16000x16000 pixels large; the limit"):
        video.probe(str(tmp_path / "huge.gif"))


@pytest.mark.filterwarnings("ignore::PIL.Image.DecompressionBombWarning")
@pytest.mark.parametrize("side", [9000, 12000, 30000])
@pytest.mark.parametrize("read", [frames.size, frames.read_image, frames.read_raw_mask])
def test_huge_images_are_refused_from_the_header(tmp_path, read, side):
    path = tmp_path / "huge.bmp"
    Image.new("L", (4, 4)).save(path)
    content = bytearray(path.read_bytes())
    struct.pack_into("<ii", content, 18, side, side)
    path.write_bytes(content)
    with pytest.raises(DataError, match=r"huge\.bmp is .*large; the limit"):
        read(str(path))


@pytest.mark.parametrize("kind", ["h264.mp4", "h264.ts", "h264.mkv"])
def test_too_many_frames(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(limits, "FRAMES", 5)
    assert video.probe(write(tmp_path / f"5{kind}", kind, 5)).frames == 5
    with pytest.raises(DataError, match="has more than 5 frames"):
        video.probe(write(tmp_path / kind, kind, 6))


def test_large_frames_are_read_a_few_at_a_time(sound, monkeypatch):
    source = Source(reader="video", paths=(sound("h264.mp4"),))
    assert list(split_into_chunks(source, range(7))) == [range(7)]
    monkeypatch.setattr(limits, "FRAME_PIXELS", 3 * 48 * 48)
    assert list(split_into_chunks(source, range(7))) == [range(3), range(3, 6), range(6, 7)]


def test_an_animated_png_is_not_taken_for_its_first_frame(tmp_path):
    first, *rest = (Image.new("L", (4, 4), grey) for grey in (0, 50, 100))
    first.save(tmp_path / "a.png", save_all=True, append_images=rest)
    with pytest.raises(DataError, match=r"holds several images.*\.apng"):
        frames.read_image(str(tmp_path / "a.png"))
    first.save(tmp_path / "a.apng", save_all=True, append_images=rest, duration=40)
    case = locate(tmp_path, "a.apng").case("a")
    assert (case.frames, case.fps) == (3, pytest.approx(25))
    assert video.read(str(tmp_path / "a.apng"), [2, 0, 1])[:, 0, 0, 0].tolist() == [100, 0, 50]
