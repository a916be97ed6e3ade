"""No identifier of the synthetic export reaches any output of any command."""

import base64
import gzip
import hashlib
import importlib.util
import inspect
import io
import os
import re
import shlex
import shutil
import tarfile
import tempfile
import traceback
from dataclasses import replace
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image, ImageSequence
from pydicom import dcmread
from pydicom.misc import is_dicom
from safetensors.numpy import load_file

from medvid import open_dataset
from medvid.cli.main import main
from medvid.cli.parser import find_commands
from medvid.cohort.pseudonymisation import pseudonymise_id
from medvid.cohort.pseudonyms import get_key_path
from medvid.evaluation.findings import Finding
from medvid.media import text as text_search
from medvid_core import load_model
from medvid_core.data.cases import Source
from medvid_core.data.readers import read_images
from medvid_core.io.tables import read_rows, write_rows
from medvid_deploy.serve.clips import UploadedClip
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.service import InferenceService
from medvid_standard.datasets.layouts import unlabelled
from medvid_standard.formats import dicom, stored
from medvid_standard.formats.marks import BurnedInMarks
from medvid_standard.prepare.stages import Made, Stage

cv2 = pytest.importorskip("cv2")

NAMED = "export/PT000000/ST000001/SE000000/IM000000"
"""The cine with FAKE ANNA in its top left corner."""

TINY = "preset=tiny train.max_steps=1 split.val=0"
CNN = f"--model cnn --data lists/manifest.csv {TINY}"
TRACKED = "train.trackers=[tensorboard]" if importlib.util.find_spec("tensorboard") else ""
GAIT = "--model cnn preset=tiny preprocess=gait"
COLLECT = "data collect ../export --labels ../labels.csv --workers 1 --out lists/manifest.csv"

PICTURES = {
    "data check lists/manifest.csv --out check": 0,
    f"train {CNN} {TRACKED} --out cnn": 0,
    "evaluate cnn --split all --out scored": 0,
    f"train --model unet --data ../masks.csv {TINY} --out unet": 0,
    f"predict unet ../{NAMED} --out masks": 0,
    f"explain cnn ../{NAMED} --out explained": 0,
    f"preprocess {GAIT} --data ../export": 0,
    "data pack lists/manifest.csv --out packed": 0,
}
"""Commands that show the named cine, with their exit codes."""

OTHERS = {
    "train --resume cnn": 0,
    f"train {GAIT} --data lists/manifest.csv {TINY} evaluate.changed_cases=1 evaluate.overlays=0 --out prepared": 0,
    "train --model cnn --data ../export": 2,
    "data check ../export": 1,
    "report cnn": 0,
    "data pack ../export --out packed-export": 1,
    f"train --model cnn --data packed {TINY} evaluate.overlays=0 --out from-shards": 0,
    f"train {CNN} split.val=0.3 split.test=0 evaluate.overlays=0 --out validated": 0,
    "calibrate validated": 0,
    "push validated/calibrated.safetensors pushed": 0,
    "push cnn hf://lab/heart --evaluation scored --dry-run": 0,
    "pull pushed --out pulled": 0,
    "export validated/calibrated.safetensors --out onnx": 0,
    "cardiobench scored EchoNet-Dynamic/EF --column p/label/a": 0,
    "report cnn --checklist claim": 0,
    "report cnn --checklist tripod": 0,
    "predict cnn lists/manifest.csv --out studies": 0,
    "predict unet ../export --out everything": 2,  # some files are no cines
    "predict cnn ../export/Later/FAKE_CLARA.dcm --out one": 0,
    "predict unet lists/manifest.csv --format dicom --out pacs": 0,
    "predict unet ../export/Later --format dicom-labelmap --out pacs-later": 2,
    "stream cnn ../export/Later/FAKE_CLARA.dcm --out streamed": 0,
    f"train --model probe --data lists/manifest.csv {TINY} model.tuning=frozen clip.fan_crop=auto --out probe": 0,
    "features --model probe --data lists/manifest.csv preset=tiny train.max_steps=1 model.tuning=frozen split.val=0": 0,
    "compare cnn probe --no-cost --resamples 100 --out compared": 0,
    f"cv {CNN} --folds 3 --resamples 100 evaluate.overlays=0 --out cv": 0,
    f"pretrain --data ../export {TINY} --out pretrained": 0,
}

