"""A run starts from another one: with its clips, and with the weights of the classes that both have."""

import shutil

import pytest
import torch

import medvid
from medvid import OutputSpec, create_model, load_model, save_model
from medvid.training.pretrained.loading import load_initial_weights


def output(task, *classes):
    return OutputSpec(name="mask" if task == "segmentation" else "label", task=task, classes=classes)


def go_on(name, before, after, folder):
    torch.manual_seed(0)
    trained, model = (create_model(name, outputs=[each], preset="tiny").eval() for each in (before, after))
    for parameter in trained.parameters():  # some start at 0
        parameter.data += 0.02 * torch.randn_like(parameter)
    save_model(trained, folder / "model.safetensors")
    return trained, model, load_initial_weights(model, folder / "model.safetensors", None).text()


@pytest.mark.parametrize(
    ("name", "task", "classes"),
    [
        ("unet", "segmentation", ("background", "c", "b", "a")),
        ("unet", "segmentation", ("b",)),
        ("vivim", "segmentation", ("background", "b", "c")),
        ("medivista-sam", "segmentation", ("background", "b", "a")),  # its classes attend to each other
        ("cnn-mamba", "classification", ("b", "c")),
    ],
)
def test_a_class_of_the_same_name_keeps_its_logits(name, task, classes, tmp_path):
    before, after = output(task, "background", "a", "b"), output(task, *classes)
    trained, model, said = go_on(name, before, after, tmp_path)
    video, axis = (
        torch.randn(1, model.medvid.frames, model.medvid.clip.channels, *model.medvid.size),
        2 if task == "segmentation" else 1,
    )
    with torch.no_grad():
        old, new = trained(video)[before.name], model(video)[after.name]
    torch.testing.assert_close(new.select(axis, classes.index("b")), old.select(axis, 2), atol=1e-4, rtol=1e-4)
    assert said.endswith("new: c") == ("c" in classes)


@pytest.mark.parametrize(
    ("name", "task", "before", "after", "order"),
    [
        ("unet", "segmentation", ("bg", "lv", "la"), ("Background", "LA", "Left ventricle"), [0, 2, 1]),
        ("cnn", "classification", ("b_lines", "normal"), ("Normal", "B-lines"), [1, 0]),
        ("cnn", "classification", ("1", "2"), ("2.0", "1.0"), [1, 0]),
        ("cnn", "multilabel", ("a", "A", "endo", "lv"), ("A", "a", "LV", "Endo"), [1, 0, 3, 2]),
        ("cnn", "regression", ("ef", "edv"), ("EDV (ml)", "LVEF"), [1, 0]),
    ],
)
def test_a_class_keeps_its_weights_however_it_is_spelt(name, task, before, after, order, tmp_path):
    trained, model, said = go_on(name, output(task, *before), output(task, *after), tmp_path)
    video = torch.randn(1, model.medvid.frames, model.medvid.clip.channels, *model.medvid.size)
    (old,), (new,) = trained(video).values(), model(video).values()
    torch.testing.assert_close(new, old[:, :, order] if task == "segmentation" else old[:, order])
    assert "new:" not in said


@pytest.mark.parametrize("task", ["classification", "ordinal"])
def test_outputs_in_another_order_and_spelling_keep_their_heads(task, tmp_path):
    trained, model = (
        create_model("cnn", outputs=[OutputSpec(name=n, task=task, classes=classes) for n in names], preset="tiny")
        for names, classes in ((("pain", "limp"), ("no", "mild", "bad")), (("Limp", "Pain"), ("No", "Mild", "Bad")))
    )
    save_model(trained, tmp_path / "model.safetensors")
    load_initial_weights(model, tmp_path / "model.safetensors", None)
    video = torch.randn(1, model.medvid.frames, model.medvid.clip.channels, *model.medvid.size)
    answers = {name.lower(): value for name, value in model.eval()(video).items()}
    torch.testing.assert_close(answers, trained.eval()(video))


def test_another_task_keeps_all_but_the_head(tmp_path):
    trained, model, said = go_on(
        "cnn-mamba", output("classification", "a", "b"), output("regression", "a", "b"), tmp_path
    )
    old, new = dict(trained.named_parameters()), dict(model.named_parameters())
    changed = [key for key in new if key not in old or not torch.equal(old[key], new[key])]
    assert [len(new[key]) for key in changed] == [2, 2]
    assert said.endswith("of the network); new: a, b")


@pytest.mark.slow
def test_a_run_keeps_its_clips_unless_a_preset_is_given(tiny_run, vtus, tmp_path):
    data, quick = vtus(), ["train.max_steps=1", "evaluate.overlays=0"]
    run = medvid.train(data=data, weights=tiny_run, settings=quick, out=tmp_path / "run")
    assert run.record["preset"] == "auto"
    assert load_model(run).medvid.trained_clip == load_model(tiny_run).medvid.trained_clip
    assert "kept     the layers that all classes share" in run.printed
    run = medvid.train("unet", data, [*quick, "preset=small"], weights=tiny_run, out=tmp_path / "small")
    assert (
        load_model(run).medvid.size
        == create_model("unet", outputs=[output("segmentation", "a")], preset="small").medvid.size
    )


def test_without_other_data_a_run_goes_on_with_its_own_cases(tiny_run, tmp_path):
    run = medvid.train(weights=tiny_run, settings=["train.max_steps=1", "evaluate.overlays=0"], out=tmp_path / "run")
    assert run.splits == medvid.StoredRun(tiny_run).splits
    assert "kept     all weights of model.safetensors" in run.printed


def test_an_unfinished_run_stands_for_its_best_checkpoint(tiny_run, tmp_path):
    run = shutil.copytree(tiny_run, tmp_path / "run")
    (run / "model.safetensors").unlink()
    predictor = medvid.Predictor.load(run)
    assert predictor.stored.file.name == "best.safetensors"
    assert "has not finished" in predictor.notes()[0]
    assert predictor.notes()[0] in medvid.evaluate(run, settings=["evaluate.overlays=0"]).notes
    assert medvid.Predictor.load(tiny_run).notes() == []


def test_the_module_of_an_unfinished_run_is_loaded_with_a_warning(tiny_run, tmp_path):
    run = shutil.copytree(tiny_run, tmp_path / "run")
    (run / "model.safetensors").unlink()
    with pytest.warns(UserWarning, match="has not finished"):
        torch.testing.assert_close(load_model(run).state_dict(), load_model(tiny_run).state_dict())


@pytest.mark.slow
def test_a_runs_model_file_brings_its_data_and_the_loss_that_was_typed(vtus, tmp_path):
    quick = ["train.max_steps=1", "evaluate.overlays=0"]
    first = medvid.train("unet", vtus(), ["preset=tiny", "loss=focal", *quick], out=tmp_path / "first")
    second = medvid.train(weights=first / "model.safetensors", settings=quick, out=tmp_path / "second")
    assert second.splits == first.splits
    assert "name: focal" in (second / "config.yaml").read_text("utf-8")
