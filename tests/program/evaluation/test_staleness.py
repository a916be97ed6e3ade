"""No edit of the data or of an argument gives an old result, and an unchanged call computes nothing again."""

import shutil
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

import medvid
from medvid.cohort.fingerprints import fingerprint_annotations
from medvid.cohort.index import index_dataset
from medvid.evaluation.staleness import CurrentData, Inputs, check_result, record_evaluation
from medvid.settings.composition import compose_data
from medvid_core.cases import Case, Index, Source
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec

QUICK = ["preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0", "evaluate.changed_cases=0"]
LABEL = OutputSpec(name="label", task="classification", classes=("healthy", "ill"))
GRADE = replace(LABEL, name="grade")
CASE = Case(case_id="a", group_id="p", frames=1, streams={"video": Source(reader="frames")}, targets={"label": 0})


def hash_case(**changes):
    index = Index(cases=(replace(CASE, **changes),), outputs=(LABEL, GRADE))
    return fingerprint_annotations(index, [LABEL])["a"]


def test_only_the_annotations_that_a_model_uses_count():
    assert hash_case() == hash_case(targets={"label": 0, "grade": 1}) == hash_case(group_id="q")
    edits = [{}, {"targets": {"label": 1}}, {"targets": {}}, {"spacing": (1, 2)}, {"fps": 30}, {"view": "A4C"}]
    assert len({hash_case(**edit) for edit in edits}) == len(edits)


def test_the_hashes_that_runs_store_keep_their_values():
    assert hash_case() == "ba21c10b2139,,ab7dbc506152"


def redraw(path):
    """Mirror an image without changing the size of its file."""
    size = path.stat().st_size
    Image.fromarray(np.roll(np.asarray(Image.open(path)), 5, axis=1)).save(path)
    assert path.stat().st_size == size


@pytest.fixture
def data(tmp_path):
    """Six videos with masks, in a format whose files all have the same size."""
    root = tmp_path / "data"
    random = np.random.default_rng(0)
    mask = np.zeros((32, 32), np.uint8)
    mask[8:20, 8:20] = 255
    lines = ["case_id,file,mask,group_id,split"]
    for name, split in zip("abcdef", ["train"] * 3 + ["val", "test", "test"], strict=True):
        for folder in ("frames", "masks"):
            (root / folder / name).mkdir(parents=True)
        for frame in range(4):
            Image.fromarray(mask // 2 + random.integers(0, 99, mask.shape, np.uint8)).save(
                root / "frames" / name / f"{frame}.bmp"
            )
            Image.fromarray(mask).save(root / "masks" / name / f"{frame}.bmp")
        lines.append(f"{name},frames/{name},masks/{name},patient-{name},{split}")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


def read_inputs(root):
    return Inputs(data=CurrentData(index_dataset(*compose_data(registry(), str(root))), ()))


@pytest.mark.parametrize("file", ["frames/e/1.bmp", "masks/e/1.bmp"])
def test_an_evaluation_holds_for_moved_data_but_not_for_edited_ones(data, tmp_path, file):
    folder = tmp_path / "evaluation"
    record_evaluation(folder, read_inputs(data))
    moved = shutil.copytree(data, tmp_path / "moved", copy_function=shutil.copyfile)
    assert check_result(folder, read_inputs(moved))
    redraw(moved / file)
    assert not check_result(folder, read_inputs(moved))


