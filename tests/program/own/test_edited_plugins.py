"""An edit of a plugin's preprocessor, network or metric gives no old result, whichever file holds the weights."""

import importlib
import json
import shutil
import sys
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import save_file

import medvid
from medvid.cohort.preparation import plan_preparation
from medvid.own.fingerprints.checking import find_changed_code
from medvid.own.fingerprints.model_files import fingerprint_model
from medvid.own.fingerprints.recording import fingerprint_code
from medvid.own.stored_fingerprints import model_fingerprints_differ
from medvid.settings.loss_terms import configure_terms, find_terms
from medvid.settings.run import ComponentConfig
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid.testing.installed import install
from medvid.testing.samples import make_walk
from medvid_core import plugins
from medvid_core.data.readers import read_stream
from medvid_core.errors import CheckpointError
from medvid_core.io import checkpoint
from medvid_core.io.tables import read_rows
from medvid_core.models.build import build_model, make_model_info
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import NoSettings, OutputSpec
from medvid_deploy.publish.card import PublisherStatement
from medvid_deploy.publish.pack import pack

MASK = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
QUICK = ["preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0", "evaluate.changed_cases=0"]

PLUGIN = """
from medvid_core import ClipSpec, MetricSpec, ModelSpec, PreprocessorSpec, Card, hookimpl

MEDVID_PLUGIN_API = (2, 4)

@hookimpl
def medvid_models():
    return [
        ModelSpec(
            name="lab-net",
            tasks=("segmentation",),
            build="lab_code:Network",
            clip=ClipSpec(streams=("video", "motion", "brightness")),
            recipe={"loss": "dice-ce", "preprocess": "lab-brightness"},
            presets={"tiny": {"clip.frames": 2, "clip.size": (32, 32), "train.batch_size": 2}},
            importers={"upstream": "lab_code:load"},
            card=Card(summary="A test."),
        )
    ]

@hookimpl
def medvid_metrics():
    return [MetricSpec(name="lab-area", tasks=("segmentation",), build="lab_code:Area", card=Card(summary="A test."))]

@hookimpl
def medvid_preprocessors():
    return [
        PreprocessorSpec(
            name="lab-brightness", requires=("video",), provides=("brightness",), prepare="lab_code:prepare"
        ),
        PreprocessorSpec(name="lab-difference", requires=("video",), provides=("difference",), run="lab_code:subtract"),
        PreprocessorSpec(name="lab-motion", requires=("difference",), provides=("motion",), run="lab_code:measure"),
    ]
"""

CODE = """
import torch
from medvid_core import Metric
from medvid_core.weights import ImportReport
from medvid_standard.prepare import Made, Stage, in_stages

class Network(torch.nn.Module):
    def __init__(self, config, outputs):
        super().__init__()
        self.name, self.level = outputs[0].name, torch.nn.Parameter(torch.zeros(()))

    def forward(self, batch):
        return {self.name: 2 * batch["video"][:, :, :1] + self.level}

class Area(Metric):
    def per_frame(self, frames):
        return {self.name: 0.8 * (frames.mask > 0).flatten(1).float().mean(1)}

def load(state, model):
    model.load_state_dict(state)
    return ImportReport(source="upstream", loaded=tuple(state))

def subtract(sample, config):
    return {**sample, "difference": sample["video"] - sample["video"].roll(1, 0)}

def measure(sample, config):
    return {**sample, "motion": sample["difference"].abs().mean(1, keepdim=True)}

def prepare(name, config, streams):
    def brightness(work):
        frames = (work.read([t])[0].mean(-1)[None] for t in range(work.case.frames))
        work.write("brightness", "mask", ((1.0 * frame).astype("uint8") for frame in frames))
        return Made()

    stage = Stage(name="brightness", provides=("brightness",), requires=("video",), run=brightness, details_of=())
    return in_stages(name, config, [stage], streams)
"""