EXEMPT = {
    "serve": "needs a server and a browser; what its page shows is searched, see write_page",
    "annotate": "needs the weights of SAM 2; its own tests search what it writes for a DICOM cine",
    "plugins": "lists what is installed; takes no data",
    "doctor": "tests the scan kernels on random numbers",
    "import": "converts weights; takes no data",
    "board": "runs compare on phantoms and public data sets; no question takes a hospital's export",
}


@pytest.fixture(scope="module")
def quick_reports():
    """Whole reports are searched."""


def test_every_command_is_run_or_exempt():
    lines = [COLLECT, *PICTURES, *OTHERS]
    ran = {max((name for name in find_commands() if line.startswith(f"{name} ")), key=len) for line in lines}
    assert sorted([*ran, *EXEMPT]) == sorted(find_commands())


def identifiers(export: Path) -> set[str]:
    """Every name, id, date, time and UID of the export as a program might write it, plain hashes, and the key."""
    found = set()
    for path in (path for path in export.rglob("*") if path.is_file() and is_dicom(path)):
        for element in dcmread(path, stop_before_pixels=True).iterall():
            value = str(element.value or "") if element.VR != "SQ" else ""
            if value and ("FAKE" in value or element.VR in ("PN", "DA", "TM") or "InstanceUID" in element.keyword):
                found |= {value, *(hashlib.new(h, value.encode()).hexdigest()[:12] for h in ("md5", "sha1", "sha256"))}
            if value and element.VR == "DA":
                year, month, day = value[:4], value[4:6], value[6:]
                found |= {f"{year}-{month}-{day}", f"{day}.{month}.{year}", f"{month}/{day}/{year}"}
    return {*found, "FAKE", "ANNA", "BERT", "CLARA", get_key_path().read_text("utf-8").strip()}


EMBEDDED = re.compile(rb"data:(\w+)/[\w+]+;base64,([A-Za-z0-9+/=\s]+)")


class Search:
    """Finds identifiers in text, and the burned-in name in pictures of any size."""

    def __init__(self, root: Path):
        self.words = {word.lower().encode() for word in identifiers(root / "export")}
        corner = dicom.read_as_recorded(str(root / NAMED), [0])[0, 1:25, 1:33, 0]
        self.lines, self.pictures = (corner[:12], corner[12:]), 0  # a caption may cover one

    def in_text(self, content: bytes) -> list[str]:
        text, found = EMBEDDED.sub(b"", content).lower(), []
        for word in (word for word in self.words if word in text):
            # short ones occur by chance: digits within longer numbers, letters within words and weights
            edge = rb"(?<![\da-f.])%b(?![\da-f])" if word.isdigit() else rb"(?<![a-z\x80-\xff])%b(?![a-z\x80-\xff])"
            if len(word) > 8 or re.search(edge % re.escape(word), text):
                found.append(word.decode())
        return found

    def in_picture(self, image: Image.Image) -> bool:
        grey = np.asarray(image.convert("L"))
        self.pictures += 1
        scales = [(scale, scale) for scale in 1.06 ** np.arange(-6, 30)]
        wide = image.width / 128  # the page's video holds two pictures, one above the other
        for across, down in [(wide, image.height / 96), (wide, wide), *scales]:
            size = round(image.width / across), round(image.height / down)
            if size[0] >= 96 and size[1] >= 72:
                small = cv2.resize(grey, size, interpolation=cv2.INTER_AREA)
                if any(cv2.matchTemplate(small, line, cv2.TM_CCOEFF_NORMED).max() > 0.7 for line in self.lines):
                    return True
        return False

    def in_folder(self, folder: Path) -> dict[str, list[str]]:
        found = {}
        for path in sorted(folder.rglob("*")):
            name, content = path.relative_to(folder).as_posix(), path.read_bytes() if path.is_file() else b""
            hits = self.in_text(name.encode())
            content = gzip.decompress(content) if path.suffix == ".gz" else content
            if path.name in ("manifest.csv", "files.csv", "paths.csv"):  # the user's own: only paths are exempt
                cells = (cell for row in read_rows(path) for cell in row.values())
                content = re.sub(r"Copy of FAKE ANNA|FAKE_CLARA\.dcm", "", "\n".join(cells)).encode()
            if not (name.startswith("pacs") and content[128:132] == b"DICM"):
                hits += self.in_text(content)
            if any(map(self.in_picture, prepared(path) if path.suffix == ".frames" else pictures(content))):
                hits.append("burned in")
            if hits:
                found[name] = hits
        return found


def prepared(path: Path):
    """Return the first frame of a prepared video."""
    return map(Image.fromarray, stored.read_stored(Source(reader=stored.READER, paths=(str(path),)), [0]))


