"""An error of the file system is called what it is, costs no case for good, and leaves no file open."""

import builtins
import errno
import os
import subprocess
import sys
from pathlib import Path

import av
import nibabel
import numpy as np
import psutil
import pytest

import medvid
from medvid.system.folder import make_folder
from medvid_core.data.readers import iterate_images
from medvid_core.errors import DataError, MedvidError, UnavailableError, describe_system_error
from medvid_core.io import checkpoint
from medvid_core.io.json import read_json
from medvid_standard.formats import placed_masks

QUICK = ["preset=tiny", "evaluate.overlays=0", "train.cache_gb=0", "train.workers=0"]


def write_video(path, seed=0):
    frames = np.random.default_rng(seed).integers(40, 120, (4, 48, 48), np.uint8)
    with av.open(str(path), "w") as file:
        stream = file.add_stream("ffv1", rate=25, width=48, height=48, pix_fmt="gray")
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())
    return frames


@pytest.fixture
def failures(monkeypatch):
    """File → the error numbers with which its next openings fail."""
    planned, real = {}, builtins.open

    def open_or_fail(file, *arguments, **named):
        if numbers := planned.get(str(file)):
            raise OSError(number := numbers.pop(0), os.strerror(number), str(file))
        return real(file, *arguments, **named)

    monkeypatch.setattr(builtins, "open", open_or_fail)
    monkeypatch.setattr("medvid_core.errors._RETRY_DELAYS_S", (0, 0, 0))
    return planned


def test_a_read_that_fails_for_a_moment_is_repeated(vtus, failures):
    source = medvid.open_dataset(vtus()).cases[0].streams["video"]
    wanted = medvid.read_images(source, range(5))
    failures[source.paths[2]] = [errno.EIO, errno.ESTALE]
    assert np.array_equal(medvid.read_images(source, range(5)), wanted)
    failures[source.paths[2]] = [errno.ENOENT]
    assert [places for places, _ in iterate_images(source, range(5))] == [[n] for n in range(5)]


@pytest.mark.parametrize(
    ("number", "said"),
    [(errno.EIO, "Check the drive"), (errno.EACCES, "Get permission"), (errno.ENOENT, "does not exist")],
)
def test_an_intact_file_is_never_called_damaged(vtus, failures, number, said):
    source = medvid.open_dataset(vtus()).cases[0].streams["video"]
    failures[source.paths[0]] = [number] * 100
    with pytest.raises(UnavailableError, match=said) as raised:
        medvid.read_images(source, [0])
    assert "damaged" not in str(raised.value)


def test_a_video_on_a_failing_drive_is_tried_with_patience(tmp_path, failures, monkeypatch):
    frames, numbers, real = write_video(tmp_path / "a.mkv"), [errno.EIO] * 3, av.open

    def open_or_fail(*arguments, **named):
        if numbers:
            av.error.err_check(-numbers.pop())
        return real(*arguments, **named)

    monkeypatch.setattr(av, "open", open_or_fail)
    source = medvid.Source(reader="video", paths=(str(tmp_path / "a.mkv"),))
    assert np.array_equal(medvid.read_images(source, range(4))[..., 0], frames)
    assert not numbers


def test_a_tiff_stack_that_is_away_is_not_damaged(tmp_path, failures):
    failures[str(tmp_path / "a.tif")] = [errno.EIO]
    with pytest.raises(UnavailableError, match="Check the drive"):
        placed_masks.count_pages(str(tmp_path / "a.tif"))


def test_nor_is_a_forbidden_record_or_model(tiny_run, monkeypatch):
    def refuse(path):
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)
    for read, name in ((read_json, "run.json"), (checkpoint.read, "model.safetensors")):
        with pytest.raises(MedvidError, match=r"cannot be read \(Permission denied\)\. Get permission"):
            read(tiny_run / name)


