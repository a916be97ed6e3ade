"""The public data sets, on made-up folders in their layouts."""

import json
import math
import shutil

import av
import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset
from medvid.cli.main import main
from medvid.cohort.index import index_data
from medvid.prediction.videos import find_videos
from medvid.settings.composition import resolve_config
from medvid.settings.datasets import find_matching_datasets
from medvid_clinic.datasets import operations
from medvid_clinic.datasets.cholec80 import PHASE, PHASES
from medvid_core.data.readers import read_images
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.tables import read_rows
from medvid_core.models.build import make_model_info
from medvid_core.plugins import registry

QUICK = ("preset=tiny", "train.max_steps=2", "train.workers=0", "evaluate.overlays=1")
SECONDS = 7


def run(*words):
    main([str(word) for word in words])


def opened(root, *settings):
    index = index_data(resolve_config(registry(), "cnn", str(root), settings))
    return index, {case.case_id: case for case in index.cases}


def write_video(path, seed, frames=6, rate=25):
    """48 x 32 pixels: the upper half is as bright as the number of the frame, the lower half is noise."""
    path.parent.mkdir(parents=True, exist_ok=True)
    picture = np.random.default_rng(seed).integers(0, 255, (32, 48, 3), np.uint8)
    with av.open(path, "w") as file:
        stream = file.add_stream("libx264rgb", rate=rate, options={"qp": "0", "g": "40", "preset": "ultrafast"})
        stream.height, stream.width, stream.pix_fmt = 32, 48, "rgb24"
        for frame in range(frames):
            picture[:16] = frame
            file.mux(stream.encode(av.VideoFrame.from_ndarray(picture)))
        file.mux(stream.encode())


def write(path, *lines):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes("".join(f"{line}\r\n" for line in lines).encode())


def edit(path, old, new):
    assert old in path.read_text("utf-8")
    path.write_text(path.read_text("utf-8").replace(old, new, 1))


def lvh(root):
    """The table's pixels are 1 mm wide; the videos have been shrunk to a half by a quarter."""
    rows = []
    for k, split in enumerate(("train", "train", "val", "test", "test")):
        write_video(root / f"Batch{k % 2 + 1}" / f"0X{k}.avi", k)
        lines = ["IVSd,1.0,1,46.5,40.5,29.5,21.5", "IVSd,3.0,2,0,0,0,30", f"LVIDd,4.{k},1,40,40,30,{70 + k}"]
        lines += ["LVPWd,0.9,1,40,40,80,89"] + ["LVIDs,3.0,4,40,40,35,65"] * (k % 2)
        rows += [f"0,0X{k},{line},6,50.0,96.0,128.0,{split}" for line in lines]
    head = ",HashedFileName,Calc,CalcValue,Frame,X1,X2,Y1,Y2,Frames,FPS,Width,Height,split"
    write(root / "MeasurementsList.csv", head, *rows)


def pediatric(root):
    for v, view in enumerate(("A4C", "PSAX")):
        rows = []
        for k, fold in enumerate((0, 0, 1, 2, 9)):
            name = f"CR{k}-CRs{k}-00000{v}.avi"
            write_video(root / view / "Videos" / name, [v, k])
            rows.append(f"{name},{50 + k},F,{k + 3},20.5,,{fold}")
        write(root / view / "FileList.csv", "FileName,EF,Sex,Age,Weight,Height,Split", *rows)


def cholec80(root):
    """As published, phases may end a row late and tools a row early. Between whole seconds, the phase is another."""
    head = "Frame\tGrasper\tBipolar\tHook\tScissors\tClipper\tIrrigator\tSpecimenBag"
    for k in (1, 2, 33, 41):
        write_video(root / "videos" / f"video{k:02}.mp4", k, 25 * SECONDS)
        phases = (f"{f}\t{PHASES[0 if f % 25 else f // 25 % 7]}" for f in range(25 * SECONDS + 1))
        write(root / "phase_annotations" / f"video{k:02}-phase.txt", "Frame\tPhase", *phases)
        columns = ("1\t1\t0\t1\t1\t1\t1", "0\t0\t1\t0\t0\t0\t0")  # the hook alternates with all other tools
        tools = (f"{25 * s}\t{columns[s % 2]}" for s in range(SECONDS - 1))
        write(root / "tool_annotations" / f"video{k:02}-tool.txt", head, *tools)


