"""Video files as people have them: trimmed, with dropped frames, mirrored, with previews and odd names."""

import io
import struct
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import ExifTags, Image

from medvid.media import video
from medvid.reports.render.video import VideoWriter
from medvid_core.errors import DataError
from medvid_standard.datasets.media import locate
from medvid_standard.tools.stream.live import iterate_live_frames

FRAMES = 40
STEP = 6  # of grey from frame to frame
OPEN_GOP = {"codec": "libx264", "options": {"x264-params": "open-gop=1:keyint=12:scenecut=0:bframes=3"}}
ONE_GOP = {"codec": "libx264", "options": {"x264-params": "keyint=250:scenecut=0:bframes=3"}}


def write(path: Path, shown: Sequence[int] = range(FRAMES), *, codec="mpeg4", options=None, **more) -> Path:
    """Write a video with a picture at these places of a clock of 25 Hz; the grey level tells the place."""
    with av.open(f"file:{path}", "w", **more) as target:
        stream = target.add_stream(codec, rate=25, options=options or {})
        stream.width, stream.height, stream.pix_fmt = 64, 48, "yuvj420p" if codec == "mjpeg" else "yuv420p"
        stream.codec_context.time_base = Fraction(1, 25)
        stream.codec_context.qmax = 2  # nearly without loss
        for place in shown:
            grey = np.full((48, 64, 3), place * STEP, np.uint8)
            frame = av.VideoFrame.from_ndarray(grey, format="rgb24")
            frame.pts, frame.time_base = place, Fraction(1, 25)
            target.mux(stream.encode(frame))
        target.mux(stream.encode())
    return path


def places(images) -> list[int]:
    """Read the places back from the grey levels."""
    return [round(float(image.mean()) / STEP) for image in images]


def check(path: Path, expected: Sequence[int]) -> None:
    """Compare count and frames, read at once, one by one from the end, and as a stream."""
    count = video.probe(str(path)).frames
    assert count == len(expected)
    assert places(video.read(str(path), range(count))) == list(expected)
    assert [places(video.read(str(path), [frame]))[0] for frame in reversed(range(count))] == list(expected)[::-1]
    assert places(image for image, _ in video.iterate(str(path))) == list(expected)


def trim(whole: Path, part: Path, start: int) -> Path:
    """Copy packets from the keyframe before a frame on, as ``ffmpeg -ss … -i whole -c copy part`` does."""
    with av.open(str(whole)) as source, av.open(str(part), "w") as target:
        stream = source.streams.video[0]
        copy = target.add_stream_from_template(stream)
        frame = round(1 / (25 * stream.time_base))
        source.seek(start * frame, stream=stream)
        packets = [packet for packet in source.demux(stream) if packet.size]
        for packet, stamp in zip(packets, sorted(packet.pts for packet in packets), strict=True):
            packet.pts, packet.dts, packet.stream = packet.pts - start * frame, stamp - (start + 4) * frame, copy
            target.mux(packet)
    return part


@pytest.mark.parametrize(
    ("kind", "container", "first"),
    [
        (OPEN_GOP, "mkv", 24),  # begins at the keyframe; three frames before it lack their reference
        (OPEN_GOP, "mp4", 26),  # an edit list hides what precedes the wanted start
        (ONE_GOP, "mp4", 26),  # as does the only keyframe here
    ],
)
def test_clips_trimmed_without_encoding(tmp_path, kind, container, first):
    part = trim(write(tmp_path / "whole.mp4", **kind), tmp_path / f"part.{container}", 26)
    check(part, range(first, FRAMES))
    np.testing.assert_allclose(video.frame_times(str(part)), np.arange(FRAMES - first) / 25, atol=1e-3)


