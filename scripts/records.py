"""Keep the results of small runs of every task and system, to show that a change of the code changes none of them.

    python scripts/records.py write FOLDER [NAME ...]
    python scripts/records.py compare BEFORE AFTER

``write`` gives the commands of each name, and keeps what they wrote as text in ``FOLDER/NAME``: settings, plans,
splits, tables and pages, and a hash of each tensor and picture. Times, paths and the like are blanked. ``compare``
prints the differences for the names in both folders. Records are comparable on one machine, with the same libraries.
"""

import argparse
import base64
import csv
import difflib
import hashlib
import html
import importlib
import io
import json
import multiprocessing
import os
import re
import shlex
import shutil
import sys
import tempfile
from pathlib import Path

import av
import numpy as np
import safetensors
import yaml
from PIL import Image, ImageSequence

STEPS = "train.max_steps=3 train.batch_size=2 train.evaluate_every=100 optimizer.lr=3e-3 evaluate.overlays=0"
TINY = f"preset=tiny {STEPS}"
SMALL = f"{TINY} clip.size=[32,32]"
MASKS = f"--data data/masks.csv {SMALL} metrics=[dice,mae]"  # mae shows changes that masks hide
SEQUENCE = f"--model cnn-mamba {SMALL} clip.frames=4"
MOTION = f"{SEQUENCE} model.encoder=none model.motion_size=16 model.motion_width=8"
PHANTOM = "--data motion-phantom dataset.size=[32,32] dataset.patients=10 dataset.question"
LONGER = "optimizer.lr=1e-2 clip.frames=1 train.max_steps=80"
HEARTS = "dataset.cases=7 dataset.size=[48,48]"
SEGFORMER = (
    "--weights random model.depths=[1,1,1,1] model.widths=[4,4,8,8] model.heads=[1,1,2,2] model.decoder_width=8 "
    "model.mamba_depths=[1,1,1,1] clip.size=[32,32] train.batch_size=2 train.max_steps=3 evaluate.overlays=0"
)
AUGMENT = "augment.preset=heavy augment.colour_per_frame=true augment.pad=2"
OPENCV = "augment.preset=heavy augment.wide=0.5 augment.deform=0.5 augment.scanner=0.5"
PLANNED = "preset=auto --weights random train.measure=false train.max_steps=3"
PLAN = "train.measure=false --print-config --verbose"
PREDICT = "predict run data/new --no-video --out predicted"
STREAM = "stream run data/new/clip --idle 0.2 --frames 8 --out streamed"

