"""Make one input of ``waiting.py`` from real data.

    python benchmarks/waits/inputs.py PATIENTS KIND SIZE OUT

The kinds ``hearts``, ``walks`` and ``operations`` are labelled data sets. The others are new videos to predict on.
"""

import argparse
import csv
import itertools
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path

import av
import cv2
import nibabel
import numpy as np

HEARTS = 69
"""Ten times as many take each of our 349 patients at most twice, the second time mirrored."""
WALKS = 24
TIME_LAPSE = 10
"""The usual operation keeps one of so many frames."""
STILLS = 50
FULL_RATE = 25


@dataclass(frozen=True)
class Scale:
    """How many times larger than usual an input is."""

    cases: int = 1
    frames: float = 1
    pixels: float = 1
    size: tuple[int, int] | None = None
    """Width and height, in place of ``pixels``."""

    def enlarge(self, picture: np.ndarray, interpolation: int = cv2.INTER_CUBIC) -> np.ndarray:
        """Resize a picture to even sides, as video codecs need them."""
        height, width = (2 * round(side * math.sqrt(self.pixels) / 2) for side in picture.shape[:2])
        return cv2.resize(picture, self.size or (width, height), interpolation=interpolation)


SCALES = {
    "usual": Scale(),
    "cases": Scale(cases=10),
    "frames": Scale(frames=10),
    "pixels": Scale(pixels=10),
    "long": Scale(frames=50),
    "short": Scale(frames=0.12),
    "large": Scale(size=(1408, 1080)),
}


def read_video(path: Path) -> list[np.ndarray]:
    with av.open(str(path)) as container:
        return [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]


def write_video(path: Path, pictures: Iterable[np.ndarray], fps: float) -> None:
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", Fraction(fps), {"preset": "veryfast", "crf": "20", "g": "50"})
        for number, picture in enumerate(pictures):
            if number == 0:
                stream.codec_context.height, stream.codec_context.width = picture.shape[:2]
            container.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "rgb24")))
        container.mux(stream.encode())


def play_back_and_forth(pictures: Sequence[np.ndarray], count: int) -> list[np.ndarray]:
    """Return so many frames, with no cut between them."""
    return list(itertools.islice(itertools.cycle([*pictures, *pictures[-2:0:-1]]), count))


def read_manifest(folder: Path) -> list[dict[str, str]]:
    with (folder / "manifest.csv").open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


