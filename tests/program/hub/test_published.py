"""Weights by name: asked for, downloaded, checked and remembered; and files known by their keys."""

import io
import json
import shutil
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from medvid.hub.download import explain_manual_download
from medvid.hub.published import find_weights
from medvid_core import Card, CheckpointError, ConfigError, ModelSpec, OutputSpec, Weights, create_model, load_model
from medvid_core.io.files import sha256
from medvid_core.models.build import get_model_spec
from medvid_core.models.saving import save_model
from medvid_core.weights import MisfitError, get_download_folder, load_strictly


@pytest.fixture
def theirs(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    file = tmp_path / "theirs.pt"
    torch.save({"model": {"w": torch.ones(3, 500)}}, file)
    return Weights(
        name="theirs", source="s", file=file.name, url=file.as_uri(), megabytes=1, sha256=sha256(file), terms="Mine"
    )


def found(given, *weights, source=None):
    return find_weights([ModelSpec(name="m", tasks=(), build="", card=Card(weights=weights))], Path(given), source)


def test_a_small_free_file_is_downloaded_once(theirs, tmp_path, capsys):
    path = found("theirs", theirs).fetch()
    assert f"{path} (checksum verified)" in capsys.readouterr().err
    (tmp_path / "theirs.pt").unlink()
    assert found("theirs", theirs).fetch() == path
    path.write_bytes(b"other")
    with pytest.raises(CheckpointError, match="checksum is wrong"):
        found("theirs", theirs).fetch()


@pytest.mark.parametrize("change", [{"megabytes": 121}, {"megabytes": 0}, {"restricted": True}])
def test_others_need_consent(theirs, change, monkeypatch, capsys):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    wanted = found("theirs", replace(theirs, **change))
    for stdin in (io.StringIO("y\n"), Terminal("\n")):
        monkeypatch.setattr("sys.stdin", stdin)
        with pytest.raises(CheckpointError, match="add --yes"):
            wanted.fetch()
    assert "terms: Mine" in capsys.readouterr().err
    wanted.fetch(agreed=True).unlink()
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert wanted.fetch().is_file()


@pytest.mark.parametrize("fault", ["offline", "checksum", "cut off"])
def test_a_failed_download_leaves_nothing_and_says_which_file_to_put_where(theirs, fault, tmp_path):
    file = tmp_path / "theirs.pt"
    content = file.read_bytes()
    file.write_bytes(content[:3000])
    change = {"offline": {"url": f"{theirs.url}.gone"}, "checksum": {}, "cut off": {"sha256": ""}}[fault]
    wanted = found("theirs", replace(theirs, **change))
    with pytest.raises(CheckpointError) as refusal:
        wanted.fetch()
    assert f"save it as {wanted.path}" in str(refusal.value)
    assert [path.name for path in get_download_folder().iterdir()] == [".theirs.pt.lock"]
    wanted.path.write_bytes(content)
    assert wanted.fetch() == wanted.path


def test_a_file_is_taken_from_an_archive(theirs, tmp_path):
    with zipfile.ZipFile(tmp_path / "all.zip", "w") as archive:
        archive.write(tmp_path / "theirs.pt", "data/weights/theirs.pt")
    path = found("theirs", replace(theirs, url=(tmp_path / "all.zip").as_uri())).fetch()
    assert set(get_download_folder().iterdir()) == {path, path.with_name(".theirs.pt.lock")}


def test_keys_then_the_file_name_then_the_user_decide(theirs, tmp_path):
    file, ours = tmp_path / "theirs.pt", replace(theirs, keys={"w": (3,), "b": None})
    wider, twin = replace(ours, name="wider", keys={"w": (4,)}), replace(ours, name="twin", file="twin.pt")
    assert found(file, wider).source is None
    assert found(file, twin, wider, ours).description == ours
    file = file.rename(tmp_path / "theirs-08c60483.pt")
    assert found(file, twin, ours).description == ours
    file = file.rename(tmp_path / "theirs-echo.pt")
    assert "(--source twin)" in found(file, twin, ours).description.terms  # they need the same, so the run goes on
    twin = replace(twin, settings={"clip.mean": (0.5,)})
    with pytest.raises(ConfigError, match="--source twin"):
        found(file, twin, ours)
    assert found(file, twin, ours, source="twin").description == twin


@pytest.mark.parametrize(("name", "checksum"), [("theirs.pt", "0" * 64), ("tuned.pt", "")])
def test_keys_alone_do_not_tell_origin_or_terms(theirs, name, checksum, tmp_path):
    ours = replace(theirs, keys={"w": (3,)}, sha256=checksum, trained_on="cats")
    listed = found((tmp_path / "theirs.pt").rename(tmp_path / name), ours).description
    assert (listed.name, listed.trained_on) == (f"{name}, with the keys of theirs", "")
    assert listed.terms.startswith("unknown")


@pytest.mark.slow
def test_terms_are_shown_and_stay_with_all_that_is_made_from_the_weights(theirs, medvid, refused, tmp_path, capsys):
    words = ("--model", "probe", "dataset.patients=8", "dataset.size=[32,32]", "train.max_steps=1", f"cache={tmp_path}")
    words += ("preset=tiny", "evaluate.overlays=0")
    assert "Did you mean 'videomae-tiny'?" in refused(*words, "--weights", "videomae-tini")
    output = OutputSpec(name="error", task="reconstruction", classes=("error",))
    network = create_model("masked-autoencoder", outputs=[output], preset="tiny").encoder.network
    get_download_folder().mkdir(parents=True)
    save_file(network.state_dict(), get_download_folder() / "videomae-tiny.safetensors")
    medvid(*words, "--weights", "videomae-tiny", "--out", tmp_path / "first")
    assert "terms    your own" in "".join(capsys.readouterr())
    medvid("train", "--resume", tmp_path / "first")
    medvid(*words, "--weights", tmp_path / "first/model.safetensors", "--out", tmp_path / "second")
    assert json.loads((tmp_path / "second/run.json").read_text("utf-8"))["weights"]["terms"] == "your own"
    assert load_model(tmp_path / "second").medvid.weights["name"] == "videomae-tiny"


def test_a_misfit_leads_with_the_remedy_and_keeps_the_whole_report():
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(200)))
    state = {f"{number}.weight": torch.ones(3, 3) for number in range(100, 300)}
    with pytest.raises(MisfitError) as refusal:
        load_strictly(model, state, source="theirs", dead={}, hint="Set model.width=3.")
    assert str(refusal.value).splitlines()[:3] == [
        "The weights (theirs) do not fit the model. Set model.width=3.",
        "  missing from the file: 0.weight, 0.bias, 1.weight and 297 more",
        "  unexpected in the file: 200.weight, 201.weight, 202.weight and 97 more",
    ]
    assert str(refusal.value).endswith(
        "102.weight: shape (3, 3) in the file, (2, 2) in the model; 97 more differ in shape"
    )
    assert "199.weight: shape (3, 3)" in refusal.value.report.text()