RUNS = {
    "unet": [
        f"--model unet {MASKS} train.max_steps=12 train.evaluate_every=1 train.ema=0.5 evaluate.overlays=1",
        "predict run data/new --out predicted",
        "evaluate run --data data/other.csv --split all --out evaluated",
        STREAM,
    ],
    "vivim": [f"--model vivim {MASKS} evaluate.frames_alone=1 evaluate.changed_cases=1", PREDICT],
    "vivim-paper": [f"--model vivim train.method=paper --data data/masks.csv {SEGFORMER}", PREDICT],
    "vivim-ovarian": [f"--model vivim train.method=ovarian --data data/masks.csv {SEGFORMER}", PREDICT],
    "medivista-sam": [f"--model medivista-sam {MASKS}", PREDICT],
    "two-stream": [
        f"--model two-stream {TINY} dataset.patients=6 dataset.videos_per_patient=[1,1] dataset.frames=24",
        "predict run data/walk --no-video --out predicted",
    ],
    "classification": [
        f"{SEQUENCE} --data data/label.csv loss=by-task loss.class_weights=[3,1]",
        PREDICT,
        "evaluate run --data data/label.csv --split all --out evaluated",
    ],
    "multilabel": [f"{MOTION} --data data/findings.csv dataset.multilabel=true", PREDICT],
    "ordinal": [f"{MOTION} --data data/grade.csv dataset.ordinal=true dataset.labels=[none,mild,severe]", PREDICT],
    "regression": [
        f"{MOTION} --data data/number.csv dataset.targets=[rise] train.shrink=true split.val=0.4 train.max_steps=60",
        PREDICT,
    ],
    "forecast": [
        f"{MOTION} {PHANTOM}=progression model.history=true train.shrink=true train.video_shares=[0.5]",
        "predict run data/visits.csv dataset.progression=ejection_fraction dataset.horizon=6months --out predicted",
    ],
    "frame-classification": [
        f"{SEQUENCE} --data data/phases.csv model.decoder=true model.frozen=true clip.rate=5 train.temporal_steps=2",
        PREDICT,
        STREAM,
    ],
    "instants": [f"{MOTION} --data data/instants.csv dataset.unmarked=background", PREDICT],
    "anomaly": [f"{MOTION} {PHANTOM}=stall model.anomaly=memory model.motion_size=32", PREDICT, STREAM],
    "points": [f"--model unet-points --data echo-landmarks {TINY} {HEARTS} dataset.frames=4", PREDICT],
    "calibration": [
        f"{MOTION} --data data/many.csv train.calibrate=true split.val=0.4 train.max_steps=60",
        "calibrate run",
        "predict run/calibrated.safetensors data/new --no-video --out predicted",
    ],
    "probe": [f"{SEQUENCE} --data data/sizes.csv model.frozen=true model.linear_probe=true split.val=0.4", PREDICT],
    "studies": [
        f"{MOTION} --data data/studies.csv study.pool=attention split.val=0.4",
        "predict run data/studies.csv --no-video --out predicted",
    ],
    "temporal-stage": [
        f"--model vivim {MASKS} model.encoder=test_resnet clip.frames=1 "
        "model.temporal_stage=true train.temporal_steps=3",
        PREDICT,
    ],
    "lesions": [
        f"--model unet --data data/lesions.csv dataset.classes=[polyp] {SMALL} {LONGER} metrics=[dice-present,auto] "
        "train.lesion_threshold=null split.val=0.5",
        PREDICT,
    ],
    "ventricle": [
        f"--model unet --data data/hearts.csv dataset.classes=[lv] {TINY} {LONGER} clip.size=[48,48] metrics=[auto]",
        "predict run data/hearts.csv --no-video --out predicted",
    ],
    "echo-phantom": [f"--model unet {TINY} {HEARTS} {LONGER} clip.size=[48,48] metrics=[auto]", PREDICT],
    "unlabelled": [f"--model unet {MASKS} train.unlabelled_data=data/new augment.preset=light", PREDICT],
    "augmentation": [f"--model unet {MASKS} {AUGMENT}", f"--model unet {MASKS} {OPENCV} --out opencv"],
    "frame-cache": [
        f"--model unet {MASKS} train.max_steps=8 cache=cache train.cache_gb=1",
        f"--model unet {MASKS} train.max_steps=8 train.cache_gb=0 --out uncached",
    ],
    "fine-tuning": [
        f"--model unet {MASKS}",
        f"--weights run --data data/other.csv {STEPS} --out tuned",
        "--config run/config.yaml --weights run/model.safetensors train.max_steps=0 --out again",
    ],
    "plans": [
        *(f"--model {model} --data data/masks.csv {PLAN}" for model in ("unet", "vivim", "medivista-sam")),
        *(f"--model vivim train.method={method} --data data/masks.csv {PLAN}" for method in ("paper", "ovarian")),
        *(f"--model cnn-mamba --data data/{table}.csv {PLAN}" for table in ("label", "many", "phases", "studies")),
        f"--model cnn-mamba --data data/number.csv dataset.targets=[rise] {PLAN}",
        f"--model cnn-mamba --data data/new dataset=normal-videos {PLAN}",
        f"--model vivim --data data/lesions.csv dataset.classes=[polyp] train.unlabelled_data=data/new {PLAN}",
        f"--model two-stream --data data/label.csv {PLAN}",
        f"--model unet-points --data echo-landmarks {HEARTS} preset=auto {PLAN}",
    ],
    "planned-masks": [f"--model vivim --data data/masks.csv {PLANNED} train.temporal_steps=2", PREDICT],
    "planned-classes": [f"--model cnn-mamba --data data/label.csv {PLANNED}", PREDICT],
    "cv": [f"cv --model unet {MASKS} --folds 2 --resamples 100 --out run", PREDICT],
    "compare": [f"compare --models unet --row 'slow: optimizer.lr=1e-4' {MASKS} --no-cost --resamples 100 --out run"],
}
"""The commands of each name. A training writes to ``run``, unless it names another folder."""

LIBRARIES = ("torch", "torchvision", "accelerate", "monai", "timm", "av", "numba", "matplotlib.figure")
VARYING = re.compile(r"started|finished|seconds|minutes|peak_memory_mib|times|frames_per_second|(work|latency)_ms\w*")
"""The fields and columns that differ between two runs of the same code."""

BLANKED = (
    (r"\d{4}-\d\d-\d\dT[\d:.+]+", "DATE"),
    (r"(steps? in |training time |peak memory )[^·\n]*", r"\1-"),
    (r"(?m)(x 32 [|&] \d+ [|&] )[\d.e-]+", r"\1-"),  # the minutes in a comparison
    (r"\b(salt|place|key): \w{32,}", r"\1: -"),  # random, or hashes of a path
    (r"(?m)^.*published_network.*\n", ""),  # releases after 0.8.0 lack this setting
)
"""The same in running text: a pattern, and what replaces it."""