@pytest.mark.parametrize("stamped", [True, False])
def test_early_frames_that_trimming_moved_behind_the_keyframe(tmp_path, stamped):
    """FFmpeg does so if their time stamps would run backwards, or if they have none, as on discs."""
    whole = write(
        tmp_path / "whole.mkv", codec="mpeg2video", options={"bf": "2", "g": "12", "sc_threshold": "1000000000"}
    )
    with av.open(str(whole)) as source, av.open(str(tmp_path / "part.mp4"), "w") as target:
        stream = source.streams.video[0]
        copy = target.add_stream_from_template(stream)
        packets = [packet for packet in source.demux(stream) if packet.size]
        start = next(number for number, packet in enumerate(packets) if number and packet.is_keyframe)
        zero, last = packets[start].pts, -1
        for number, packet in enumerate(packets[start:]):
            packet.dts = last = max(packet.dts - zero, last + 1) if stamped else 40 * number  # ms
            packet.pts, packet.stream = max(packet.pts - zero, last) if stamped else last, copy
            target.mux(packet)
    check(tmp_path / "part.mp4", range(12, FRAMES))


@pytest.mark.parametrize("codec", ["mjpeg", "mpeg4", "libx264"])
def test_dropped_frames_of_avi_files(tmp_path, codec):
    """Empty chunks stand for them; the others keep their times."""
    shown = [0, 1, 2, 3, 5, 6, 7, 8, 10, 11, 12, 13]
    path = write(tmp_path / "a.avi", shown, codec=codec, options={"bf": "0"})
    check(path, shown)
    np.testing.assert_allclose(video.frame_times(str(path)), np.array(shown) / 25)


