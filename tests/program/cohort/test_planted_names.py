"""Names are planted in columns, DICOM tags and paths, some files are damaged, and all that is written is searched."""

import base64
import bz2
import gzip
import io
import lzma
import os
import re
import shlex
import tarfile
import zipfile
import zlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image, PngImagePlugin
from pydicom import uid
from pydicom.dataset import FileDataset, FileMetaDataset

from medvid import open_dataset
from medvid.cli.main import main
from medvid.cohort.pseudonymisation import private_paths
from medvid_core.data.readers import read_images, read_masks
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows, write_rows

PATIENTS, FRAMES, SIDE = 12, 4, 32
GIVEN_NAMES = ("Deidre", "Anona", "Case", "Sample", "Demo", "Test", "Patient", "None", "Bo", "Mary Ann", "José")
"""Anonymisers and messages use such words too. So only the surnames and the numbers are searched for."""

NAME_COLUMNS = ("patient_name", "Patient Name", "PatientName", "full_name", "Surname")
NUMBER_COLUMNS = ("mrn", "MRN", "Hospital Number", "accession_number", "NHS No.")
STEMS = ("{given}_{surname}", "{surname}, {given}", "{given} {surname} 4ch", "echo{surname}", "{number}", "{number}-a")
LAYOUTS = ("videos", "frames", "dicom", "dicom-classes")


@dataclass(frozen=True)
class Patient:
    given: str
    surname: str
    number: str
    birth: str

    @classmethod
    def invent(cls, random):
        letters = [random.choice(list(choices)) for choices in ("qxzkv", "aeiou") * 5]
        birth = f"19{random.integers(20, 60)}0{random.integers(1, 10)}{random.integers(10, 29)}"
        return cls(
            str(random.choice(GIVEN_NAMES)), "".join(letters).title(), str(random.integers(10**10, 10**11)), birth
        )


def draw_scene(random, level):
    rows, columns = np.indices((SIDE, SIDE))
    y, x = random.uniform(10, 20, 2)
    masks = np.stack([np.hypot(rows - y, columns - x - frame) < 7 for frame in range(FRAMES)])
    pattern = np.kron(random.integers(10, 90, (8, 8)), np.ones((4, 4), int))
    return np.where(masks, level, pattern).astype(np.uint8), masks.astype(np.uint8) * 255


def write_video(path, frames, patient):
    with av.open(str(path), "w") as file:
        file.metadata["title"] = patient.surname
        stream = file.add_stream("ffv1", rate=25, width=SIDE, height=SIDE, pix_fmt="gray")
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())


def write_frames(path, frames, patient):
    path.mkdir()
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(path / f"{patient.surname}_{number}.png")


def write_dicom(path, frames, patient):
    data = FileDataset(str(path), {}, file_meta=FileMetaDataset(), preamble=bytes(128))
    data.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    data.SOPClassUID, data.SpecificCharacterSet = uid.UltrasoundMultiFrameImageStorage, "ISO_IR 192"
    data.StudyInstanceUID, data.SeriesInstanceUID, data.SOPInstanceUID = (f"1.{n}.{patient.number}" for n in (1, 2, 3))
    data.PatientName, data.PatientID = f"{patient.surname}^{patient.given}", patient.number
    data.PatientBirthDate, data.Modality, data.FrameTime = patient.birth, "US", 40
    data.set_pixel_data(frames, "MONOCHROME2", 8, generate_instance_uid=False)
    data.save_as(path, enforce_file_format=True)


