"""No edit of the data or of an argument gives an old result, and an unchanged call computes nothing again."""

import os
import shutil
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import load_file
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

import medvid
from medvid.cohort.fingerprints import fingerprint_annotations, fingerprint_files, salt_annotation_hashes
from medvid.cohort.index import index_dataset
from medvid.cohort.recordings import hash_files
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.evaluations import record_evaluation
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.settings.composition import resolve_dataset_config
from medvid_core.cases import Case, Index, Source
from medvid_core.io.tables import read_rows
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


def test_a_stored_hash_gives_no_label_away_without_the_video():
    def conceal(label, recording, salt="00"):
        case = replace(CASE, targets={"label": label}, recording=recording)
        return salt_annotation_hashes({"a": hash_case(targets=case.targets)}, [case], salt)["a"].split(",")[0]

    stored = conceal(1, "the video")
    assert stored == conceal(1, "the video")
    guesses = [conceal(label, recording) for label in (0, 1) for recording in ("", "another video")]
    assert stored not in (*guesses, conceal(0, "the video"), conceal(1, "the video", salt="11"))
    assert stored not in hash_case(targets={"label": 1})


def test_a_file_is_hashed_whole_and_only_once(tmp_path, monkeypatch):
    monkeypatch.setattr("medvid.cohort.recordings._MIN_COSTLY_BYTES", 2**20)
    content = bytearray(2**21)
    (file := tmp_path / "video.raw").write_bytes(content)
    before = hash_files([str(file)], tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("medvid.cohort.recordings._hash_content", lambda file: pytest.fail("it is read again"))
        assert hash_files([str(file)], tmp_path) == before
    content[10_000] = 1  # between the first two blocks of a sample
    file.write_bytes(content)
    os.utime(file, ns=(0, 0))
    assert hash_files([str(file)], tmp_path) != before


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
    return ResultInputs(data=CurrentData(index_dataset(*resolve_dataset_config(registry(), str(root))), ()))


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
    assert "another division of the data: its train split" in refused(*words)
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


def test_a_loss_is_not_ignored_beside_finished_runs(tiny_run, tmp_path):
    with pytest.raises(medvid.ConfigError, match="Omit loss"):
        medvid.compare([tiny_run, tiny_run], loss="focal", out=tmp_path / "out")
    assert not (tmp_path / "out").exists()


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
        patch.setattr("medvid.evaluation.evaluator.scoring.set_alarm_thresholds", stop)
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
        monkeypatch.setattr(f"medvid.cohort.{module}.MAX_SCANNED_MASKS", 2)
    index = read_inputs(data).data.index
    before = fingerprint_annotations(index, index.outputs)
    redraw(data / "masks/b/1.bmp")
    after = fingerprint_annotations(index, index.outputs)
    assert [case_id for case_id in before if before[case_id] != after[case_id]] == ["b"]


def draw_fans(data):
    fan = np.zeros((32, 32), np.uint8)
    fan[2:26, 2:26] = 255
    for name in "abcdef":
        Image.fromarray(fan).save(data / "frames" / f"{name}_fan.bmp")


def test_a_fan_mask_counts_only_where_it_is_used(data):
    def hash_video(fan_crop):
        return fingerprint_files(read_inputs(data).data.index.cases, fan_crop, data)["a"]

    without = hash_video("auto")
    draw_fans(data)
    assert hash_video("none") == hash_video("estimate") == without != hash_video("auto") == hash_video("mask")


@pytest.mark.slow
def test_any_edited_frame_or_fan_mask_is_refused_in_a_series_and_in_resuming(data, tmp_path):
    def compare(root):
        medvid.compare(["unet"], root, [*QUICK, "clip.fan_crop=mask"], out=tmp_path / "out")

    draw_fans(data)
    compare(data)
    run = medvid.StoredRun(tmp_path / "out" / "unet" / "seed0")
    written = run.model_file.stat().st_mtime_ns
    compare(shutil.copytree(data, tmp_path / "moved", copy_function=shutil.copyfile))
    assert run.model_file.stat().st_mtime_ns == written
    for file, text in [("a/1.bmp", "other frames of a"), ("b_fan.bmp", "other fan masks of b")]:
        original = (data / "frames" / file).read_bytes()
        redraw(data / "frames" / file)
        for use in (lambda: compare(data), lambda: medvid.train(resume=run)):
            with pytest.raises(medvid.DataError, match=text):
                use()
        (data / "frames" / file).write_bytes(original)


@pytest.mark.slow
def test_an_edited_test_label_is_scored_again_on_the_same_random_split(data, tmp_path):
    labels = dict(zip("abcdef", ["healthy", "ill"] * 3, strict=True))

    def compare(seeds=1):
        lines = [f"{name},frames/{name},{label},patient-{name}" for name, label in labels.items()]
        (data / "manifest.csv").write_text("\n".join(["case_id,file,label,group_id", *lines]))
        settings = [*QUICK, "split.test=0.34", "metrics=[accuracy]"]
        (row, *_) = medvid.compare(["cnn"], data, settings, seeds=seeds, out=tmp_path / "out").rows
        return float(row["accuracy"])

    def flip(name):
        labels[name] = "ill" if labels[name] == "healthy" else "healthy"

    before = compare()
    run = medvid.StoredRun(tmp_path / "out" / "cnn" / "seed0")
    splits, weights = run.splits, load_file(run.model_file)
    flip(splits["test"][0])
    after = compare()
    assert abs(after - before) == pytest.approx(1 / len(splits["test"]), abs=1e-3)
    assert run.splits == splits
    np.testing.assert_equal(load_file(run.model_file), weights)
    written = run.model_file.stat().st_mtime_ns
    assert compare() == after
    assert run.model_file.stat().st_mtime_ns == written
    with pytest.raises(medvid.DataError, match="another division of the data"):
        compare(seeds=2)
    flip(splits["train"][0])
    with pytest.raises(medvid.DataError, match=rf"labels of 1 case\(s\) have changed \({splits['train'][0]}\)"):
        compare()


@pytest.mark.slow
def test_a_cross_validation_scores_only_held_out_masks_again(data, tmp_path):
    def cross_validate(final):
        return medvid.cross_validate("unet", data, QUICK, folds=2, final=final, out=tmp_path / "cv").printed

    def read_dice():
        return {row["case_id"]: row["dice"] for row in read_rows(tmp_path / "cv" / "final" / "cases.csv")}

    cross_validate(final=True)
    before = read_dice()
    redraw(data / "masks/e/1.bmp")
    assert "training run" not in cross_validate(final=False)
    after = read_dice()
    assert after["e"] != before["e"]
    assert after["f"] == before["f"]
    assert "again" not in cross_validate(final=True)
    redraw(data / "masks/a/1.bmp")
    with pytest.raises(medvid.DataError, match=r"masks of 1 case\(s\), e.g. 'a'"):
        cross_validate(final=True)


@pytest.mark.slow
def test_no_row_is_trained_or_scored_before_a_later_fold_refuses_a_mask(data, tmp_path):
    def compare(rows):
        medvid.compare(dict.fromkeys(rows, "unet"), data, QUICK, folds=2, out=tmp_path / "out")

    compare(["old"])
    first_fold = medvid.StoredRun(tmp_path / "out" / "old" / "seed0" / "fold0")
    tested = first_fold.splits["test"][0]
    redraw(data / "masks" / tested / "1.bmp")
    with pytest.raises(medvid.DataError, match=rf"fold1 .* masks of 1 case\(s\) have changed \({tested}\)"):
        compare(["new", "old"])
    assert not (tmp_path / "out" / "new").exists()