def cholect50(root):
    for k in (1, 33, 41, 92):
        folder = root / "videos" / f"VID{k:02}"
        folder.mkdir(parents=True)
        for s in range(SECONDS):
            Image.fromarray(np.random.default_rng([k, s]).integers(0, 255, (32, 48), np.uint8)).save(
                folder / f"{s:06}.png"
            )
        actions = {str(s): [[7, *[-1] * 13, -1 if s == 2 else s]] * 2 for s in reversed(range(SECONDS))}
        write(root / "labels" / f"VID{k:02}.json", json.dumps({"annotations": actions}))


def autolaparo(root):
    for k in (1, 10, 11, 15):
        write_video(root / "videos" / f"{k:02}.mp4", k, 25 * SECONDS)
        write(root / "labels" / f"label_{k:02}.txt", "Frame\tPhase", *(f"{s:04}\t{s}" for s in range(1, SECONDS + 1)))


MAKERS = {
    "echonet-lvh": lvh,
    "echonet-pediatric": pediatric,
    "cholec80": cholec80,
    "cholect50": cholect50,
    "autolaparo": autolaparo,
}


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    home = tmp_path_factory.mktemp("public")
    for name, make in MAKERS.items():
        make(home / name)
    return home


@pytest.fixture
def copied(made, tmp_path):
    return lambda name: shutil.copytree(made / name, tmp_path / name)


@pytest.mark.parametrize("name", MAKERS)
def test_no_other_layout_claims_the_folder(made, name):
    assert [spec.name for spec in find_matching_datasets(registry(), made / name)] == [name]


def test_lines_are_points_of_the_resized_video_and_centimetres(made):
    case = opened(made / "echonet-lvh")[1]["0X0"]
    assert (case.split, case.fps, case.view, case.annotated) == ("train", 50, "PLAX", (1,))
    assert case.points["points"][1][:2] == ((20, 5), (23, 7))  # the first of two, its upper end first
    assert case.spacing == pytest.approx((4, 2))
    np.testing.assert_equal(case.targets["measurements"], (1.0, 4.0, math.nan, 0.9))


def test_half_a_download_costs_only_what_is_missing(copied):
    root = copied("echonet-lvh")
    (root / "Batch1/0X0.avi").unlink()
    (root / "Batch1/0X2.avi").write_bytes(b"RIFF")
    edit(root / "MeasurementsList.csv", "LVIDs,3.0,4", "LVIDs,3.0,6")
    index, cases = opened(root)
    assert set(index.skipped) == {"0X0", "0X2"}
    assert "LVIDs of 0X1" in str(index.notes[0])
    assert (cases["0X1"].annotated, cases["0X3"].annotated) == ((1,), (1, 4))
    assert cases["0X1"].targets["measurements"][2] == 3


def test_both_views_are_one_study(made):
    cases = opened(made / "echonet-pediatric")[1]
    both = [(c.group_id, c.view, c.split, c.metadata["age"]) for c in cases.values() if c.study_id == "CR2-CRs2"]
    assert both == [("CR2", "A4C", "val", "5"), ("CR2", "PSAX", "val", "5")]
    cases = opened(made / "echonet-pediatric", "dataset.test_fold=9")[1]
    assert {case.group_id for case in cases.values() if case.split == "test"} == {"CR4"}


def test_a_child_of_the_test_fold_is_not_trained_on(copied):
    root = copied("echonet-pediatric")
    edit(root / "PSAX/FileList.csv", ",,0", ",,5")
    index, cases = opened(root)
    assert [(case.view, case.split) for case in cases.values() if case.group_id == "CR0"] == [("A4C", "test")]
    assert "the same child is in the test fold: PSAX/CR0" in str(index.notes[0])


def test_a_missing_view_is_not_passed_over(copied):
    root = copied("echonet-pediatric")
    shutil.rmtree(root / "PSAX")
    with pytest.raises(DataError, match=r'set "dataset.views=\[A4C\]"'):
        opened(root)
    assert len(opened(root, "dataset.views=[A4C]")[1]) == 5


@pytest.mark.parametrize("name", ["cholec80", "autolaparo"])
def test_each_second_has_its_own_frame_and_label(made, name):
    index, _ = opened(made / name)
    assert [case.split for case in index.cases] == ["train", "train", "val", "test"]
    case = index.cases[0]
    assert (case.fps, case.frame_targets, index.notes) == (1, {"phase": tuple(range(SECONDS))}, ())
    assert read_images(case.streams["video"], [6, 0, 1, 1])[:, 0, 0, 0].tolist() == [150, 0, 25, 25]