@pytest.mark.slow
def test_a_comparison_follows_the_edits_of_its_data_and_its_test_data(data, tmp_path, refused, capsys, request):
    other = shutil.copytree(data, tmp_path / "other")
    for path in other.glob("frames/*/*"):
        Image.fromarray(np.random.default_rng(ord(path.parent.name)).integers(0, 255, (32, 32), np.uint8)).save(path)
    (other / "manifest.csv").write_text((data / "manifest.csv").read_text().replace("patient", "visitor"))
    out = tmp_path / "comparison"
    words = ["compare", "--models", "unet", "--data", data, "--test-data", other, "--out", out, "--no-cost", *QUICK]

    def compare():
        request.getfixturevalue("medvid")(*words, "--resamples", 100)
        return capsys.readouterr().err

    assert "reusing" not in compare()
    said = compare()
    assert "reusing  1 of 1 run," in said
    assert "reusing  1 of 1 evaluation" in said

    redraw(other / "masks/e/1.bmp")
    assert "reusing  1 of 1 evaluation" not in compare()
    assert len(list(out.glob("test-data/*/cases.csv"))) == 2

    table = (data / "manifest.csv").read_text()
    (data / "manifest.csv").write_text(table.replace("patient-a,train", "patient-a,test"))
    assert "another division of the data: its train part" in refused(*words)
    (data / "manifest.csv").write_text(table)
    redraw(data / "masks/b/1.bmp")
    assert "the masks of 1 case(s) have changed (b)" in refused(*words)


@pytest.mark.slow
def test_a_resumed_run_takes_only_its_own_loss_metrics_and_masks(data, tmp_path):
    def entropy(logits, target):
        return binary_cross_entropy_with_logits(logits, target)

    run = medvid.train("unet", data, QUICK, loss="dice-ce", metrics=["dice", "jaccard"], out=tmp_path / "run")
    for arguments, text in [
        ({"loss": entropy}, "dice-ce, not own-entropy"),
        ({"loss": "dice"}, "dice-ce, not dice"),
        ({"metrics": ["recall"]}, "metrics dice, jaccard, not recall"),
        ({"metrics": ["jaccard", "dice"]}, "not jaccard, dice"),
    ]:
        with pytest.raises(medvid.ConfigError, match=text):
            medvid.train(resume=run, **arguments)
    assert medvid.train(resume=run, loss="dice-ce", metrics=["jaccard"]).summary == run.summary
    redraw(data / "masks/d/1.bmp")
    with pytest.raises(medvid.DataError, match=r"masks of 1 case\(s\) have changed \(d\)"):
        medvid.train(resume=run)


@pytest.mark.slow
def test_folds_are_not_kept_for_other_unlabelled_videos(data, tmp_path):
    def add_video(seed):
        (folder := tmp_path / "further" / f"video{seed}").mkdir(parents=True)
        for frame, pixels in enumerate(np.random.default_rng(seed).integers(0, 255, (4, 32, 32), np.uint8)):
            Image.fromarray(pixels).save(folder / f"{frame}.png")

    def cross_validate():
        settings = [*QUICK, f"train.unlabelled_data={tmp_path / 'further'}"]
        return medvid.cross_validate("unet", data, settings, folds=2, out=tmp_path / "cv")

    table = (data / "manifest.csv").read_text()
    (data / "manifest.csv").write_text("\n".join(line.rpartition(",")[0] for line in table.splitlines()))
    add_video(1)
    add_video(2)
    cross_validate()
    assert "reusing  2 of 2 runs" in cross_validate().printed
    add_video(3)
    with pytest.raises(medvid.DataError, match="other unlabelled videos: 1 are new"):
        cross_validate()


@pytest.mark.slow
def test_an_edited_metric_is_scored_again_unless_it_chose_the_checkpoint(data, tmp_path):
    factors = {"first": 1.0, "second": 1.0}

    def first(predicted, true):
        return factors["first"] * float((predicted == true).mean())

    def second(predicted, true):
        return factors["second"] * float((predicted == true).mean())

    def compare():
        (row, *_) = medvid.compare(["unet"], data, QUICK, metrics=[first, second], out=tmp_path / "out").rows
        return float(row["own-first"]), float(row["own-second"])

    before = compare()
    run = medvid.StoredRun(tmp_path / "out" / "unet" / "seed0")
    weights = run.model_file.read_bytes()
    factors["second"] = 0.5
    assert compare() == pytest.approx((before[0], before[1] / 2), abs=1e-4)
    assert run.model_file.read_bytes() == weights
    written = run.model_file.stat().st_mtime_ns
    compare()
    assert run.model_file.stat().st_mtime_ns == written
    factors["first"] = 0.5
    with pytest.raises(medvid.ConfigError, match="the metric first"):
        compare()