def find_loss(name):
    return configure_terms(find_terms(registry(), name), {})


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Install the plugin, and return a function that replaces a text in its original code."""
    sources = {"lab_plugin.py": PLUGIN, "lab_code.py": CODE}
    site = install(tmp_path / "site", "medvid-lab", sources, {"lab": "lab_plugin"}, version="1.0+g12ab.d20260101")
    monkeypatch.syspath_prepend(site)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    plugins.registry.cache_clear()

    def replace_text(old="", new=""):
        assert old in CODE
        (site / "lab_code.py").write_text(CODE.replace(old, new))
        importlib.reload(importlib.import_module("lab_code"))

    yield replace_text
    plugins.registry.cache_clear()
    for module in ("lab_plugin", "lab_code"):
        sys.modules.pop(module, None)


def describe_model():
    return replace(make_model_info("lab-net", [MASK], "tiny", {}), preprocess={"name": "medvid-lab/lab-brightness"})


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("1.0 * frame", "0.95 * frame", "lab-brightness"),
        ("[0].mean(-1)", "[0][:, ::-1].mean(-1)", "lab-brightness"),
        (".abs()", ".square()", "lab-motion"),
        ("roll(1, 0)", "roll(-1, 0)", "lab-difference"),
        ("1.0 * frame", "frame / 2 * 2", None),
        ('sample["difference"].abs()', 'sample["difference"].square().sqrt()', None),
    ],
)
def test_an_edited_preprocessor_is_named_and_a_rewrite_is_none(edit, tmp_path, old, new, name):
    info = describe_model()
    record = {"format": 2, "fingerprints": fingerprint_code(info, find_loss("dice-ce"), [])}
    (tmp_path / StoredRun.RECORD).write_text(json.dumps(record))
    file = tmp_path / "saved.safetensors"
    medvid.save_model(build_model(info), file)
    edit(old, new)
    changes = find_changed_code(StoredRun(tmp_path))
    assert model_fingerprints_differ(checkpoint.read_header(file), fingerprint_model(build_model(info))) == bool(name)
    if name is None:
        assert not changes
        medvid.load_model(file)
    else:
        assert f"the preprocessor {name} computes something else" in map(str, changes)
        with pytest.raises(CheckpointError, match="the preprocessor lab-"):
            medvid.Predictor.load(file)


def test_the_cache_does_not_answer_for_an_edited_stage(edit, tmp_path):
    def prepare():
        preparation = plan_preparation(
            plugins.registry(), ComponentConfig("lab-brightness", NoSettings()), ["brightness"]
        )
        prepared = preparation.prepare([make_walk()], str(tmp_path / "cache"), create_accelerator(), Progress(False))
        return prepared.record["computed"], read_stream(prepared.cases["walk"].streams["brightness"], [0]).max()

    computed, brightest = prepare()
    assert computed == 1
    edit("1.0 * frame", "frame / 2 * 2")
    assert prepare() == (0, brightest)
    edit("1.0 * frame", "0.5 * frame")
    assert prepare() == (1, pytest.approx(brightest / 2))


def test_imported_and_published_weights_are_refused_by_an_edited_network(edit, tmp_path, request):
    save_file({"level": torch.ones(())}, tmp_path / "upstream.safetensors")
    imported = tmp_path / "imported.safetensors"
    words = ["import", tmp_path / "upstream.safetensors", "--model", "lab-net", "--preset", "tiny", "--out", imported]
    request.getfixturevalue("medvid")(*words)
    folders = tmp_path / "published", tmp_path / "again"
    for folder in folders:
        folder.mkdir()
        pack(imported, folder, PublisherStatement(), [], {})
    published = folders[0] / StoredRun.MODEL
    assert published.read_bytes() == (folders[1] / StoredRun.MODEL).read_bytes()
    header = json.dumps(checkpoint.read_header(published))
    assert "d20260101" not in header
    assert "accelerators" not in header
    for file in (imported, published):
        edit("2 * batch", "1 * 2 * batch")
        medvid.load_model(file)
        edit("2 * batch", "3 * batch")
        with pytest.raises(CheckpointError, match="network lab-net computes something else"):
            medvid.load_model(file)
        edit(".abs()", ".square()")
        with pytest.raises(CheckpointError, match="preprocessor lab-motion computes something else"):
            medvid.load_model(file)


def write_videos(root, seed):
    random = np.random.default_rng(seed)
    mask = np.zeros((32, 32), np.uint8)
    mask[8:20, 8:20] = 255
    lines = ["case_id,file,mask,group_id"]
    for name in (f"v{seed}{number}" for number in range(6)):
        for folder, pixels in (("frames", mask // 2 + random.integers(0, 99, mask.shape, np.uint8)), ("masks", mask)):
            (root / folder / name).mkdir(parents=True)
            for frame in range(2):
                Image.fromarray(np.roll(pixels, frame, 1)).save(root / folder / name / f"{frame}.png")
        lines.append(f"{name},frames/{name},masks/{name},patient-{name}")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


@pytest.mark.slow
def test_a_run_is_refused_after_an_edit_of_its_preprocessor_in_every_use(edit, tmp_path):
    data = write_videos(tmp_path / "data", 0)

    def compare():
        return medvid.compare(["lab-net"], data, [*QUICK, f"cache={tmp_path / 'cache'}"], out=tmp_path / "out")

    compare()
    run = StoredRun(tmp_path / "out" / "lab-net" / "seed0")
    written = run.model_file.stat().st_mtime_ns
    compare()
    assert run.model_file.stat().st_mtime_ns == written
    edit("1.0 * frame", "0.5 * frame")
    uses = [
        compare,
        lambda: medvid.train(resume=run),
        lambda: medvid.evaluate(run),
        lambda: medvid.Predictor.load(shutil.copy(run.model_file, tmp_path)),
    ]
    for use in uses:
        with pytest.raises(medvid.MedvidError, match="preprocessor lab-brightness computes something else"):
            use()


@pytest.mark.slow
def test_test_data_are_scored_again_with_an_edited_metric(edit, tmp_path, request, capsys):
    data, other = write_videos(tmp_path / "data", 0), write_videos(tmp_path / "other", 1)
    out = tmp_path / "out"
    words = ["compare", "--models", "unet", "--data", data, "--test-data", other, "--out", out, "--no-cost", *QUICK]
    words += ["--resamples", 100, "--test-setting", "metrics=[dice,lab-area]", "metrics=[dice]"]

    def compare():
        """Return whether the evaluation is reused, and the area in the table."""
        request.getfixturevalue("medvid")(*words)
        row, *_ = read_rows(out / "test-data" / "comparison.csv")
        return "reusing  1 of 1 evaluation" in capsys.readouterr().err, float(row["lab-area"])

    area = 12 * 12 / 32**2
    assert compare() == (False, pytest.approx(0.8 * area, abs=1e-4))
    model_file = StoredRun(out / "unet" / "seed0").model_file
    written = model_file.stat().st_mtime_ns
    edit("0.8 *", "2 * 0.4 *")
    assert compare() == (True, pytest.approx(0.8 * area, abs=1e-4))
    edit("0.8 *", "0.4 *")
    assert compare() == (False, pytest.approx(0.4 * area, abs=1e-4))
    assert len(list(out.glob("test-data/*/cases.csv"))) == 2
    assert model_file.stat().st_mtime_ns == written