@pytest.mark.parametrize("name", ["cholec80", "cholect50", "autolaparo"])
def test_new_videos_are_read_by_the_second(made, name):
    info, videos = make_model_info("cnn", [PHASE], "tiny", {}), made / "cholec80/videos"
    for path, count in ((made / name, 4), (videos, 4), (videos / "video01.mp4", 1)):
        assert [case.frames for case in find_videos(info, path, [f"dataset={name}"], None).cases] == [SECONDS] * count


def test_nothing_is_interpolated(made):
    hook = opened(made / "cholec80", "dataset.tools=true")[1]["video01"].frame_targets["hook"]
    np.testing.assert_equal(hook, (0, 1, 0, 1, 0, 1, math.nan))
    np.testing.assert_equal(opened(made / "cholect50")[1]["VID01"].frame_targets["phase"], (0, 1, math.nan, 3, 4, 5, 6))


def test_converted_short_and_mislabelled_operations(copied):
    root = copied("cholec80")
    write_video(root / "videos/video01.mp4", 1, SECONDS, rate=1)
    write_video(root / "videos/video02.mp4", 2, 50)
    edit(root / "phase_annotations/video33-phase.txt", "ClippingCutting", "Clipping")
    write(root / "phase_annotations/video41-phase.txt", "Frame\tPhase", "0\tPreparation")
    index, cases = opened(root)
    assert cases["video01"].source_frames == cases["video01"].frame_targets["phase"] == tuple(range(SECONDS))
    assert "the video lasts 2 s" in index.skipped["video02"]
    assert "row 52: the phase 'Clipping'" in index.skipped["video33"]
    assert "in 1 video: video41" in str(index.notes[0])


def test_a_frame_with_two_phases_is_not_given_the_later(copied):
    table = copied("autolaparo") / "labels" / "label_01.txt"
    table.write_text("Frame\tPhase\n1\t1\n2\t1\n2\t2\n")
    assert "row 4: frame 2 is listed twice" in opened(table.parents[1])[0].skipped["01"]


def test_seconds_follow_the_times_of_a_variable_rate(made, monkeypatch):
    path = made / "cholec80/videos/video01.mp4"
    monkeypatch.setattr(operations.video, "probe", lambda _: CineInfo(5, 2.0, times_s=(0, 0.1, 0.2, 1.1, 2.0)))
    case = operations.subsample_to_one_fps(path)
    assert case.source_frames == (0, 3, 4)
    assert (operations.read_seconds(case.streams["video"], [1]) == operations.video.read(str(path), [3])).all()


def test_a_missing_picture_does_not_shift_the_labels(copied):
    root = copied("cholect50")
    (root / "videos/VID01/000003.png").unlink()
    (root / "labels/VID92.json").write_text('{"annotations": {"0"')
    skipped = opened(root)[0].skipped
    assert "000003" in skipped["VID01"]
    assert "VID92.json" in skipped["VID92"]


def test_shared_operations_are_on_the_same_side_by_default(made):
    one, other = (
        {(c.public_name, c.split) for c in opened(made / name)[0].cases} for name in ("cholec80", "cholect50")
    )
    assert other - one == {("cholec/92", "train")}