SALTED = (
    re.compile(r"(?:(?<=recording: )|(?<=patient: )|(?<=study: )|(?<=aliases: ))[0-9a-f]{32}\b"),
    re.compile(r"\b[0-9a-f]{12}(?:,+[0-9a-f]{12})+\b"),  # of a case's annotations and files
)
"""The hashes that every run salts anew. They are numbered, which still shows those that are equal."""


def write_video(name: str, masks: list[np.ndarray], seed: int) -> None:
    """Write masks, and frames in which they are bright."""
    rng = np.random.default_rng(seed)
    for frame, mask in enumerate(masks):
        for folder, picture in ((name, rng.integers(0, 64, mask.shape) + 160 * mask), (f"masks/{name}", 255 * mask)):
            Path("data", folder).mkdir(parents=True, exist_ok=True)
            Image.fromarray(picture.astype(np.uint8)).save(f"data/{folder}/{frame}.png")


def draw_square(seed: int, width: int = 32) -> list[np.ndarray]:
    """Draw a square that slides down or up."""
    top, left = np.random.default_rng(seed).integers(6, 12, 2)
    y, x = np.mgrid[:32, :width]
    tops = range(top, top + 10)[:: -1 if seed % 2 else 1]
    return [np.maximum(abs(y - row), abs(x - left)) < 5 + seed % 3 for row in tops]


def draw_ventricle(seed: int) -> list[np.ndarray]:
    """Draw half an ellipse that beats twice."""
    y, x = np.mgrid[-40:8, -24:24]
    sizes = 1 - (0.1 + seed / 100) * (1 - np.cos(np.arange(-2, 23) * np.pi / 5))
    return [(y <= 0) & (np.hypot(y / 34, x / 12) < size) for size in sizes]


def draw_walk() -> list[np.ndarray]:
    """Draw an upright bar that crosses the picture."""
    y, x = np.mgrid[:96, :160]
    return [(abs(y - 50) < 30) & (abs(x - column) < 8) for column in range(20, 140, 4)]


def write_data() -> None:
    """Write videos, and a manifest for each task."""
    for number in range(36):
        write_video(f"v{number}", draw_square(number), number)
    write_video("new/clip", draw_square(100), 100)
    write_video("new/wide", draw_square(101, width=48), 101)
    write_video("walk/bar", draw_walk(), 102)
    for number in range(4):
        write_video(f"heart{number}", draw_ventricle(number), number)
        noise = np.random.default_rng(number).integers(0, 64, (32, 32), np.uint8)
        Image.fromarray(noise).save(f"data/healthy{number}.png")
    labels = ("normal", "abnormal")
    findings = ("fast", "large", "fast|large")
    grades = ("none", "mild", "severe")
    masks = [f"v{n},masks/v{n}" for n in range(24)]
    tables = {
        "masks": ("mask", masks[:6]),
        "other": ("mask", masks[6:12]),
        "lesions": ("mask", masks + [f"healthy{n}.png,none" for n in range(4)]),
        "hearts": ("mask", [f"heart{n},masks/heart{n}" for n in range(4)]),
        "label": ("label", [f"v{n},{labels[n % 2]}" for n in range(10)]),
        "many": ("label", [f"v{n},{labels[n % 2]}" for n in range(36)]),
        "sizes": ("label", [f"v{n},{'large' if n % 3 else 'small'}" for n in range(36) if n % 3 != 1]),
        "findings": ("label", [f"v{n},{findings[n % 3]}" for n in range(12)]),
        "grade": ("label", [f"v{n},{grades[n % 3]}" for n in range(12)]),
        "number": ("rise", [f"v{n},{10 * (n % 2) + n / 10}" for n in range(24)]),
        "phases": ("frame_labels", [f"v{n},0-{2 + n % 4}:early;{3 + n % 4}-9:late" for n in range(8)]),
        "instants": ("frame_labels", [f"v{n},{2 + n % 5}:strike" for n in range(8)]),
        "visits": ("group_id,visit_time,ejection_fraction", ["healthy0.png,a,0,55", "healthy1.png,a,200,48"]),
        "studies": ("label,study_id,view", [f"v{n},{labels[n % 2]},s{n % 12},view{n // 12}" for n in range(24)]),
    }
    for name, (columns, rows) in tables.items():
        lines = [f"file,{columns},fps,spacing_mm", *(f"{row},10,2.5" for row in rows)]
        Path(f"data/{name}.csv").write_text("\n".join(lines) + "\n")


