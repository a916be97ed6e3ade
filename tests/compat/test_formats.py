"""Every format opens its earlier versions through their migrations, and names a later version as such."""

import json

import pytest
import torch

from medvid_core.errors import MedvidError
from medvid_core.io import checkpoint
from medvid_core.io import versions as formats
from medvid_core.runs import stored as stored_runs
from medvid_deploy.publish import bundle
from medvid_standard.shards import layout

# format → the module that holds its version, its file, and a reader that returns the version
READERS = {
    "checkpoint": (checkpoint, "models/unet.safetensors", lambda path: checkpoint.read(path)[1]["format"]),
    "run": (stored_runs, "interrupted", lambda path: stored_runs.StoredRun(path).record["format"]),
    "shards": (layout, "shards", lambda path: layout.read_header(str(path)).format),
    "published": (bundle, "pushed", lambda path: bundle.read_manifest(path, path).format),
}


def test_every_format_is_tested():
    """The first release had no folder of ``annotate`` and no format of settings, so these have tests of their own."""
    assert set(formats.MIGRATIONS) == {*READERS, "annotated", "settings"}


@pytest.mark.parametrize("name", READERS)
def test_an_earlier_version_is_migrated_step_by_step(name, stored, monkeypatch):
    module, place, read = READERS[name]
    today, steps = module.FORMAT, []
    monkeypatch.setattr(module, "FORMAT", today + 3)
    for step in (today + 2, today + 3, today, -1):  # today + 1 needs none
        monkeypatch.setitem(formats.MIGRATIONS[name], step, lambda header, tensors, step=step: steps.append(step))
    assert read(stored / place) == today + 3
    assert steps == [today, today + 2]


@pytest.mark.parametrize("name", READERS)
def test_a_later_version_is_refused(name, stored, monkeypatch):
    module, place, read = READERS[name]
    monkeypatch.setattr(module, "FORMAT", 0)
    with pytest.raises(
        MedvidError, match=r"later version of medvid: its format is \d+, and this version reads up to 0"
    ):
        read(stored / place)


def test_a_migration_changes_header_and_tensors(tmp_path, monkeypatch):
    def rename(header, tensors):
        header["kind"] = header.pop("type")
        tensors.update({f"net.{name}": tensors.pop(name) for name in list(tensors)})

    checkpoint.write(tmp_path / "file", {"a": torch.ones(1)}, {"type": "model"})
    monkeypatch.setitem(formats.MIGRATIONS["checkpoint"], checkpoint.FORMAT, rename)
    monkeypatch.setattr(checkpoint, "FORMAT", checkpoint.FORMAT + 1)
    tensors, header = checkpoint.read(tmp_path / "file")
    assert list(tensors) == ["net.a"]
    assert header == checkpoint.read_header(tmp_path / "file") == {"format": checkpoint.FORMAT, "kind": "model"}


def test_a_run_of_a_later_version_is_not_resumed(stored, refused):
    path = stored / "interrupted" / "run.json"
    path.write_text(json.dumps(json.loads(path.read_text("utf-8")) | {"format": 99}))
    message = refused("train", "--resume", "interrupted", "--data", "data/masks")
    assert message.startswith("interrupted was written by a later version of medvid: its format is 99")


def test_the_exported_script_refuses_a_later_version(stored, monkeypatch):
    from medvid_deploy.export import about, predict

    assert predict.FORMAT == about.FORMAT
    monkeypatch.setattr(predict, "FORMAT", 0)
    with pytest.raises(ValueError, match="exported by a later version of medvid"):
        predict.Model(stored / "onnx" / "model.onnx")