@pytest.mark.slow
def test_other_workers_train_nothing_and_a_comparison_says_so(data, tmp_path):
    def compare(workers, seeds):
        settings = [word for word in QUICK if "workers" not in word] + workers
        return medvid.compare(["unet"], data, settings, seeds=seeds, out=tmp_path / "out")

    assert "reusing" not in compare([], seeds=1).printed
    assert "reusing  1 of 2 runs" in compare(["train.workers=0"], seeds=2).printed


@pytest.mark.slow
def test_finished_runs_are_compared_only_with_one_code_for_a_metric(data, tmp_path):
    offset = 0.0

    def agreement(predicted, true):
        return offset + float((predicted == true).mean())

    metrics = ["dice", agreement]
    old = medvid.train("unet", data, QUICK, metrics=metrics, out=tmp_path / "old")
    offset = 10.0
    new = medvid.train("unet", data, [*QUICK, "optimizer.lr=0.01"], metrics=metrics, out=tmp_path / "new")
    with pytest.raises(medvid.DataError, match=r"different code for the metric agreement.*give it to `resume`"):
        medvid.compare([old, new], out=tmp_path / "out")
    medvid.train(resume=old, metrics=metrics)
    rows = medvid.compare([old, new], metrics=metrics, out=tmp_path / "out").rows
    assert all(float(row["own-agreement"]) >= 10 for row in rows)
    offset = 20.0
    with pytest.raises(medvid.DataError, match="now the metric agreement computes something else"):
        medvid.compare([old, new], metrics=metrics, out=tmp_path / "out")


@pytest.mark.slow
@pytest.mark.parametrize("new_offset", [0.0, 10.0])
def test_a_stopped_evaluation_keeps_its_rows_unless_a_metric_is_edited(data, tmp_path, monkeypatch, new_offset):
    offset = 0.0

    def agreement(predicted, true):
        return offset + float((predicted == true).mean())

    def stop(*arguments):
        raise KeyboardInterrupt

    run = medvid.train("unet", data, QUICK, out=tmp_path / "run")
    with monkeypatch.context() as patch:
        patch.setattr("medvid.evaluation.evaluator.set_alarms", stop)
        with pytest.raises(KeyboardInterrupt):
            medvid.evaluate(run, metrics=[agreement])
    offset = new_offset
    evaluation = medvid.evaluate(run, metrics=[agreement])
    assert ("2 of them were scored before" in evaluation.printed) == (new_offset == 0)
    assert [new_offset <= case["own-agreement"] <= new_offset + 1 for case in evaluation.cases] == [True, True]


@pytest.mark.slow
def test_the_predictions_of_a_module_are_not_kept_after_an_edit(data, tmp_path, capsys):
    class Network(nn.Conv2d):
        sign = 1

        def forward(self, images):
            return self.sign * super().forward(images)

    network = medvid.FrameByFrame(Network(3, 1, 1))
    medvid.clips(data, network, {"preset": "tiny"})
    for _ in range(2):
        medvid.predict(network, data / "frames" / "e", tmp_path / "out", video=False)
    assert "kept     1 of 1 case" in "".join(capsys.readouterr())
    Network.sign = -1
    with pytest.raises(medvid.DataError, match="made before the network was edited"):
        medvid.predict(network, data / "frames" / "e", tmp_path / "out", video=False)


def test_masks_count_even_if_there_are_too_many_to_look_at(data, monkeypatch):
    for module in ("contents", "fingerprints"):
        monkeypatch.setattr(f"medvid.cohort.{module}.MOST_MASKS", 2)
    index = read_inputs(data).data.index
    before = fingerprint_annotations(index, index.outputs)
    redraw(data / "masks/b/1.bmp")
    after = fingerprint_annotations(index, index.outputs)
    assert [case_id for case_id in before if before[case_id] != after[case_id]] == ["b"]