def run(name: str, folder: Path) -> None:
    """Give the commands of one name in an empty folder. This changes the process, so it needs one of its own."""
    os.chdir(folder)
    Path("key").write_text("0b" * 32)
    os.environ.update(MEDVID_KEY_FILE=str(folder / "key"), XDG_CACHE_HOME=str(folder / "cache"))
    os.environ["MEDVID_KEEP_CHECKPOINTS"] = "1"  # the state of the optimiser shows the smallest change
    write_data()
    with open("log.txt", "a") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
    from medvid.cli.main import main

    for number, command in enumerate(RUNS[name]):
        words = shlex.split(command)
        is_plan = "--print-config" in words
        if not is_plan and "--out" not in words and words[0].startswith("--"):
            words += ["--out", "run"]
        sys.argv = ["medvid-run", *words]  # runs record it
        with open(f"plan{number:02}.txt" if is_plan else "log.txt", "a") as log:
            os.dup2(log.fileno(), sys.stdout.fileno())
        print(shlex.join(sys.argv), flush=True)
        main(words)


def digest(content: bytes) -> str:
    """Return a short hash."""
    return hashlib.sha256(content).hexdigest()[:16]


def hash_pixels(content: bytes, kind: str) -> str:
    """Return the shape and the hash of a picture or video, however it is packed."""
    if kind in ("webm", "mp4"):
        with av.open(io.BytesIO(content), "r") as video:
            pixels = np.array([frame.to_ndarray(format="rgb24") for frame in video.decode(video=0)])
    else:
        frames = ImageSequence.Iterator(Image.open(io.BytesIO(content)))
        pixels = np.array([np.array(frame) for frame in frames])
    return f"{pixels.shape} {digest(pixels.tobytes())}"


def describe_json(text: str) -> str:
    """Return JSON as YAML, with the varying fields blanked."""

    def blank(fields: dict[str, object]) -> dict[str, object]:
        return {key: "-" if VARYING.fullmatch(key) else value for key, value in fields.items()}

    return yaml.safe_dump(json.JSONDecoder(object_hook=blank).decode(text), sort_keys=False, width=1000)


def describe_table(text: str) -> str:
    """Return a CSV table with the varying columns blanked."""
    rows = list(csv.reader(io.StringIO(text)))
    varying = {column for header in rows[:1] for column, name in enumerate(header) if VARYING.fullmatch(name)}
    rows[1:] = [["-" if column in varying else cell for column, cell in enumerate(row)] for row in rows[1:]]
    return "".join(" | ".join(row) + "\n" for row in rows)


def describe_page(text: str) -> str:
    """Return the text of a page or drawing, with a hash of each picture in it."""
    embedded = r"<[^<>]*data:(?:image|video)/(png|jpeg|webp|gif|webm|mp4);base64,([^\"']*)[^>]*>"
    text = re.sub(embedded, lambda found: f"\n{hash_pixels(base64.b64decode(found[2]), found[1])}\n", text)
    text = re.sub(r"(?s)<(style|script|metadata)\b.*?</\1>", "", text)
    text = re.sub(r"(?s)<svg\b.*?</svg>", lambda found: f"\n{describe_drawing(found[0])}\n", text)
    text = re.sub(r"</t[dh]>", " | ", text)
    text = re.sub(r"</(p|tr|li|h\d|div|dd|summary|figcaption|title)>", "\n", text).replace("</dt>", " ")
    lines = html.unescape(re.sub(r"<[^>]*>", "", text)).splitlines()
    return "".join(f"{line}\n" for line in lines if line.strip())


def describe_drawing(svg: str) -> str:
    """Return the hash of a drawing's shapes, and its words."""
    shapes = re.findall(r' (?:d|points|c?[xy][12]?|width|height)="([^"]*)"', svg)
    return " ".join(["drawing", digest(" ".join(shapes).encode()), *re.sub(r"<[^>]*>", " ", svg).split()])


def describe_weights(path: Path) -> str:
    """Return the header of a model file or checkpoint, and a hash of each tensor."""
    with safetensors.safe_open(path, "np") as file:
        header = "".join(describe_json(value) for _, value in sorted(file.metadata().items()))
    tensors = sorted(safetensors.deserialize(path.read_bytes()))
    return header + "".join(
        f"{name} {each['dtype']} {each['shape']} {digest(each['data'])}\n" for name, each in tensors
    )


