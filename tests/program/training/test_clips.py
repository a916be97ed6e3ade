"""``medvid.clips``: the clips of training in a plain DataLoader."""

from dataclasses import replace

import pytest
import torch
from torch.utils.data import DataLoader, default_collate

import medvid_core
from medvid import clips, create_loss, create_metric, train
from medvid.training.clips import Clips
from medvid_core import ConfigError, MedvidError, OutputSpec, StoredRun
from medvid_core.data.batches import collate
from medvid_core.data.sampling import ClipKey
from medvid_core.training import loop

SMALL = {"preset": "tiny", "dataset.cases": 5, "dataset.frames": 8, "dataset.size": [48, 48]}
TURNED = SMALL | {"augment.rotation_deg": 20, "clip.sampling": "random", "clip.per_case": 2}


def videos(dataset):
    return torch.stack([sample["video"] for sample in dataset])


@pytest.mark.slow
def test_they_are_the_clips_that_training_sees(tmp_path, monkeypatch):
    seen, step = [], loop.train_step

    def watched(session, batches, *rest):
        seen.extend(batch["video"] for batch in batches)
        return step(session, batches, *rest)

    monkeypatch.setattr(loop, "train_step", watched)
    settings = TURNED | {"train.batch_size": 2, "train.epochs": 2, "train.max_steps": None, "evaluate.overlays": 0}
    run = train("unet", settings=settings, out=tmp_path / "run")
    for dataset in (clips(model="unet", settings=settings), clips(model=run)):
        first = videos(dataset)
        dataset.set_epoch(1)
        assert torch.equal(torch.cat([first, videos(dataset)]), torch.cat(seen))


def test_an_epoch_draws_new_clips_and_can_be_repeated():
    dataset = clips(model="unet", settings=TURNED)
    first = videos(dataset)
    dataset.set_epoch(1)
    assert not torch.equal(videos(dataset), first)
    dataset.set_epoch(0)
    assert torch.equal(videos(dataset), first)
    assert not torch.equal(videos(clips(model="unet", settings=TURNED, augment=False)), first)


def test_held_out_clips_stay_the_same_and_cover_their_videos():
    dataset = clips(model="unet", settings=TURNED, split="test")
    first = videos(dataset)
    dataset.set_epoch(3)
    assert torch.equal(videos(dataset), first)
    assert {frame for sample in dataset for frame in sample["frame_index"].tolist()} == set(range(8))


def test_a_run_keeps_its_parts_and_no_patient_is_in_two(tiny_run, capsys):
    parts = {part: clips(model=tiny_run, split=part).cases for part in ("train", "val", "test")}
    assert {part: [case.case_id for case in cases] for part, cases in parts.items()} == StoredRun(tiny_run).splits
    patients = [{case.group_id for case in cases} for cases in parts.values()]
    assert sum(map(len, patients)) == len(set().union(*patients))
    assert capsys.readouterr() == ("", "")


def test_a_module_gets_its_own_clips():
    made = clips(model="unet", settings=SMALL | {"clip.frames": 2, "clip.size": [32, 64], "clip.stride": 2})
    model = made.create_model()
    again = clips(model=model, settings=SMALL)
    assert again[0]["video"].shape == (2, 3, 32, 64)
    assert again.info.to_dict() == model.medvid.to_dict()
    assert torch.equal(videos(again), videos(made))


def test_a_plain_loop_lowers_the_loss(vtus):
    torch.manual_seed(0)
    dataset = clips(vtus(), "unet", {"preset": "tiny"})
    model, loss = dataset.create_model(), create_loss("dice-ce", dataset.outputs)
    optimizer, batch = torch.optim.AdamW(model.parameters(), 1e-2), next(iter(DataLoader(dataset, batch_size=2)))
    before = loss.mean(model(batch), batch)
    before.backward()
    optimizer.step()
    assert loss.mean(model(batch), batch) < before
    assert 0 <= create_metric("dice", dataset.outputs)(model(batch), batch)["dice"] <= 1


def test_a_target_that_a_case_lacks_is_collated_as_in_training():
    made = clips(model="unet", settings=SMALL | {"clip.sampling": "random", "clip.per_case": 1})
    samples = made._samples
    known = {"targets": {"ef": 55.0}, "frame_targets": {"phase": (1.0,) * 8}, "history": {"ef": ((0.0, 50.0),)}}
    points = {"apex": {0: ((3.0, 4.0),)}}
    samples.cases[0] = replace(samples.cases[0], visit_time="86400", points=points, **known)
    dataset = Clips(made.info, "train", samples)
    keys = [ClipKey(0, position, int(item)) for position, item in enumerate(dataset._get_epoch_items(0))]
    ours, theirs = default_collate(list(dataset)), collate([samples.load(key) for key in keys])
    assert ours["targets_present"]["ef"].sum() == 1
    for key in ("targets", "targets_present", "frame_targets", "frame_targets_present", "history"):
        torch.testing.assert_close(ours[key], theirs[key], equal_nan=True)


def test_many_cases_need_not_pickle_without_spawned_workers():
    class Local(str):
        pass

    made = clips(model="unet", settings=SMALL)
    samples = made._samples
    samples.cases = type(samples.cases)([replace(case, group_id=Local("a")) for case in samples.cases] * 1000)
    assert Clips(made.info, "train", samples)[0]["group_id"] == "a"


@pytest.mark.slow
def test_persistent_workers_follow_the_epoch():
    dataset = clips(model="unet", settings=TURNED)
    loader = DataLoader(dataset, 2, num_workers=1, persistent_workers=True, multiprocessing_context="spawn")
    for epoch in range(2):
        dataset.set_epoch(epoch)
        assert torch.equal(torch.cat([batch["video"] for batch in loader]), videos(dataset))


@pytest.mark.slow
def test_prepared_streams_reach_a_classifier(tmp_path):
    dataset = clips(model="two-stream", settings={"preset": "tiny", "dataset.patients": 6, "cache": tmp_path})
    model, batch = dataset.create_model(), next(iter(DataLoader(dataset, batch_size=2)))
    assert batch["flow"].shape[:3] == (2, dataset.info.frames, 2)
    assert create_loss("by-task", dataset.outputs).mean(model(batch), batch).isfinite()
    assert create_metric("accuracy", dataset.outputs)(model(batch), batch)["accuracy"] in (0, 0.5, 1)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({}, "The clips need a model"),
        ({"model": "unnet"}, "Did you mean 'unet'"),
        ({"model": "unet", "split": "validation"}, "Give 'train', 'val' or 'test'"),
        ({"model": 3}, "model has the type int. Give a name"),
        ({"model": "unet", "settings": {"clip.frame": 3}}, "Did you mean 'clip.frames'"),
    ],
)
def test_a_wrong_argument_gets_a_sentence(arguments, said):
    with pytest.raises(MedvidError, match=said):
        clips(**arguments)


def test_a_model_for_other_classes_is_refused():
    output = OutputSpec(name="mask", task="segmentation", classes=("cat", "dog"))
    with pytest.raises(ConfigError, match=r"predicts mask as \[cat,dog\], but the data have"):
        clips(model=medvid_core.create_model("unet", outputs=[output], preset="tiny"), settings=SMALL)
