"""Files damaged in any way, or made to do harm: each is read, or refused with medvid's own error that names it.

A second process reads them (`serve`), so that one that hangs, crashes or takes all memory is found too. To look for
more, call `damaged` with another seed and a larger count.
"""

import dataclasses
import gzip
import io
import json
import re
import shutil
import subprocess
import sys
import threading
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import save_file

from medvid_core.errors import DataError, MedvidError

MOST_S = 300
"""Seconds that reading one tiny file may take on a busy machine, which first imports PyTorch."""
MOST_MIB = 2000
"""Memory that it may take."""
FRAMES, SIZE = 9, (40, 56)


# --- sound files ---------------------------------------------------------------------------------------------------


def pictures() -> np.ndarray:
    """A disc that moves, uint8 [T,H,W]."""
    t, y, x = np.mgrid[:FRAMES, : SIZE[0], : SIZE[1]]
    noise = np.random.default_rng(0).integers(0, 40, t.shape)
    return (noise + 180 * ((x - 12 - 3 * t) ** 2 + (y - 20) ** 2 < 80)).astype(np.uint8)


def masks() -> np.ndarray:
    """Where the disc is, 0 or 255."""
    return 255 * (pictures() > 100).astype(np.uint8)


def write_video(path: Path, codec: str, pixels: str = "yuv420p", drawn=pictures, **options: str) -> None:
    import av

    with av.open(str(path), "w", options=options) as container:
        stream = container.add_stream(codec, rate=25)
        stream.height, stream.width = SIZE
        stream.pix_fmt, stream.codec_context.gop_size = pixels, 4
        for frame in drawn():
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray").reformat(format=pixels)))
        container.mux(stream.encode())


def write_dicom(path: Path, syntax: str, **tags: int) -> None:
    from pydicom import uid
    from pydicom.dataset import FileDataset, FileMetaDataset
    from pydicom.encaps import encapsulate

    data = FileDataset(str(path), {}, file_meta=FileMetaDataset(), preamble=b"\0" * 128)
    data.file_meta.TransferSyntaxUID = getattr(uid, syntax)
    data.SOPClassUID = data.file_meta.MediaStorageSOPClassUID = uid.UltrasoundMultiFrameImageStorage
    data.SOPInstanceUID = data.file_meta.MediaStorageSOPInstanceUID = data.StudyInstanceUID = "1.2.3"
    data.PatientID, data.FrameTime, data.PixelSpacing = "x", "40", [0.3, 0.3]
    data.NumberOfFrames, data.Rows, data.Columns, data.SamplesPerPixel = FRAMES, *SIZE, 1
    data.PhotometricInterpretation, data.PixelRepresentation = "MONOCHROME2", 0
    data.BitsAllocated, data.BitsStored, data.HighBit = 8, 8, 7
    data.PixelData = pictures().tobytes()
    if syntax == "JPEGBaseline8Bit":
        frames = [io.BytesIO() for _ in range(FRAMES)]
        for frame, file in zip(pictures(), frames, strict=True):
            Image.fromarray(frame).save(file, "JPEG")
        data.PixelData = encapsulate([file.getvalue() for file in frames])
    if syntax == "RLELossless":
        data.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
        data.compress(uid.RLELossless, encoding_plugin="pydicom")
    for keyword, value in tags.items():
        setattr(data, keyword, value)
    data.save_as(path, enforce_file_format=True)


def write_nifti(path: Path, frames: np.ndarray) -> None:
    import nibabel

    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(frames.T, np.diag([0.3, 0.3, 1, 1])), path)


def write_clips(root: Path) -> None:
    """Each format that holds a whole clip."""
    for name, codec in (("a.mp4", "mpeg4"), ("b.mov", "libx264"), ("c.mkv", "libx264"), ("d.webm", "libvpx-vp9")):
        write_video(root / name, codec)
    write_video(root / "e.avi", "mjpeg", "yuvj420p")
    write_video(root / "f.avi", "ffv1", "gray")
    write_video(root / "g.mpg", "mpeg1video")
    write_video(root / "h.gif", "gif", "rgb8")
    write_video(root / "p.webm", "libvpx")
    write_video(root / "q.mp4", "libx264", movflags="frag_keyframe+empty_moov")
    write_video(root / "r.ts", "mpeg2video")
    for name, syntax in (("i", "ExplicitVRLittleEndian"), ("j", "JPEGBaseline8Bit"), ("k", "RLELossless")):
        write_dicom(root / f"{name}.dcm", syntax)
    write_dicom(root / "l.dcm", "DeflatedExplicitVRLittleEndian")
    write_nifti(root / "m.nii", pictures())
    write_nifti(root / "n.nii.gz", pictures())
    write_nifti(root / "o.nii.gz", pictures().astype(np.float32))