def damage(path, random, is_header_lost):
    """Overwrite a file, or cut off its end. Of a folder, the header is that of the first frame."""
    if path.is_dir():
        path = sorted(path.iterdir())[0 if is_header_lost else 1]
    content = path.read_bytes()
    path.write_bytes(random.bytes(2000) if is_header_lost else content[: len(content) * 2 // 3])


def plant(folder, layout, seed):
    """Write a data set, and damage four of its files. Return the patients, and the video of each."""
    random = np.random.default_rng([seed, LAYOUTS.index(layout)])
    patients = [Patient.invent(random) for _ in range(PATIENTS)]
    name_column, number_column = str(random.choice(NAME_COLUMNS)), str(random.choice(NUMBER_COLUMNS))
    has_own_ids, has_folders, is_mixed = random.random(3) < 0.5
    ending, write = {"videos": (".mkv", write_video), "frames": ("", write_frames)}.get(layout, (".dcm", write_dicom))
    rows, videos, masks = [], [], []
    for number, patient in enumerate(patients):
        label = ("healthy", "ill")[number % 2]
        stem = str(random.choice(STEMS)).format(**vars(patient))
        stem = f"clip{number}" if is_mixed and number > 5 else f"{stem}/clip" if has_folders else stem
        stem = f"{label}/{stem}" if layout == "dicom-classes" else stem
        (folder / stem).parent.mkdir(parents=True, exist_ok=True)
        frames, outlines = draw_scene(random, (140, 240)[number % 2])
        videos.append(folder / f"{stem}{ending}")
        write(videos[-1], frames, patient)
        if layout == "dicom-classes":
            continue
        masks.append(folder / f"{stem}_mask{'' if layout == 'frames' else '.mkv'}")
        (write_frames if layout == "frames" else write_video)(masks[-1], outlines, patient)
        row = {"file": stem + ending, "mask": masks[-1].relative_to(folder).as_posix(), "label": label}
        row |= {"case_id": f"c{number}"} if has_own_ids else {"group_id": f"{patient.surname} {patient.given}"}
        if layout != "dicom":
            row |= {name_column: f"{patient.given} {patient.surname}", number_column: patient.number}
            row |= {"Date of birth": patient.birth}
        rows.append(row | {"letter": f"{patient.surname}.pdf", "site": ("north", "south")[number // 2 % 2]})
    if rows:
        write_rows(folder / "manifest.csv", rows)
    for number, path in enumerate([*videos[:2], *(masks or videos)[2:4]]):
        damage(path, random, is_header_lost=number % 2 == 0)
    return patients, videos


def unpack(content):
    """Yield some bytes, and all that is embedded or compressed in them."""
    yield content
    inside = [base64.b64decode(text) for text in re.findall(rb"base64,([A-Za-z0-9+/]+=*)", content)]
    for start, decompress in ((b"\x1f\x8b", gzip.decompress), (b"BZh", bz2.decompress), (b"\xfd7zXZ", lzma.decompress)):
        inside += [decompress(content)] if content.startswith(start) else []
    if content.startswith(b"PK\3\4"):
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            inside += map(archive.read, archive.namelist())
    elif content[257:262] == b"ustar":
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            inside += [archive.extractfile(member).read() for member in archive if member.isfile()]
    else:
        for stream in re.finditer(rb"\x78[\x01\x5e\x9c\xda]", content):  # zlib, as in the texts of a PNG
            with suppress(zlib.error):
                yield zlib.decompressobj().decompress(content[stream.start() : stream.start() + 2**16])
    for part in inside:
        yield from unpack(part)


def find_identifiers(content, patients):
    words = [word.lower() for patient in patients for word in (patient.surname, patient.number)]
    births = [rf"(?<![\d.]){patient.birth}(?!\d)" for patient in patients]
    pattern = re.compile("|".join([*words, *births]).encode())
    texts = (part.replace(b"\0", b"").lower() for part in unpack(content))  # without zeros, UTF-16 is ASCII
    return [text[max(0, hit.start() - 60) : hit.end() + 30] for text in texts for hit in pattern.finditer(text)]


def search(folder, patients):
    """Return the first identifier in each file or name, apart from the private table of paths."""
    leaks = {}
    for path in sorted(folder.rglob("*")):
        name = path.relative_to(folder).as_posix()
        content = path.read_bytes() if path.is_file() and path.name != "paths.csv" else b""
        if hits := find_identifiers(name.encode(), patients) + find_identifiers(content, patients):
            leaks[name] = hits[0]
    return leaks


def test_the_search_finds_what_is_compressed_or_embedded(tmp_path):
    patients = [Patient.invent(np.random.default_rng(0))]
    name = patients[0].surname
    texts = PngImagePlugin.PngInfo()
    texts.add_text("title", name * 9, zip=True)
    Image.new("L", (4, 4)).save(tmp_path / "a.png", pnginfo=texts)
    np.savez_compressed(tmp_path / "a.npz", names=np.array([name] * 9))
    with tarfile.open(tmp_path / "a.tar.gz", "w:gz") as archive:
        archive.add(tmp_path / "a.npz", "a.npz")
    (tmp_path / "a.html").write_bytes(b"data:image/png;base64," + base64.b64encode((tmp_path / "a.png").read_bytes()))
    (tmp_path / name.upper()).mkdir()
    (tmp_path / "clean.txt").write_text("nobody")
    assert set(search(tmp_path, patients)) == {"a.png", "a.npz", "a.tar.gz", "a.html", name.upper()}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("layout", LAYOUTS)
def test_neither_the_index_nor_an_error_names_a_patient(tmp_path, layout, seed):
    patients, _ = plant(tmp_path, layout, seed)
    index = open_dataset(tmp_path)
    errors = list(index.skipped.values())
    for case in index.cases:
        try:
            read_images(case.streams["video"], range(case.frames))
            if "mask" in case.streams:
                read_masks(case.streams["mask"], range(case.frames))
        except DataError as error:
            errors.append(str(error))
    assert len(errors) >= 2
    shown = [(case.case_id, case.group_id, case.listed_group, case.metadata, case.notes) for case in index.cases]
    assert find_identifiers(repr([shown, list(index.skipped), index.notes, errors]).encode(), patients) == []
    assert len({case.group_id for case in index.cases}) == len(index.cases) >= PATIENTS - 4
    assert layout == "dicom-classes" or {case.metadata["site"] for case in index.cases} == {"north", "south"}
    assert index.skipped.keys() <= index.paths.keys()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("layout", LAYOUTS[:3])
def test_an_error_about_a_manifest_names_the_row_and_no_patient(tmp_path, layout, seed):
    patients, videos = plant(tmp_path / "data", layout, seed)
    videos[5].rename(tmp_path / "away")
    with pytest.raises(DataError, match="row 7, column file") as refusal:
        open_dataset(tmp_path / "data")
    assert find_identifiers(str(refusal.value).encode(), patients) == []


TINY = "preset=tiny train.max_steps=2 train.measure=false clip.size=[32,32] clip.frames=2"
QUICK = f"{TINY} train.workers=0 evaluate.overlays=0 evaluate.changed_cases=0"
ON_DATA = f"{QUICK} --data ../data"


@pytest.fixture
def run(tmp_path, monkeypatch, capfd):
    """Return what runs commands in a folder that also gets the caches, and all that is printed."""
    (tmp_path / "out").mkdir()
    monkeypatch.chdir(tmp_path / "out")
    monkeypatch.setenv("XDG_CACHE_HOME", os.path.abspath("cache"))

    def run(line, written):
        private_paths._LABELS.clear()  # as in a new process
        with suppress(SystemExit):  # most commands end with an error for the damaged files
            main(shlex.split(line))
        printed = "".join(capfd.readouterr())
        assert Path(written).exists(), f"{line}\n{printed}"
        with open("terminal.log", "a", encoding="utf-8") as log:
            log.write(printed)

    return run


def choose_model(layout):
    return "cnn" if layout == "dicom-classes" else "unet"


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["videos", "frames"])
def test_the_main_commands_name_no_patient(run, tmp_path, layout):
    patients, videos = plant(tmp_path / "data", layout, seed=0)
    run("data check ../data --out check", "check/check.html")
    run(f"train --model unet {ON_DATA} --out run", "run/report.html")
    run("predict run ../data --no-video --single-file --out predicted", "predicted/predictions.html")
    run("data pack ../data --out packed", "packed")
    assert search(Path(), patients) == {}
    listed = [Path(row["path"]).resolve() for row in read_rows(Path("check/paths.csv"))]
    assert videos[0] in [*listed, *(path.parent for path in listed)]


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_no_command_names_a_patient(run, tmp_path, layout, seed):
    patients, videos = plant(tmp_path / "data", layout, seed)
    model, classifier = choose_model(layout), "cnn" if layout == "dicom-classes" else "cnn outputs=[label]"
    run("data check ../data --out check", "check/check.html")
    run("data check ../data --quick --out quick", "quick/check.html")
    run(f"train --model {model} {TINY} train.workers=1 train.max_steps=8 --data ../data --out run", "run/report.html")
    run(f"train {ON_DATA} --model {classifier} --out classifier", "classifier/report.html")
    run("train --resume run", "run/report.html")
    run("report run", "run/report.html")
    run("report run --checklist claim", "run")
    run("evaluate run --split all --by group --out scored", "scored/cases.csv")
    run("predict run ../data --out predicted", "predicted/predictions.html")
    run("predict classifier ../data --single-file --out sent", "sent/predictions.html")
    run("explain classifier ../data --out explained", "explained")
    run(f"stream classifier {shlex.quote(str(videos[-1]))} --out streamed", "streamed")
    run(f"cv --model {model} {ON_DATA} --folds 2 --resamples 100 --out cv", "cv/cases.csv")
    run(f"compare --models a={model},b={model} {ON_DATA} --no-cost --resamples 100 --out compared", "compared/a")
    run("data pack ../data --out packed", "packed")
    run(f"train --model {model} {QUICK} --data packed --out from-shards", "from-shards/report.html")
    run(f"pretrain {TINY} train.workers=0 --data ../data --out pretrained", "pretrained/run.json")
    run("push run pushed", "pushed/README.md")
    if seed == 1:
        run("export classifier --out exported", "exported")
    if model == "unet":
        run(f"train --model unet {ON_DATA} train.unlabelled=true --out semi", "semi/report.html")
        run("annotate ../data --model run --out annotated", "annotated")
        for masks in ("annotated", "predicted"):
            run(f"data check {masks} --out check-{masks}", f"check-{masks}/check.html")
    for video in videos[6:8]:  # a file may fail, or be gone, after a run has begun
        damage(video, np.random.default_rng(seed), is_header_lost=False)
    run("evaluate run --split all --out later", "later")
    videos[5].rename(tmp_path / "away")
    run("data check ../data --out gone", "gone/check.html")
    assert search(Path(), patients) == {}