def describe(path: Path) -> str:
    """Return what is kept of a file that is not a picture."""
    if path.suffix == ".safetensors":
        return describe_weights(path)
    text = path.read_text("utf-8")
    if path.suffix == ".jsonl":
        return "---\n".join(map(describe_json, text.splitlines()))
    readers = {".json": describe_json, ".csv": describe_table, ".html": describe_page, ".svg": describe_page}
    return readers[path.suffix](text) if path.suffix in readers else text


def normalise(text: str, folder: Path) -> str:
    """Return a text without what differs between two runs of the same code."""
    for pattern, replacement in BLANKED:
        text = re.sub(pattern, replacement, text)
    for pattern in SALTED:
        text = number_matches(pattern, text)
    return text.replace(str(folder), "FOLDER")


def number_matches(pattern: re.Pattern[str], text: str) -> str:
    """Replace each match by its index among the distinct matches."""
    distinct_matches = list(dict.fromkeys(pattern.findall(text)))
    return pattern.sub(lambda match: str(distinct_matches.index(match[0])), text)


def keep(folder: Path, record: Path) -> None:
    """Write the record of a folder: a text for each file, and a list of all files with the hashes of pictures."""
    listed = []
    record.mkdir(parents=True)
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        name = path.relative_to(folder)
        kind = path.suffix[1:]
        if name.parts[0] in ("data", "cache", "key"):
            continue
        is_picture = kind in ("png", "jpg", "webp", "gif", "webm", "mp4")
        listed.append(f"{name} {hash_pixels(path.read_bytes(), kind)}\n" if is_picture else f"{name}\n")
        # The lines of a log depend on the clock, and each PDF has the same figure as a PNG beside it.
        if not is_picture and kind != "pdf" and path.name != "log.txt":
            (record / name).parent.mkdir(parents=True, exist_ok=True)
            (record / f"{name}.txt").write_text(normalise(describe(path), folder), "utf-8")
    (record / "files.txt").write_text("".join(listed), "utf-8")


def write(records: Path, names: list[str]) -> bool:
    """Make the runs and keep their records; tell whether all commands succeeded."""
    os.environ.update(OMP_NUM_THREADS="1", MEDVID_DEVICE="cpu", HF_HUB_OFFLINE="1")
    os.environ.setdefault("NUMBA_CACHE_DIR", str(Path.home() / ".cache"))  # compiled kernels outlast a run's cache
    context = multiprocessing.get_context("fork")
    for library in LIBRARIES if len(names) > 1 else ():
        importlib.import_module(library)
    failed = []
    for name in names:
        shutil.rmtree(records / name, ignore_errors=True)
        with tempfile.TemporaryDirectory(prefix="medvid-") as temporary:
            folder = Path(temporary).resolve()
            began = sum(os.times()[:4])
            child = context.Process(target=run, args=(name, folder))
            child.start()
            child.join()
            keep(folder, records / name)
            if child.exitcode:
                failed.append(name)
                shutil.copy(folder / "log.txt", records / name / "failed.txt")
        outcome = f"failed, see {records / name / 'failed.txt'}" if child.exitcode else "recorded"
        print(f"{name:22}{sum(os.times()[:4]) - began:5.1f} s of CPU  {outcome}", flush=True)
    return not failed


def compare(before: Path, after: Path) -> bool:
    """Print the differences for the names in both folders; tell whether there are such names, and no differences."""
    names = [name for name in RUNS if (before / name).is_dir() and (after / name).is_dir()]
    different = set()
    for name in names:
        files = {path.relative_to(side) for side in (before, after) for path in (side / name).rglob("*.txt")}
        for file in sorted(files):
            paths = before / file, after / file
            old, new = (path.read_text("utf-8").splitlines() if path.exists() else [] for path in paths)
            for line in difflib.unified_diff(old, new, str(paths[0]), str(paths[1]), n=1, lineterm=""):
                different.add(name)
                print(line)
    print(f"{len(names)} compared, {len(different)} different", *sorted(different))
    return bool(names) and not different


def main() -> int:
    """Run the command, and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    writing = commands.add_parser("write")
    comparing = commands.add_parser("compare")
    writing.add_argument("folder", type=Path)
    writing.add_argument("names", nargs="*", help=f"default: all of {', '.join(RUNS)}")
    comparing.add_argument("folders", nargs=2, type=Path)
    arguments = parser.parse_args()
    if arguments.command == "compare":
        return 0 if compare(*arguments.folders) else 1
    if unknown := [name for name in arguments.names if name not in RUNS]:
        parser.error(f"no run {unknown[0]!r}; there are {', '.join(RUNS)}")
    return 0 if write(arguments.folder, arguments.names or list(RUNS)) else 1


if __name__ == "__main__":
    sys.exit(main())