def test_only_a_full_disk_is_told_to_make_room():
    told = {
        number: describe_system_error(OSError(number, "why", "file"))
        for number in (errno.ENOSPC, errno.EROFS, errno.ETIMEDOUT)
    }
    assert [number for number, text in told.items() if "Make room" in text] == [errno.ENOSPC]
    assert all(told.values())


def test_a_checkpoint_needs_no_permissions(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(Path, "chmod", refuse)
    checkpoint.write(tmp_path / "a.safetensors", {}, {"step": 3})
    assert checkpoint.read(tmp_path / "a.safetensors")[1]["step"] == 3


def test_a_case_that_was_away_is_trained_on_again(vtus, failures, tmp_path):
    root = vtus(cases=[("Train", name) for name in "abcde"] + [("Test", "f")])
    away = list(map(str, root.glob("Train/[ab]/*.jpg")))

    def after_validation(step):
        failures.update({path: [errno.EIO] * 1000 * (not steps) for path in away})
        steps.append(step)

    steps = []
    run = medvid.train("unet", root, [*QUICK, "train.epochs=3"], out=tmp_path / "run", callbacks=[after_validation])
    assert "until it can be read" in run.printed
    assert "can be read again" in run.printed
    assert run.record["damaged"] == {}


@pytest.mark.parametrize("new", [False, True])
@pytest.mark.parametrize("obstacle", ["file", pytest.param("link", marks=pytest.mark.posix)])
def test_a_folder_below_a_file_or_a_dead_link_is_refused(tmp_path, obstacle, new):
    runs = tmp_path / "runs"
    runs.touch() if obstacle == "file" else runs.symlink_to(tmp_path / "unmounted")
    with pytest.raises(DataError, match=r"cannot be made.*Choose another --out"):
        make_folder(runs / "a" / "b", new)


def is_held(path):
    if os.name == "nt":
        try:
            path.rename(path.with_name("moved")).rename(path)
        except PermissionError:
            return True
        return False
    process = psutil.Process()
    return str(path) in {each.path for each in (*process.open_files(), *getattr(process, "memory_maps", list)())}


def test_no_video_stays_open_after_a_call(tiny_run, tmp_path):
    video, volume = tmp_path / "a.mkv", tmp_path / "b.nii"
    nibabel.Nifti1Image(write_video(video).T, np.eye(4)).to_filename(volume)
    for path in (video, volume):
        assert medvid.Predictor.load(tiny_run)(path).masks.shape == (4, 48, 48)
        assert not is_held(path)
    medvid.predict(tiny_run, video, tmp_path / "out", video=False, progress=False)
    assert not is_held(video)


def test_predict_expands_wildcards(tiny_run, tmp_path):
    for seed, name in enumerate(("p1/a.mkv", "p2/a.mkv", "p2/b.mkv")):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        write_video(tmp_path / name, seed)
    folders = medvid.predict(tiny_run, tmp_path / "p*" / "a.mkv", tmp_path / "out", video=False, progress=False)
    assert [folder.name for folder in folders] == ["p1_a", "p2_a"]
    write_video(tmp_path / "p1" / "p3.mkv", 4)
    write_video(tmp_path / "p4.mkv", 5)
    folders = medvid.predict(tiny_run, tmp_path / "**" / "p?.mkv", tmp_path / "deep", video=False, progress=False)
    assert [folder.name for folder in folders] == ["p1_p3", "p4"]
    with pytest.raises(DataError, match="give the folder"):
        medvid.predict(tiny_run, tmp_path / "*.mp4", tmp_path / "out")


@pytest.mark.slow
@pytest.mark.windows
def test_piped_output_keeps_the_letters_of_a_path(tmp_path):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONIOENCODING"}
    program = (
        "import sys; sys.stderr.reconfigure(encoding='cp1252'); from medvid.cli.main import main; "
        r"main(['train', '--config', '\u8d85\u97f3\u6ce2.yaml'])"
    )
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, cwd=tmp_path)
    assert "超音波.yaml" in done.stderr.decode()