def whole_frames(work) -> Made:
    work.write("video", "image", work.read(range(work.case.frames)).transpose(0, 3, 1, 2))
    return Made()


def pictures(content: bytes):
    """Yield the pictures in a file, whatever its name; of a video, every eighth frame."""
    if content.startswith((b"\x89PNG", b"\xff\xd8\xff", b"GIF8")) or content[8:12] == b"WEBP":
        yield from ImageSequence.all_frames(Image.open(io.BytesIO(content)))[::8]
    elif content.startswith((b"\x1aE\xdf\xa3", b"RIFF")) or content[4:8] == b"ftyp":
        with av.open(io.BytesIO(content)) as video:
            yield from [frame.to_image() for frame in video.decode(video=0)][::8]
    elif content[257:262] == b"ustar":
        with tarfile.open(fileobj=io.BytesIO(content)) as tar:
            for member in (member for member in tar if ".000000." in member.name):
                yield from pictures(tar.extractfile(member).read())
    elif content[128:132] == b"DICM":
        if (dataset := dcmread(io.BytesIO(content))).get("SamplesPerPixel") == 3:
            yield from map(Image.fromarray, dataset.pixel_array[::8])
    else:
        for _, inside in EMBEDDED.findall(content):
            yield from pictures(base64.b64decode(inside))


def add_cache(line: str) -> str:
    """Choose a cache for the commands that would otherwise keep decoded frames in the temporary folder."""
    takes_one = line.startswith(("train", "evaluate", "cv", "pretrain")) and "--resume" not in line
    return f"{line} cache=cache/chosen" if takes_one and " cache=" not in line else line


@pytest.fixture
def temporary_users(monkeypatch):
    """The functions of medvid that ask for the system's temporary folder, with the helpers between left out."""
    users, find = set(), tempfile.gettempdir
    helpers = ("tempfile", "contextlib", "medvid_core.io.files", "medvid.system.private")

    def record():
        frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe().f_back))
        user = next(frame for frame in frames if frame.f_globals["__name__"] not in helpers)
        users.add(f"{user.f_globals['__name__']}.{user.f_code.co_name}")
        return find()

    monkeypatch.setattr(tempfile, "gettempdir", record)
    return lambda: {user for user in users if user.startswith("medvid")}


@pytest.fixture
def run(hospital, tmp_path, monkeypatch, capfd):
    """Collect the export; return what runs commands in a folder that also gets all caches and ``terminal.log``."""

    wrong = []

    def run(lines: dict[str, int]) -> None:
        for line, expected in lines.items():
            code = 0
            try:
                main(shlex.split(add_cache(line)))
            except SystemExit as stop:
                code = stop.code
            said = "".join(capfd.readouterr())
            if code != expected:
                wrong.append(f"{line}: exit code {code}\n{said[-600:]}")
            with open("terminal.log", "a", encoding="utf-8") as log:
                log.write(said)

    shutil.copytree(hospital / "export", tmp_path / "export")
    labels = [{"accession": f"FAKE-ACC-{k}", "name": "FAKE", "label": label} for k, label in enumerate("abab", 1)]
    write_rows(tmp_path / "labels.csv", labels)
    (tmp_path / "out" / "lists").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "out")
    monkeypatch.setenv("XDG_CACHE_HOME", os.path.abspath("cache"))
    monkeypatch.setattr(Finding, "has_enough_patients", True)  # the export has three patients, and nobody who walks
    stage = Stage(name="whole", provides=("video",), requires=("video",), run=whole_frames)
    monkeypatch.setattr("medvid_two_stream.preprocess.stages.list_steps", lambda config: [stage])
    run({COLLECT: 0})
    annotate(tmp_path)
    yield run
    assert not wrong, "\n".join(wrong)


def annotate(root: Path) -> None:
    """Write the manifest again with masks; the named patient is tested, so that the report shows her."""
    (root / "drawn").mkdir()
    for frame in range(10):
        Image.fromarray(np.pad(np.full((16, 48), 255, np.uint8), 40)).save(root / "drawn" / f"{frame}.png")
    rows = list(read_rows(Path("lists/manifest.csv")))
    for row in rows:
        split = "test" if "PT000000" in row["file"] else "train"
        row.update(file=os.path.abspath(Path("lists", row["file"])), mask="drawn", split=split)
    write_rows(root / "masks.csv", rows)


def write_page(root: Path) -> None:
    """Write what the page of ``serve`` shows of the named cine."""
    Path("page").mkdir()
    shown = InferenceService(load_model("unet"), Path("page"), Limits()).answer(
        UploadedClip("clip", (root / NAMED).read_bytes())
    )
    Path("page/result.html").write_text(shown, "utf-8")