def write_prepared(root: Path) -> None:
    """Streams of prepared videos."""
    from medvid_standard.formats import stored

    stored.write(root / "a.medvid", pictures()[:, None])
    stored.write(root / "b.medvid", pictures()[:, None].repeat(2, 1) / np.float32(8))


def write_images(root: Path) -> None:
    """Each format of single frames, also as masks."""
    frame = Image.fromarray(pictures()[0])
    for name in ("a.png", "b.jpg", "c.tif", "d.bmp", "e.webp"):
        frame.save(root / name)
    frame.save(root / "f.tif", compression="tiff_lzw")
    frame.convert("P").save(root / "g.png")
    frame.convert("RGBA").save(root / "h.png")
    frame.convert("1").save(root / "i.png")


def write_vos(root: Path) -> None:
    for case in "abc":
        for kind, suffix, drawn in (("JPEGImages", "jpg", pictures), ("Annotations", "png", masks)):
            folder = root / kind / case
            folder.mkdir(parents=True)
            for number, frame in enumerate(drawn()):
                Image.fromarray(frame).save(folder / f"{number}.{suffix}")
    (root / "ImageSets").mkdir()
    (root / "ImageSets" / "train.txt").write_text("a\nb\n")
    (root / "ImageSets" / "test.txt").write_text("c\n")


def write_manifest(root: Path) -> None:
    """A table with masks, labels, points and numbers."""
    rows = ["file,mask,label,group_id,split,fps,spacing_mm,points"]
    for number, name in enumerate("abc"):
        write_video(root / f"{name}.mp4", "mpeg4")
        write_video(root / f"{name}_mask.avi", "ffv1", "gray", masks)
        (root / f"{name}.csv").write_text("frame,point,x,y\n0,tip,3.5,7\n0,end,30,21\n4,tip,5,6\n")
        split = ("train", "val", "test")[number]
        rows.append(f"{name}.mp4,{name}_mask.avi,{name},p{number},{split},25,0.3 0.3,{name}.csv")
    (root / "manifest.csv").write_text("\n".join(rows) + "\n")


