"""The home page's walk-through runs at a tiny size, and every Python block of the manual runs on what it leaves."""

import ast
import contextlib
import importlib
import re
import shlex
import shutil
from pathlib import Path

import av
import numpy as np
import pytest
import torch
from PIL import Image

from medvid_core import OutputSpec, create_model, save_model
from medvid_core.io.tables import read_rows

TINY = ["preset=tiny", "train.max_steps=1", "evaluate.overlays=1"]
SMALL_PHANTOM = ["dataset.cases=5", "dataset.frames=3", "dataset.size=[48,48]"]
RELEASED_WITH_PYTHON = [
    "docs/how-to/change-a-model.md",
    "docs/how-to/deploy.md",
    "docs/how-to/predict.md",
    "docs/how-to/preprocess.md",
    "docs/python.md",
    "docs/reference/scan.md",
    "docs/write-a-plugin.md",
    "plugins/scan/README.md",
]


def write_clips(root: Path, patients: int, seed: int) -> None:
    """Write the layout that the home page shows: a manifest whose first row is a video, and the others frames."""
    rng = np.random.default_rng(seed)
    mask, rows = np.pad(np.full((16, 32), 255, np.uint8), 8), ["file,mask,group_id"]
    for patient, name in enumerate("abcde"[:patients], 1):
        file = f"videos/{name}.mp4" if patient == 1 else f"frames/{name}"
        rows.append(f"{file},masks/{name},patient{10 * seed + patient}")
        (root / "masks" / name).mkdir(parents=True)
        for number in range(3):
            Image.fromarray(mask).save(root / f"masks/{name}/{number:04d}.png")
        if patient == 1:
            (root / "videos").mkdir()
            write_video(root / file, frames=3, seed=seed)
            continue
        (root / file).mkdir(parents=True)
        for number in range(3):
            picture = mask // 2 + rng.integers(0, 99, mask.shape, np.uint8)
            Image.fromarray(picture).save(root / file / f"{number:04d}.jpg")
    (root / "manifest.csv").write_text("\n".join(rows), "utf-8")


def write_video(path: Path, frames: int = 4, rate: int = 25, seed: int = 0) -> None:
    with av.open(str(path), "w") as container:
        stream = container.add_stream("mpeg4", rate=rate, width=48, height=32)
        for frame in np.random.default_rng(seed).integers(0, 255, (frames, 32, 48, 3), np.uint8):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb24")))
        container.mux(stream.encode())


@pytest.fixture(scope="module")
def walked(docs, medvid, tmp_path_factory) -> Path:
    """The folder of a user who has typed the commands of the home page."""
    folder = tmp_path_factory.mktemp("home")
    write_clips(folder / "my_data", patients=5, seed=0)
    write_clips(folder / "other_data", patients=2, seed=1)
    write_video(folder / "video.mp4")
    commands = "".join(docs.text("docs/index.md").blocks("bash")).splitlines()
    assert commands
    with contextlib.chdir(folder):
        for line in commands:
            program, *words = shlex.split(line, comments=True)
            assert program == "medvid-run"
            if "--model" in words:
                words += TINY if "--data" in words else TINY + SMALL_PHANTOM
            medvid(*words)
    return folder


@pytest.fixture(scope="module")
def classifier(tmp_path_factory) -> Path:
    """A model that can stream and be explained, which examples call RUN."""
    folder = tmp_path_factory.mktemp("classifier")
    output = OutputSpec(name="label", task="classification", classes=("normal", "abnormal"))
    save_model(create_model("cnn-mamba", outputs=[output], preset="tiny"), folder / "model.safetensors")
    return folder


@pytest.fixture
def run_blocks(walked, classifier, tmp_path, monkeypatch):
    """Run the Python blocks of a file in order, as one script, and return its names."""

    def run(text) -> dict:
        monkeypatch.chdir(tmp_path)
        shutil.copytree(walked, tmp_path, dirs_exist_ok=True)
        shutil.copytree(classifier, "RUN")
        shutil.copy("video.mp4", "clip.mp4")
        names = {"__name__": "example"}
        for number, block in enumerate(text.blocks("python"), 1):
            if not block.startswith("# medvid_pulse/"):  # test_write_a_plugin.py installs and runs these
                exec(compile(block, f"{text.path}, Python block {number}", "exec"), names)
        return names

    return run