@pytest.mark.parametrize(("setting", "said"), [("[1,33]", "Video 33 is in"), ("[9-2]", "neither a number")])
def test_wrong_parts_are_refused(made, setting, said):
    with pytest.raises(ConfigError, match=said):
        opened(made / "cholect50", f"dataset.test={setting}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("learnt", "other", "left"),
    [
        ("cholec80", "cholect50", ["VID41", "VID92"]),
        pytest.param("cholect50", "cholec80", ["video02", "video41"], marks=pytest.mark.slow),
    ],
)
def test_operations_learnt_in_one_data_set_are_not_scored_in_the_other(
    made, tmp_path, capsys, change_key, learnt, other, left
):
    run("--model", "cnn", "--data", made / learnt, *QUICK, "--out", tmp_path / "run")
    change_key("ab")  # as on another machine
    evaluate = ("evaluate", tmp_path / "run", "evaluate.overlays=0", "--data")
    for k, words in enumerate([("--split", "all"), ("dataset.val=[]", "dataset.test=[1,2,30-99]")]):
        run(*evaluate, made / other, *words, "--out", tmp_path / str(k))
        assert [row["case_id"] for row in read_rows(tmp_path / str(k) / "cases.csv")] == left
        assert "2 case(s) are excluded, as the model" in (tmp_path / str(k) / "summary.json").read_text("utf-8")
    capsys.readouterr()
    with pytest.raises(SystemExit):
        run(*evaluate, made / other, "dataset.test=[1]")
    assert "trained or validated on every one of these" in capsys.readouterr().err
    run(*evaluate, made / learnt, "--split", "train", "--out", tmp_path / "own")
    assert len(list(read_rows(tmp_path / "own/cases.csv"))) == 2


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(("name", "settings"), [("autolaparo", ()), ("cholec80", ("dataset.tools=true",))])
def test_a_new_operation_is_predicted_at_one_frame_a_second(made, tmp_path, name, settings, capsys):
    run("--model", "cnn", "--data", made / name, *QUICK, *settings, "--out", tmp_path / "run")
    write_video(tmp_path / "new/monday.mp4", 0, 150, rate=30)
    run("predict", tmp_path / "run", tmp_path / "new", f"dataset={name}", "--out", tmp_path / "out")
    assert len(list(read_rows(tmp_path / "out/monday/frames.csv"))) == 5
    assert "was trained at" not in capsys.readouterr().err
    run("predict", tmp_path / "run", tmp_path / "new", "--no-video", "--out", tmp_path / "all")
    assert "resampled to the frame rate of the training videos" in capsys.readouterr().err
    run("predict", tmp_path / "run", tmp_path / "new", "clip.adapt=false", "--no-video", "--out", tmp_path / "plain")
    assert "trained at 1 fps, far from the rate of monday (30)" in capsys.readouterr().err


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(("model", "metric", "per_cm"), [("unet-points", "length-error", 10), ("cnn", "mae", 1)])
def test_thickness_is_scored_from_points_and_from_numbers(made, tmp_path, model, metric, per_cm):
    run("--model", model, "--data", made / "echonet-lvh", *QUICK, "--out", tmp_path / "run")
    error = json.loads((tmp_path / "run/run.json").read_text("utf-8"))["results"][f"{metric}/LVIDd"] / per_cm
    run("cardiobench", tmp_path / "run", "EchoNet-LVH/LVIDd", "--out", tmp_path)
    rows, true = read_rows(tmp_path / "EchoNet-LVH/LVIDd/medvid.csv"), {"0X3": 4.3, "0X4": 4.4}
    assert np.mean([abs(float(row["LVIDd_pred"]) - true[row["HashedFileName"]]) for row in rows]) == pytest.approx(
        error
    )


@pytest.mark.slow
def test_children_are_scored_by_study(made, tmp_path):
    run("--model", "cnn", "--data", made / "echonet-pediatric", *QUICK, "--out", tmp_path / "run")
    assert [row["case_id"] for row in read_rows(tmp_path / "run/cases.csv")] == ["CR0-CRs0", "CR1-CRs1"]
    run("predict", tmp_path / "run", made / "echonet-pediatric", "--out", tmp_path / "predicted")
    tables = []
    for name in ("run", "predicted"):
        run("cardiobench", tmp_path / name, "EchoNet-Pediatric/EF", "--out", tmp_path, "--name", name)
        rows = read_rows(tmp_path / f"EchoNet-Pediatric/EF/{name}.csv")
        tables.append({(row["FileName"], row["view"]): float(row["EF_pred"]) for row in rows})
    assert [*map(len, tables)] == [4, 10]
    assert tables[0] == pytest.approx({key: tables[1][key] for key in tables[0]})


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("name", MAKERS)
def test_conformance(made, tmp_path, name, forked):
    words = ["-m", "pytest", "--medvid-plugin=medvid-clinic", f"--medvid-data={made / name}", "-k", name]
    done = forked.run(*words, cwd=tmp_path)
    assert "does not read" not in done.stdout


def test_cholec80_as_its_package_of_frames(tmp_path):
    rows = (f"{frame}\t{PHASES[frame // 25]}" for frame in range(76))
    write(tmp_path / "phase_annotations" / "video01-phase.txt", "Frame\tPhase", *rows)
    (folder := tmp_path / "frames" / "video01").mkdir(parents=True)
    for number in (1, 2, 3):
        Image.new("L", (8, 8), number).save(folder / f"video01_{number:06}.png")
    assert open_dataset(tmp_path).cases[0].frame_targets["phase"] == (0, 1, 2)
    (folder / "video01_000002.png").unlink()
    with pytest.raises(DataError, match="000002 is not next"):
        open_dataset(tmp_path)