def write_camus(root: Path) -> None:
    said = f"ED: 1\nES: 4\nNbFrame: {FRAMES}\nSex: F\nAge: 56\nImageQuality: Good\nEF: 53\nFrameRate: 48.5\n"
    for patient in ("patient0001", "patient0002"):
        stem = f"{patient}/{patient}_4CH_half_sequence"
        write_nifti(root / f"{stem}.nii.gz", pictures())
        write_nifti(root / f"{stem}_gt.nii.gz", masks() // 255)
        (root / patient / "Info_4CH.cfg").write_text(said)
    (root / "subgroup_training.txt").write_text("patient0001\n")
    (root / "subgroup_testing.txt").write_text("patient0002\n")


def write_echonet(root: Path) -> None:
    (root / "Videos").mkdir()
    rows, traces = ["FileName,EF,ESV,EDV,FPS,Split"], ["FileName,X1,Y1,X2,Y2,Frame"]
    for name, split in (("a", "TRAIN"), ("b", "TEST")):
        write_video(root / "Videos" / f"{name}.avi", "mjpeg", "yuvj420p")
        rows.append(f"{name},55.5,30,70,50,{split}")
        for frame in (2, 6):
            traces += [f"{name}.avi,20,5,20,30,{frame}"]
            traces += [f"{name}.avi,{12 + y % 3},{y},30,{y},{frame}" for y in (8, 14, 20, 26)]
    (root / "FileList.csv").write_text("\n".join(rows))
    (root / "VolumeTracings.csv").write_text("\n".join(traces))


def write_records(root: Path) -> None:
    """Folds, prompts, settings, model files and weights published elsewhere."""
    import torch

    from medvid_core import OutputSpec, create_model, save_model

    folds = [{"test": ["a"], "val": ["b"]}, {"test": ["b"], "val": ["a"]}]
    (root / "folds.json").write_text(json.dumps({"made_with": {"seed": 0}, "imbalance": 0.1, "folds": folds}, indent=1))
    points = {"frame": 0, "class": "lv", "points": [[20, 8], [4, 3]], "labels": [1, 0]}
    content = {"prompts": [points, {"case": "a", "frame": 2, "class": "lv", "box": [9, 15, 17, 21]}]}
    (root / "prompts.json").write_text(json.dumps(content))
    (root / "config.yaml").write_text(
        "preset: tiny\ntrain:\n  epochs: 3\n  lr: 0.1\nclip: {frames: 4, size: [32, 32]}\n"
    )
    output = OutputSpec(name="mask", task="segmentation", classes=("lv",))
    model = create_model("unet", outputs=(output,), preset="tiny")
    save_model(model, root / "model.safetensors")
    torch.save(model.state_dict(), root / "weights.pth")
    torch.save(model.state_dict(), root / "old.pth", _use_new_zipfile_serialization=False)


def write_run(root: Path) -> None:
    """A finished run."""
    from medvid.cli.main import main

    data = ("dataset.cases=6", "dataset.frames=3", "dataset.size=[32,32]")
    steps = ("train.max_steps=1", "train.batch_size=1", "evaluate.overlays=0")
    main(["--model", "unet", "preset=tiny", *data, *steps, "--out", str(root)])
    for path in root.rglob("*"):
        if path.is_file() and (path.suffix in (".html", ".png") or path.name.startswith("confusion")):
            path.unlink()  # results that nothing reads


# --- reading, in the second process --------------------------------------------------------------------------------


def read_clip(path: Path) -> None:
    """As a data set or ``predict`` does, then as masks."""
    from medvid_core.data.readers import image_size, read_images, read_masks
    from medvid_standard.datasets.media import locate
    from medvid_standard.shards.times import frame_times

    case = locate(path.parent, path.name).case("a")
    video, frames = case.streams["video"], sorted({0, case.frames // 2, case.frames - 1})
    assert read_images(video, frames).shape[1:3] == image_size(video)
    assert len(frame_times(case)) == case.frames
    read_masks(dataclasses.replace(video, nonzero=True), frames)


def read_prepared(path: Path) -> None:
    from medvid_core.data.cases import Source
    from medvid_standard.formats.stored import read_stored

    read_stored(Source(reader="", paths=(str(path),)), [0, 4, 8])


def read_data(path: Path) -> None:
    """The data set that a file belongs to: a case may be left out with a word that names the file."""
    from medvid import open_dataset
    from medvid.cohort.splits.scanning import find_damaged_masks, scan_contents
    from medvid_core.data.readers import read_images, read_masks

    index = open_dataset(path)
    wrong = dict(index.skipped)
    for case in index.cases:
        try:
            frames = sorted({0, case.frames - 1, *(case.labelled or ())[:2]})
            read_images(case.streams["video"], frames)
            if "mask" in case.streams:
                read_masks(case.streams["mask"], list(case.labelled or frames)[:3])
        except DataError as error:
            wrong[case.case_id] = str(error)
    if index.outputs:
        wrong |= find_damaged_masks(scan_contents(index.cases, index.outputs))
    if wrong:
        raise DataError("; ".join(f"{name}: {why}" for name, why in wrong.items()))


def read_record(path: Path) -> None:
    from medvid.cohort.folds import Folds
    from medvid.settings.config_file import read_config_file
    from medvid_core import OutputSpec, load_model
    from medvid_core.data.cases import Case, Source
    from medvid_core.weights import read_state
    from medvid_standard.prompts.read import read_prompts

    clip = Case(case_id="a", group_id="a", frames=5, streams={"video": Source(reader="video", paths=("a.mp4",))})
    output = OutputSpec(name="mask", task="segmentation", classes=("lv",))
    readers: dict[str, Callable[[Path], object]] = {
        "folds": Folds.read,
        "prompts": lambda path: read_prompts(path, [clip], output),
        "config": read_config_file,
        "model": load_model,
    }
    readers.get(path.stem, read_state)(path)


def read_run(path: Path) -> None:
    """Report and evaluate; then resume, which scores a finished run again."""
    from medvid.cli.parser import parse

    out = path.with_name("evaluated")
    shutil.rmtree(out, ignore_errors=True)
    for words in (("report", path), ("evaluate", path, "--out", out), ("train", "--resume", path)):
        arguments = parse([str(word) for word in words])
        arguments.run(arguments)


KINDS: dict[str, tuple[Callable[[Path], None], Callable[[Path], None], bool]] = {
    "clips": (write_clips, read_clip, False),
    "images": (write_images, read_clip, False),
    "prepared": (write_prepared, read_prepared, False),
    "records": (write_records, read_record, False),
    "vos": (write_vos, read_data, True),
    "manifest": (write_manifest, read_data, True),
    "camus": (write_camus, read_data, True),
    "echonet": (write_echonet, read_data, True),
    "run": (write_run, read_run, True),
}
"""How to write sound files, how to read one, and whether their folder is read as a whole."""


def serve() -> None:
    """Read the files named on standard input, and answer on standard output: empty, or what went wrong."""
    import contextlib
    import os
    import traceback

    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what libraries print is no answer
    limit_memory()
    for line in sys.stdin:
        kind, path, name = json.loads(line)
        with contextlib.suppress(OSError):
            Path("/proc/self/clear_refs").write_text("5")  # forget the peak
        before, wrong, said = peak_mib(), "", ""
        try:
            KINDS[kind][1](Path(path))
        except MedvidError as error:
            said = str(error)
            unnamed = name.endswith(".dcm") and "DICOM file" in said  # its name may be a patient's
            wrong = "" if name in said or unnamed else f"does not name {name}: {error}"
        except BaseException:
            wrong = traceback.format_exc()
        if (taken := peak_mib() - before) > MOST_MIB:
            wrong += f" took {taken} MiB"
        print(json.dumps([wrong, said]), file=answers, flush=True)


def peak_mib() -> int:
    """The largest memory that this process has held, where the system says it."""
    status = Path("/proc/self/status")
    found = re.search(r"VmHWM:\s+(\d+)", status.read_text("utf-8")) if status.exists() else None
    return int(found[1]) // 1024 if found else 0


def limit_memory() -> None:
    """Where the system can, refuse memory before the machine has none left."""
    try:
        import resource
    except ImportError:  # Windows
        return
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_DATA, (8 << 30, 8 << 30))


class Reader:
    """The second process, started again after a crash."""

    def __init__(self, log: Path) -> None:
        self.log, self.process = log, None

    def read(self, kind: str, path: Path, name: str) -> tuple[str, str]:
        """Return what is wrong with how a file was read, empty for nothing, and the error's text."""
        if self.process is None or self.process.poll() is not None:
            with open(self.log, "ab") as log:
                self.process = subprocess.Popen(
                    [sys.executable, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
                )
        alarm = threading.Timer(MOST_S, self.process.kill)
        alarm.start()
        print(json.dumps([kind, str(path), name]), file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        alarm.cancel()
        if not answer:
            return f"ended with {self.process.wait()} (-9: took more than {MOST_S} s)", ""
        wrong, said = json.loads(answer)
        return wrong, said

    def close(self) -> None:
        if self.process is not None:
            self.process.stdin.close()
            self.process.wait()


# --- damage --------------------------------------------------------------------------------------------------------

EXTREMES = [0, 1, 10**9, 2**31 - 1, 2**31, 2**32 - 1, 2**16 - 1, 2**15, 2**63 - 1, 2**64 - 1]
WORDS = [
    "1000000000",
    "-1",
    "0",
    "NaN",
    "Infinity",
    "1e999",
    "9" * 5000,
    "null",
    "[]",
    "{}",
    '"x"',
    "true",
    "\x1b[2J",
    "",
]


def damage(content: bytes, others: list[bytes], rng: np.random.Generator) -> bytes:
    """Return a file damaged in one of many ways, most of them near its beginning or end, where headers are."""
    if not content:
        return b"x"
    size = len(content)
    near = int(rng.choice([64, 600, size]))
    place = int(rng.integers(min(near, size)))
    place = size - 1 - place if rng.random() < 0.3 else place
    head, tail = content[:place], content[place:]
    way = rng.integers(9)
    if way == 0:
        return head
    if way == 1:
        changed = bytearray(content)
        for at in rng.integers(max(0, place - 32), min(size, place + 32), rng.integers(1, 6)):
            changed[at] = rng.integers(256)
        return bytes(changed)
    if way == 2:
        length = int(rng.choice([4, 64, 4096]))
        return head + bytes(min(length, len(tail))) + tail[length:]
    if way in (3, 4):
        value, width = int(rng.choice(np.array(EXTREMES, object))), int(rng.choice([2, 4, 8]))
        order = "little" if rng.random() < 0.5 else "big"
        return head + (value % 256**width).to_bytes(width, order) + tail[width:]
    if way in (5, 6):  # a number, a word or a string of a text
        found = list(re.finditer(rb'-?[0-9][0-9.]*|"[^"]*"|[a-z]+', content[: 1 << 16]))
        if found:
            at = found[rng.integers(len(found))]
            return content[: at.start()] + str(rng.choice(WORDS)).encode() + content[at.end() :]
    if way == 7:
        return head + tail[: int(rng.integers(1, 200))] * 2 + tail[int(rng.integers(200)) :]
    return others[rng.integers(len(others))] if rng.random() < 0.8 else b""


def damaged(folder: Path, reader: Reader, kind: str, count: int, seed: int) -> Iterator[tuple[str, str, str]]:
    """Write and read damaged files; yield of each the name, what is wrong with how it was read, and the error."""
    write, _, together = KINDS[kind]
    root = folder / kind
    root.mkdir()
    write(root)
    files = {path: path.read_bytes() for path in sorted(root.rglob("*")) if path.is_file()}
    for path in [root] if together else files:
        assert reader.read(kind, path, path.name) == ("", "")
    for number in range(count):
        rng = np.random.default_rng([seed, number])
        path = list(files)[rng.integers(len(files))]
        path.write_bytes(damage(files[path], list(files.values()), rng))
        wrong, said = reader.read(kind, root if together else path, path.name)
        if wrong:
            shutil.copy(path, folder / f"{number}-{path.name}")
        yield f"{number}: {path.relative_to(folder)}", wrong, said
        for each, content in files.items():  # a resumed run has written others too
            if not each.is_file() or each.read_bytes() != content:
                each.write_bytes(content)


@pytest.fixture(scope="module")
def reader(tmp_path_factory) -> Iterator[Reader]:
    """The second process, for all tests."""
    made = Reader(tmp_path_factory.mktemp("log") / "log.txt")
    yield made
    made.close()


def check(folder: Path, reader: Reader, kind: str, count: int) -> None:
    found = list(damaged(folder, reader, kind, count, seed=0))
    wrong = [f"{name}: {why}" for name, why, _ in found if why]
    assert not wrong, "\n".join(wrong)
    assert any(said for _, _, said in found)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "count"), [("clips", 40), ("images", 20), ("prepared", 20)])
def test_damaged_files_are_read_or_named(tmp_path, reader, kind, count):
    check(tmp_path, reader, kind, count)


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "count"),
    [
        *(("clips", 150), ("images", 60), ("prepared", 60), ("records", 60), ("run", 3)),
        *(("vos", 60), ("manifest", 60), ("camus", 60), ("echonet", 60)),
    ],
)
def test_many_damaged_files_are_read_or_named(tmp_path, reader, kind, count):
    check(tmp_path, reader, kind, count)