def write_manifest(folder: Path, rows: Sequence[dict[str, str]]) -> None:
    with (folder / "manifest.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)


def write_hearts(patients: Path, scale: Scale, out: Path) -> None:
    """Write both ends of a beat in the layout of CAMUS. For more frames, each end is repeated."""
    sources = sorted((patients / "camus-ends").glob("patient*"))
    for number in range(HEARTS * scale.cases):
        turn, index = divmod(number, len(sources))
        source = sources[index]
        folder = out / f"patient{number + 1:04}"
        folder.mkdir()
        for ending, interpolation in (("", cv2.INTER_CUBIC), ("_gt", cv2.INTER_NEAREST)):
            image = nibabel.load(source / f"{source.name}_4CH_half_sequence{ending}.nii.gz")
            ends = np.asarray(image.dataobj)[:: -1 if turn else 1]
            enlarged = scale.enlarge(np.ascontiguousarray(ends), interpolation)
            volume = np.repeat(enlarged, scale.frames, axis=2)
            affine = image.affine @ np.diag([*np.divide(ends.shape[:2], volume.shape[:2]), 1, 1])
            written = nibabel.Nifti1Image(volume, affine, image.header)
            nibabel.save(written, folder / f"{folder.name}_4CH_half_sequence{ending}.nii.gz")
        frames = 2 * scale.frames
        (folder / "Info_4CH.cfg").write_text(f"ED: 1\nES: {frames}\nNbFrame: {frames}\n", "utf-8")


def write_walks(patients: Path, scale: Scale, out: Path) -> None:
    """Write walks of all persons, forwards and backwards. For more frames, each walk is repeated."""
    source = patients / "kth-backwards"
    rows = read_manifest(source)
    chosen = [rows[index] for index in np.random.default_rng(0).permutation(len(rows))[: WALKS * scale.cases]]
    (out / "videos").mkdir()
    for row in chosen:
        pictures = [scale.enlarge(picture) for picture in read_video(source / row["file"])]
        write_video(out / row["file"], pictures * scale.frames, FULL_RATE)
    write_manifest(out, chosen)


def write_operations(patients: Path, scale: Scale, out: Path) -> None:
    """Write time lapses of whole operations. Further cases take other frames of the same operations."""
    source = patients / "cholec-phases"
    step = TIME_LAPSE // scale.frames
    rows = []
    for row in read_manifest(source):
        pictures = read_video(source / row["file"])
        ranges = re.findall(r"(\d+)-(\d+):(\w+)", row["frame_labels"])
        phases = [phase for first, last, phase in ranges for _ in range(int(first), int(last) + 1)]
        for offset in range(scale.cases):
            name = f"{row['case_id']}-{offset}.mp4"
            write_video(out / name, map(scale.enlarge, pictures[offset::step]), float(row["fps"]))
            labels = format_ranges(phases[offset::step])
            rows.append({"file": name, "group_id": row["group_id"], "frame_labels": labels})
    write_manifest(out, rows)


def format_ranges(phases: Sequence[str]) -> str:
    """Return the phases of frames as a cell of a manifest."""
    ranges = []
    for phase, group in itertools.groupby(range(len(phases)), key=phases.__getitem__):
        frames = list(group)
        ranges.append(f"{frames[0]}-{frames[-1]}:{phase}")
    return ";".join(ranges)


def write_new_videos(source: Path, frames: int, fps: float, scale: Scale, out: Path) -> None:
    """Write videos that usually have so many frames. Each begins one frame later than the one before."""
    pictures = [scale.enlarge(picture) for picture in read_video(source)]
    for number in range(scale.cases):
        write_video(out / f"new{number}.mp4", play_back_and_forth(pictures[number:], round(frames * scale.frames)), fps)


def write_echo(patients: Path, scale: Scale, out: Path) -> None:
    write_new_videos(patients / "echo-elsewhere/ge-normal.mp4", 100, 51, scale, out)


def write_walk(patients: Path, scale: Scale, out: Path) -> None:
    write_new_videos(patients / "kth-backwards/videos/p01-d1-1.mp4", 100, FULL_RATE, scale, out)


def write_operation(patients: Path, scale: Scale, out: Path) -> None:
    write_new_videos(patients / "cholec-phases/videos/video01.mp4", 100, 0.25, scale, out)


def write_recording(patients: Path, scale: Scale, out: Path) -> None:
    """Write 10,000 frames of an operation at 25 frames a second, faded from picture to picture; or repeat these."""
    pictures = read_video(patients / "cholec-phases/videos/video01.mp4")[:101]
    shares = np.arange(100) / 100
    pairs = itertools.pairwise(pictures)
    part = out / "part.mp4"
    write_video(part, (cv2.addWeighted(a, 1 - share, b, share, 0) for a, b in pairs for share in shares), FULL_RATE)
    with av.open(str(part)) as source, av.open(str(out / "new0.mp4"), "w") as target:
        stream = target.add_stream_from_template(source.streams.video[0])
        duration = source.streams.video[0].duration
        for repeat in range(scale.frames):
            source.seek(0)
            for packet in source.demux(video=0):
                if packet.size:
                    packet.pts += repeat * duration
                    packet.dts += repeat * duration
                    packet.stream = stream
                    target.mux(packet)
    part.unlink()


def write_stills(patients: Path, scale: Scale, out: Path) -> None:
    """Write a picture for each of the last patients, whom the usual training leaves out."""
    for source in sorted((patients / "camus-ends").glob("patient*"))[-STILLS:]:
        ends = np.asarray(nibabel.load(source / f"{source.name}_4CH_half_sequence.nii.gz").dataobj)
        cv2.imwrite(str(out / f"{source.name}.png"), scale.enlarge(np.ascontiguousarray(ends[..., 0].T)))


WRITERS = {
    "hearts": write_hearts,
    "walks": write_walks,
    "operations": write_operations,
    "echo": write_echo,
    "walk": write_walk,
    "operation": write_operation,
    "recording": write_recording,
    "stills": write_stills,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("kind", choices=WRITERS)
    parser.add_argument("size", choices=SCALES)
    parser.add_argument("out", type=Path)
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True)
    WRITERS[arguments.kind](arguments.patients, SCALES[arguments.size], arguments.out)


if __name__ == "__main__":
    main()