@pytest.mark.slow
def test_the_walk_through_writes_what_the_home_page_says(docs, walked):
    run, listing = walked / "runs/first", docs.text("docs/index.md").blocks("text")[0]
    listed = [list(run.glob(line.split()[0])) for line in listing.splitlines()]
    assert all(listed)
    assert {path for paths in listed for path in paths} == set(run.glob("[!.]*"))
    assert (walked / "masks/video/overlay.webm").is_file()
    assert [Image.open(path).size for path in (walked / "masks/video/masks").iterdir()] == [(48, 32)] * 4
    (table,) = (walked / "runs/mine").glob("evaluation-*/cases.csv")
    assert [row["case_id"] for row in read_rows(table)] == ["videos/a", "frames/b"]


def test_the_readme_and_the_home_page_teach_the_same_layout(docs, tmp_path):
    write_clips(tmp_path, patients=2, seed=0)
    for page in ("README.md", "docs/index.md"):
        assert docs.text(page).blocks("text")[-1].strip() == (tmp_path / "manifest.csv").read_text("utf-8")


def test_the_table_of_phases_passes_the_check(docs, medvid, tmp_path, monkeypatch, capsys):
    page = docs.text("docs/how-to/phases.md")
    monkeypatch.chdir(tmp_path)
    table = Path("operations/phases.csv")
    table.parent.mkdir()
    table.write_text(page.blocks("text")[0], "utf-8")
    write_video(table.parent / "op1.mp4", frames=160, rate=1)
    write_video(table.parent / "op2.mp4", frames=170, rate=1, seed=1)

    medvid(*page.blocks("bash")[0].splitlines()[0].split()[1:])

    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    seconds = {words[1]: int(words[-1]) for words in lines if words[:1] == ["frame_label"]}
    assert seconds == {"preparation": 40 + 55, "dissection": 95 + 95, "closure": 25 + 20}
    assert Path("check/check.html").is_file()


@pytest.mark.slow
def test_python_blocks_run(text_with_python, run_blocks):
    assert len(run_blocks(text_with_python)) > 2  # more than __name__ and __builtins__


@pytest.mark.slow
@pytest.mark.parametrize("page", RELEASED_WITH_PYTHON)
def test_python_blocks_of_the_released_manual_run(page, released, run_blocks):
    assert len(run_blocks(released.text(page))) > 2


def test_every_released_page_with_python_is_run(released):
    pages = [path.relative_to(released.root).as_posix() for path in released.root.rglob("*.md")]
    assert sorted(page for page in pages if released.text(page).blocks("python")) == sorted(RELEASED_WITH_PYTHON)


def test_what_the_released_guides_and_their_plugins_import_exists(released):
    """This also reaches imports inside functions that no example calls."""
    sources = [path.read_text("utf-8") for path in released.root.rglob("*.py")]
    sources += [block for page in RELEASED_WITH_PYTHON for block in released.text(page).blocks("python")]
    nodes = [node for source in sources for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)]
    ours = [node for node in nodes if re.match(r"medvid(_core|_standard|_scan)?\b", node.module or "")]
    assert len(ours) > 20
    for node in ours:
        exec(ast.unparse(node), {})


def test_the_names_of_the_released_python_reference_exist(released):
    pages = [released.text(f"docs/{page}.md").whole for page in ("python", "reference/python-api")]
    names = {name for page in pages for name in re.findall(r"(?<![\w/.])medvid\.(\w+)\(", page)}
    assert {"train", "cross_validate"} <= names
    assert [name for name in names if not hasattr(importlib.import_module("medvid"), name)] == []


def test_the_importer_of_the_plugin_guide_works(docs):
    (source,) = [block for block in docs.text("docs/write-a-plugin.md").blocks("python") if "load_strictly" in block]
    names = {}
    exec(source, names)
    network = torch.nn.ModuleDict({"encoder": torch.nn.Linear(3, 4), "head": torch.nn.Linear(4, 1)})
    state = {f"backbone.{key}": value for key, value in network.state_dict().items() if not key.startswith("head.")}
    assert len(names["load"]({**state, "fc.bias": torch.zeros(1000)}, network).loaded) == 2