def test_avi_files_that_end_with_dropped_frames_are_not_truncated(tmp_path):
    path = write(tmp_path / "a.avi", range(12), codec="mjpeg")
    data = bytearray(path.read_bytes())
    length = data.index(b"strh") + 40
    assert struct.unpack_from("<I", data, length) == (12,)
    struct.pack_into("<I", data, length, 14)
    path.write_bytes(data)
    check(path, range(12))
    path.write_bytes(data[: len(data) * 3 // 4])
    with pytest.raises(DataError, match=r"a\.avi declares 14 frames but holds \d: it is truncated"):
        video.read(str(path), [0])


@pytest.mark.parametrize("size", ["known", "unknown"])
def test_a_matroska_file_that_is_cut_off(tmp_path, size):
    """Except a recording that was never finished: nobody knows how long it was to be."""
    data = write(tmp_path / "a.mkv").read_bytes()
    segment = data.index(bytes.fromhex("18538067")) + 4
    if size == "unknown":
        data = data[:segment] + b"\x01" + b"\xff" * 7 + data[segment + 8 :]
    (tmp_path / "a.mkv").write_bytes(data)
    assert video.probe(str(tmp_path / "a.mkv")).frames == FRAMES
    (tmp_path / "b.mkv").write_bytes(data[: len(data) // 2])
    if size == "unknown":
        assert 0 < video.probe(str(tmp_path / "b.mkv")).frames < FRAMES
        return
    for use in (video.probe, lambda path: list(video.iterate(path))):
        with pytest.raises(DataError, match=r"b\.mkv has no end: it is truncated"):
            use(str(tmp_path / "b.mkv"))


def test_a_damaged_frame_of_an_avi_file_was_not_dropped(tmp_path):
    """The index at its end knows better."""
    path = write(tmp_path / "a.avi", [0, 1, 2, 4, 5, 6], codec="mjpeg")
    chunks = path.read_bytes().split(b"00dc")
    chunks[3] = bytes(len(chunks[3]))
    path.write_bytes(b"00dc".join(chunks[:3]) + bytes(4) + b"00dc".join(chunks[3:]))
    with pytest.raises(DataError, match=r"a\.avi declares 6 frames but holds 5"):
        video.probe(str(path))


def test_placeholders_of_dropped_frames(tmp_path):
    """Xvid and DivX write a picture that is not coded."""
    whole = write(tmp_path / "whole.avi", range(12), options={"g": "1"})
    with av.open(str(whole)) as source, av.open(str(tmp_path / "a.avi"), "w") as target:
        stream = source.streams.video[0]
        copy = target.add_stream_from_template(stream)
        for packet in source.demux(stream):
            if packet.pts in (4, 9):
                bits = f"0101{packet.pts:05b}1001111111"[:16]  # P, the same second, its 25th part, not coded
                empty = av.Packet(b"\0\0\1\xb6" + int(bits, 2).to_bytes(2, "big"))
                empty.pts = empty.dts = packet.pts
                empty.time_base, packet = packet.time_base, empty
            if packet.size:
                packet.stream = copy
                target.mux(packet)
    check(tmp_path / "a.avi", [0, 1, 2, 3, 5, 6, 7, 8, 10, 11])


def test_reordered_frames_of_avi_files(tmp_path):
    """AVI does not store in which order H.264 frames are shown."""
    path = write(tmp_path / "a.avi", codec="libx264", options={"bf": "3", "g": "12"})
    check(path, range(FRAMES))
    with av.open(str(path)) as source, av.open(str(tmp_path / "a.mp4"), "w") as target:  # as FFmpeg copies them
        copy = target.add_stream_from_template(source.streams.video[0])
        for number, packet in enumerate(packet for packet in source.demux(video=0) if packet.size):
            packet.pts, packet.dts, packet.stream = number + 1, number, copy
            target.mux(packet)
    check(tmp_path / "a.mp4", range(FRAMES))


@pytest.mark.parametrize("container", ["mp4", "mkv", "avi"])
def test_interlaced_recordings_whose_copies_hold_single_fields(tmp_path, container):
    """Camcorders write them; FFmpeg cannot, so here are 12 frames of 16x32 pixels without compression."""
    heads = (
        "00000001674d001eda6480 0000000168ce3c80",
        ("000000016588852834", "000000016588848a0d00"),
        "00000001618886a0d0",
    )
    data = bytes.fromhex(heads[0])
    for place in range(12):
        grey = bytes([16 + round(place * STEP * 219 / 255)]) * 256 + b"\x80" * 128  # Y, then Cb and Cr
        data += b"".join(bytes.fromhex(head) + grey + b"\x80" for head in (heads[1][place % 2], heads[2]))
    path = tmp_path / f"a.{container}"
    with av.open(io.BytesIO(data), format="h264") as source, av.open(str(path), "w") as target:
        copy = target.add_stream_from_template(source.streams.video[0])
        for field, packet in enumerate(packet for packet in source.demux(video=0) if packet.size):
            packet.pts = packet.dts = field
            packet.time_base, packet.stream = Fraction(1, 50), copy
            target.mux(packet)
    check(path, range(12))
    assert video.probe(str(path)).fps == pytest.approx(25)
    assert [time for _, time in video.iterate(str(path))] == pytest.approx(np.arange(12) / 25)


@pytest.mark.parametrize("right", [(1, 0), (-1, 0), (0, 1), (0, -1)])
@pytest.mark.parametrize("mirrored", [False, True])
def test_display_matrix(tmp_path, right, mirrored):
    """The picture's corners come where the matrix puts them, for four rotations and their mirror images."""
    down = (-right[1], right[0]) if not mirrored else (right[1], -right[0])
    picture = np.zeros((48, 64, 3), np.uint8)
    picture[:24, :32], picture[:24, 32:], picture[24:, :32] = 240, 160, 80  # top left, top right, bottom left
    path = tmp_path / "a.mp4"
    with av.open(str(path), "w") as target:
        stream = target.add_stream("mpeg4", rate=25)
        stream.width, stream.height, stream.pix_fmt = 64, 48, "yuv420p"
        target.mux([*stream.encode(av.VideoFrame.from_ndarray(picture, format="rgb24")), *stream.encode()])
    one = 1 << 16
    plain = struct.pack(">9i", one, 0, 0, 0, one, 0, 0, 0, 1 << 30)
    turned = struct.pack(">9i", right[0] * one, right[1] * one, 0, down[0] * one, down[1] * one, 0, 0, 0, 1 << 30)
    before, track, after = path.read_bytes().partition(b"tkhd")
    path.write_bytes(before + track + after.replace(plain, turned, 1))

    shown = video.read(str(path), [0])[0, :, :, 0].astype(int)
    height, width = shown.shape
    assert (width, height) == ((64, 48) if right[0] else (48, 64))
    for grey, x, y in ((240, -1, -1), (160, 1, -1), (80, -1, 1)):
        place = x * right[0] + y * down[0], x * right[1] + y * down[1]
        assert shown[height * (2 + place[1]) // 4, width * (2 + place[0]) // 4] == pytest.approx(grey, abs=6)


@pytest.mark.parametrize(("container", "still"), [("mp4", "mjpeg"), ("mov", "png"), ("mkv", "mjpeg"), ("avi", "mjpeg")])
def test_a_preview_picture_before_the_video(tmp_path, container, still):
    path = tmp_path / f"a.{container}"
    with av.open(str(path), "w") as target:
        streams = [target.add_stream(still, rate=25), target.add_stream("mpeg4", rate=25)]
        for stream, form in zip(streams, ("rgb24" if still == "png" else "yuvj420p", "yuv420p"), strict=True):
            stream.width, stream.height, stream.pix_fmt = 64, 48, form
            stream.codec_context.qmax = 2
        for stream, shown in zip(streams, ([30], range(8)), strict=True):
            for place in shown:
                grey = np.full((48, 64, 3), place * STEP, np.uint8)
                target.mux(stream.encode(av.VideoFrame.from_ndarray(grey, format="rgb24")))
            target.mux(stream.encode())
    check(path, range(8))
    assert places(frame.image for frame in iterate_live_frames(f"file:{path}")) == list(range(8))


def test_a_title_in_latin_1(tmp_path):
    path = write(tmp_path / "a.mkv", range(3))
    with av.open(str(path)) as source, av.open(str(tmp_path / "b.mp4"), "w") as target:
        target.metadata["title"] = "M__ller"
        copy = target.add_stream_from_template(source.streams.video[0])
        for packet in source.demux(video=0):
            if packet.size:
                packet.stream = copy
                target.mux(packet)
    data = (tmp_path / "b.mp4").read_bytes()
    assert b"M__ller" in data
    (tmp_path / "b.mp4").write_bytes(data.replace(b"M__ller", " Müller".encode("latin-1")))
    check(tmp_path / "b.mp4", range(3))


def test_names_that_look_like_addresses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for count, name in enumerate(("other.mp4", "file:other.mp4", "12:30.mp4"), start=1):
        write(tmp_path / name, range(count))
        check(Path(name), range(count))
    with VideoWriter(Path("12:30/a.webm"), fps=25) as writer:
        writer.append(np.zeros((48, 64, 3), np.uint8))
    assert video.probe("12:30/a.webm").frames == 1


@pytest.mark.parametrize(
    ("name", "codec", "form"),
    [
        ("a.MTS", "libx264", "mpegts"),
        ("a.m2ts", "libx264", "mpegts"),
        ("a.ts", "mpeg2video", "mpegts"),
        ("a.vob", "mpeg2video", "vob"),
        ("a.3gp", "mpeg4", "3gp"),
        ("a.flv", "flv", "flv"),
    ],
)
def test_endings_of_cameras_and_discs(tmp_path, name, codec, form):
    path = write(tmp_path / name, range(8), codec=codec, format=form)
    case = locate(tmp_path, name).case("a")
    assert (case.frames, case.streams["video"].reader) == (8, "video")
    check(path, range(8))


def test_raw_pixels_in_an_unknown_order(tmp_path):
    path = write(tmp_path / "a.mov", range(3), codec="rawvideo")
    assert video.probe(str(path)).frames == 3
    with pytest.raises(DataError, match=r"a\.mov cannot be decoded"):
        video.read(str(path), [0])


def test_a_codec_that_ffmpeg_does_not_know(tmp_path):
    path = write(tmp_path / "a.mp4", range(3), codec="libx264")
    path.write_bytes(path.read_bytes().replace(b"avc1", b"none"))
    with pytest.raises(DataError, match=r"a\.mp4 has no video stream.*decode"):
        video.probe(str(path))


def test_pictures_with_notes_of_their_camera(tmp_path):
    """PyAV has no name for frames' EXIF data, and refuses to list what else comes with them."""
    notes, picture = Image.Exif(), io.BytesIO()
    notes[ExifTags.Base.Make] = "camera"
    Image.new("RGB", (32, 16), (200, 200, 200)).save(picture, "JPEG", exif=notes)
    path = tmp_path / "a.avi"
    with av.open(str(path), "w") as container:
        stream = container.add_stream("mjpeg", rate=25)
        stream.width, stream.height, stream.pix_fmt = 32, 16, "yuvj420p"
        for number in range(3):
            packet = av.Packet(picture.getvalue())
            packet.stream, packet.pts, packet.dts, packet.is_keyframe = stream, number, number, True
            container.mux(packet)
    assert video.read(str(path), [0, 2]).shape == (2, 16, 32, 3)