# --- files made to do harm -----------------------------------------------------------------------------------------


def write_large(path: Path) -> None:
    """A small file whose header states sizes of 10⁹."""
    many = 10**9
    if path.suffix == ".dcm":
        write_dicom(path, path.stem, NumberOfFrames=many, Rows=65535, Columns=65535)
    elif path.suffix == ".avi":  # of VP8, whose packets do not count frames
        write_video(path, "libvpx")
        stated = re.compile(rb"(avih.{20}|strh.{36})\x09\0\0\0", re.DOTALL)
        path.write_bytes(stated.sub(lambda found: found[1] + many.to_bytes(4, "little"), path.read_bytes()))
    elif path.suffix == ".png":
        header = b"IHDR" + many.to_bytes(4, "big") * 2 + bytes([8, 0, 0, 0, 0])
        chunk = (13).to_bytes(4, "big") + header + zlib.crc32(header).to_bytes(4, "big")
        path.write_bytes(b"\x89PNG\r\n\x1a\n" + chunk)
    else:
        import nibabel

        header = nibabel.Nifti1Header()
        header.set_data_shape((30000, 30000, 30000))
        content = header.binaryblock + bytes(100)
        path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)


@pytest.mark.parametrize(
    "name",
    [
        *("ExplicitVRLittleEndian.dcm", "JPEGBaseline8Bit.dcm", "DeflatedExplicitVRLittleEndian.dcm"),
        *("a.nii", "a.nii.gz", "a.png"),
    ],
)
def test_headers_that_state_sizes_of_a_billion(tmp_path, reader, name):
    write_large(tmp_path / name)
    wrong, said = reader.read("clips", tmp_path / name, name)
    assert not wrong
    assert said


def test_a_billion_frames_are_counted_before_they_are_believed(tmp_path):
    from medvid.media import video

    write_large(tmp_path / "a.avi")
    assert video.probe(str(tmp_path / "a.avi")).frames == FRAMES


@pytest.mark.parametrize("name", ["folds.json", "prompts.json", "model.safetensors"])
def test_deep_nesting(tmp_path, name):
    """Python has an error of its own for it, which is no `ValueError`."""
    deep = "[" * 10**5
    if name == "model.safetensors":
        save_file({"a": np.ones(1)}, tmp_path / name, metadata={"medvid": deep})
    else:
        (tmp_path / name).write_text(deep)
    with pytest.raises(MedvidError, match=re.escape(name)):
        read_record(tmp_path / name)


if __name__ == "__main__":
    serve()