@pytest.mark.slow
def test_every_output_names_the_initial_weights_and_a_model_file_brings_its_network(medvid, refused, tmp_path, capsys):
    words = ("--model", "unet", "dataset.cases=6", "dataset.frames=8", "dataset.size=[32,32]", "clip.size=[32,32]")
    words += ("train.max_steps=1", "evaluate.overlays=0")
    file = tmp_path / "first/model.safetensors"
    for run, more, name in (
        (tmp_path / "first", ("preset=tiny",), "random"),
        (tmp_path / "second", ("preset=small", "--weights", file), file.name),
    ):
        for command in (
            (*words, *more, "--out", run),
            ("train", "--resume", run),
            ("evaluate", run, "--out", run / "e"),
        ):
            medvid(*command)
            assert f"weights: {name}\n" in "".join(capsys.readouterr())
        for record, page in (("run.json", "report.html"), ("e/summary.json", "e/evaluation.html")):
            assert json.loads((run / record).read_text("utf-8"))["weights"]["name"] == name
            assert f"weights: {name}" in (run / page).read_text("utf-8")
    assert load_model(file).medvid.weights == {}
    assert load_model(run).medvid.config == load_model(file).medvid.config
    assert (load_model(file).medvid.frames, load_model(run).medvid.frames) == (3, 4)  # the presets' clips
    shutil.rmtree(run / "checkpoints")
    assert "would restart from random weights" in refused("train", "--resume", run)


def test_the_catalogue_tells_pages_from_files(theirs):
    assert theirs.download == "file of 1 MB, verified by checksum"
    assert replace(theirs, sha256="", megabytes=0).download == "file, unverified (no checksum)"
    assert replace(theirs, url="", page="https://example.org").download == "none: a web page, get the file by hand"


def test_a_model_file_does_not_bring_the_scan_backend_of_its_machine(tmp_path):
    mask = OutputSpec(name="mask", task="segmentation", classes=("a",))
    save_model(create_model("vivim", outputs=[mask], preset="tiny", scan_backend="torch"), tmp_path / "a.safetensors")
    brought = find_weights([get_model_spec("vivim")], tmp_path / "a.safetensors").description.settings
    assert "model.widths" in brought
    assert "model.scan_backend" not in brought


@pytest.mark.parametrize(("source", "is_offered"), [("s", True), ("", False)])
def test_a_copy_can_be_given_as_weights_only_if_it_has_an_importer(theirs, source, is_offered):
    assert (
        "--weights FILE" in explain_manual_download(replace(theirs, source=source), Path("theirs.pt"), "--weights FILE")
    ) == is_offered