@pytest.mark.slow
def test_no_output_identifies_anyone_and_no_picture_leaves_the_cache(temporary_users, run, tmp_path, caplog, recwarn):
    run(PICTURES | OTHERS)
    assert '"changes"' in Path("prepared/run.json").read_text("utf-8")
    assert temporary_users() == {"medvid_deploy.publish.push.run"}  # it holds only what is to be published
    write_page(tmp_path)
    clara = tmp_path / "export/Later/FAKE_CLARA.dcm"
    search = Search(tmp_path)
    clara.write_bytes(clara.read_bytes()[:-999])
    run({f"train {CNN} evaluate.overlays=0 --out damaged": 0, "predict cnn lists/manifest.csv --out studies2": 2})
    clara.unlink()
    run({"data check lists/manifest.csv --out gone": 1, "evaluate cnn --out gone2": 2})
    Path("python.log").write_text("\n".join([caplog.text, *(str(each.message) for each in recwarn)]), "utf-8")
    assert search.in_folder(Path()) == {}
    assert "outside the sector are blacked out" in Path("cnn/run.json").read_text("utf-8")
    files = sum(path.is_file() for path in Path().rglob("*"))
    print(f"{len(search.words)} identifiers: none in {files} files and {search.pictures} pictures")


@pytest.mark.exhaustive
@pytest.mark.slow
def test_control_without_the_protection_leaks_are_found(run, tmp_path, monkeypatch):
    bare = hashlib.sha256(b"FAKE-0001").hexdigest()
    monkeypatch.setattr(BurnedInMarks, "black_out", lambda self, images: images)
    monkeypatch.setattr(text_search, "_find_in_video", lambda *arguments: text_search.BurnedInText())
    monkeypatch.setattr(unlabelled, "pseudonym", lambda domain, text: text)
    run(PICTURES | {"predict cnn ../export/Later --out later": 2})
    write_page(tmp_path)
    Path("planted.csv").write_text(f"{bare},1901-01-02,20010506,1.2.826.0.1.3680043.8.498.7777.4")
    found = Search(tmp_path).in_folder(Path())
    shown = {(name.split("/")[0], Path(name).suffix) for name, hits in found.items() if "burned in" in hits}
    assert shown >= {
        ("cache", ".frames"),
        ("check", ".html"),
        ("packed", ".tar"),
        ("scored", ".html"),
        ("page", ".html"),
        ("unet", ".html"),
        ("masks", ".webm"),
        ("explained", ".webm"),
    }
    assert "clara" in found["later/predictions.csv"]
    assert any(Path(name).is_dir() for name in found)
    assert len(found["planted.csv"]) == 4


@pytest.mark.exhaustive
@pytest.mark.slow
def test_ids_that_name_a_patient_are_packed_as_pseudonyms(run, tmp_path):
    rows = [{**row, "group_id": "FAKE-0001", "split": ""} for row in read_rows(tmp_path / "masks.csv")]
    write_rows(tmp_path / "named.csv", rows)
    run({"data pack ../named.csv --out packed": 0})
    index = open_dataset("packed")
    assert {case.group_id for case in index.cases} == {pseudonymise_id("FAKE-0001")}
    with pytest.warns(UserWarning, match="burned-in text blacked out"):
        read_images(replace(index.cases[0].streams["video"], as_recorded=True), [0])


@pytest.mark.exhaustive
@pytest.mark.slow
def test_cached_features_do_not_depend_on_the_name(run, tmp_path):
    """They cannot be searched, so they are made again from the same cine without its text."""

    def features(name: str, setting: str = "") -> list[bytes]:
        probe = f"--model probe --data ../masks.csv {TINY} model.tuning=frozen evaluate.overlays=0"
        run({f"train {probe} {setting} cache={name} --out {name}-run": 0})
        return sorted(load_file(path)["features"].tobytes() for path in Path(name).rglob("*.safetensors"))

    named, control = features("named"), features("control", "clip.black_out=false")
    shutil.copytree("control", "stale")  # as from before the black-out
    assert features("stale") == sorted(named + control)
    dataset = dcmread(tmp_path / NAMED)
    pixels = dataset.pixel_array.copy()
    pixels[:, :25, :33] = 0
    dataset.PixelData = pixels.tobytes()
    dataset.save_as(tmp_path / NAMED)
    assert named
    assert features("nameless") == named
    assert control != named
