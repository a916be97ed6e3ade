"""Copies of a recording have one fingerprint; cases that share a recording or a study are of one patient."""

import gzip
import json
import shutil
from dataclasses import replace
from pathlib import Path

import av
import nibabel
import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset
from medvid.cohort.identity import identify_patients
from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonymisation import pseudonymise_id
from medvid.cohort.recordings import video_fingerprint
from medvid.cohort.splits.assignment import split_cases
from medvid.runs.flaws import collect_flaws
from medvid.settings.split import SplitConfig
from medvid_core import DataError
from medvid_core.data.cases import Case, Index, Source


def remember(cases, clips):
    return CaseMemory.from_dict(json.loads("".join(CaseMemory.stream_json(cases, clips))))


def write_video(path: Path, seed=0, title="", flat=False, frames=6) -> Path:
    rng = np.random.default_rng(seed)
    with av.open(str(path), "w") as out:
        out.metadata["title"] = title
        stream = out.add_stream("mpeg4", rate=25)
        stream.width, stream.height, stream.pix_fmt = 64, 48, "yuv420p"
        for _ in range(frames):
            picture = np.full((48, 64, 3), 90, np.uint8) if flat else rng.integers(0, 255, (48, 64, 3), np.uint8)
            out.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "rgb24")))
        out.mux(stream.encode())
    return path


def case(path: Path, frames=6, **more) -> Case:
    reader = "frames" if path.suffix in (".png", ".bmp") else "video"
    return Case(
        **{"case_id": path.stem, "group_id": path.stem, "frames": frames} | more,
        streams={"video": Source(reader=reader, paths=(str(path),))},
    )


def index_of(*cases: Case) -> Index:
    return Index(cases=cases, outputs=())


def test_a_copy_with_another_title_is_the_same_recording(tmp_path):
    one = write_video(tmp_path / "a.mp4", title="Patient A")
    two = write_video(tmp_path / "b.mp4", title="anonymous")
    other = write_video(tmp_path / "c.mp4", seed=1, title="Patient A")
    assert one.read_bytes() != two.read_bytes()
    assert video_fingerprint(case(one)) == video_fingerprint(case(two)) != video_fingerprint(case(other))
    assert video_fingerprint(case(tmp_path / "gone.mp4")) == ""


def test_copies_count_as_one_patient_and_are_named(tmp_path, assert_mentions):
    one, *others = [write_video(tmp_path / f"{name}.mp4", seed=ord(name)) for name in "abcd"]
    copy = Path(shutil.copy(one, tmp_path / "z.mp4"))
    found = identify_patients(
        index_of(case(one), *map(case, others), case(copy), case(copy, case_id="y", group_id="z"))
    )
    assert [each.group_id for each in found.cases] == ["a", "b", "c", "d", "a", "a"]
    (note,) = found.notes
    assert_mentions(note, "a and z", "same recording", "one patient")


def test_uncompressed_recordings_with_the_same_margin_are_not_copies(tmp_path):
    """Ultrasound pictures are black at the top and at the bottom, for hundreds of thousands of bytes."""
    for seed in range(3):
        pictures = np.zeros((4, 600, 800, 3), np.uint8)
        pictures[:, 250:350, 300:500] = np.random.default_rng(seed).integers(0, 255, (4, 100, 200, 3))
        Image.fromarray(pictures[0]).save(tmp_path / f"{seed}.bmp")
        with av.open(str(tmp_path / f"{seed}.avi"), "w") as out:
            stream = out.add_stream("rawvideo", rate=25)
            stream.width, stream.height, stream.pix_fmt = 800, 600, "bgr24"
            for picture in pictures:
                out.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "bgr24")))
    for suffix, frames in (("bmp", 1), ("avi", 4)):
        assert len({video_fingerprint(case(tmp_path / f"{seed}.{suffix}", frames)) for seed in range(3)}) == 3


def test_cases_of_one_file_are_told_apart(tmp_path):
    """Such as HDF5 files, of which a case is a number."""
    (tmp_path / "all.h5").write_bytes(b"0123")
    sources = [Source(reader="plugin:read", paths=(str(tmp_path / "all.h5"),), options=number) for number in range(2)]
    one, other = (Case(case_id="a", group_id="a", frames=3, streams={"video": source}) for source in sources)
    assert video_fingerprint(one) != video_fingerprint(other)


def test_data_that_hold_little_but_one_recording_are_divided_with_a_warning(assert_mentions, tmp_path):
    """Somebody tries things out with copies of a video: it says nothing, and is said to."""
    one, other = write_video(tmp_path / "a.mp4"), write_video(tmp_path / "b.mp4", seed=1)
    copies = [case(one, case_id=name, group_id=name) for name in "xyz"]
    found = identify_patients(index_of(*copies, case(other)))
    assert [each.group_id for each in found.cases] == ["x", "y", "z", "b"]
    (note,) = found.notes
    assert_mentions(note, "3 of 4 cases", "same recording")
    assert list(collect_flaws(found.notes)) == ["unknown_patients"]


def test_many_copies_beside_enough_others_are_joined(tmp_path):
    one, *others = [write_video(tmp_path / f"{name}.mp4", seed=ord(name)) for name in "abcde"]
    copies = [case(one, case_id=name, group_id=name) for name in "uvwxyz"]
    found = identify_patients(index_of(*copies, *map(case, others)))
    assert [each.group_id for each in found.cases] == [*"uuuuuu", *"bcde"]


def test_recordings_that_begin_alike_are_told_apart(tmp_path):
    """Uncompressed ones too, of which a picture is a megabyte."""
    for seed in range(3):
        with av.open(str(tmp_path / f"{seed}.avi"), "w") as out:
            stream = out.add_stream("rawvideo", rate=25)
            stream.width, stream.height, stream.pix_fmt = 640, 480, "bgr24"
            for number in range(12):
                picture = np.full((480, 640, 3), seed * 40 if number > 2 else 0, np.uint8)
                out.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "bgr24")))
    assert len({video_fingerprint(case(tmp_path / f"{seed}.avi", 12)) for seed in range(3)}) == 3


@pytest.mark.parametrize("packed", [False, True])
def test_nifti_copies_are_known_whatever_their_headers_say(tmp_path, packed):
    volume = np.random.default_rng(0).integers(0, 255, (32, 32, 8), np.uint8)
    paths = [tmp_path / name for name in ("a.nii", "b.nii", "other.nii")]
    for number, path in enumerate(paths):
        image = nibabel.Nifti1Image(volume + np.uint8(number == 2), np.eye(4))
        image.header["descrip"] = b"" if packed else path.name.encode()
        nibabel.save(image, path)
        if packed:  # as the program of that name does: with the name of the file, and its time
            with open(f"{path}.gz", "wb") as file, gzip.GzipFile(path.name, "wb", fileobj=file, mtime=number) as out:
                out.write(path.read_bytes())
    found = [Path(f"{path}.gz") if packed else path for path in paths]
    one, copy, other = (
        video_fingerprint(replace(case(path, 8), streams={"video": Source(reader="nifti", paths=(str(path),))}))
        for path in found
    )
    assert one == copy != other


def test_a_study_that_an_anonymiser_wrote_everywhere_joins_nobody(tmp_path):
    clips = [write_video(tmp_path / f"{name}.mp4", seed=ord(name)) for name in "abcde"]
    found = identify_patients(index_of(*(case(clip, group_id=f"id-{clip.stem}", study_uid="1") for clip in clips)))
    assert len({each.group_id for each in found.cases}) == 5
    (note,) = found.notes
    assert "5 patients have the same StudyInstanceUID" in str(note)


def test_videos_that_show_nothing_are_not_taken_for_copies(tmp_path):
    clips = [write_video(tmp_path / f"{name}.mp4", flat=name < "c", seed=ord(name)) for name in "abcd"]
    found = identify_patients(index_of(*map(case, clips)))
    assert ([each.group_id for each in found.cases], found.notes) == (["a", "b", "c", "d"], ())


@pytest.mark.parametrize("shared", ["recording", "study"])
def test_one_recording_or_study_on_two_sides_of_a_fixed_split_leaves_training(tmp_path, shared):
    one = write_video(tmp_path / "a.mp4")
    other = write_video(tmp_path / "b.mp4", seed=1) if shared == "study" else shutil.copy(one, tmp_path / "b.mp4")
    pair = [case(one, split="train", study_uid="7"), case(Path(other), split="test", study_uid="7")]
    cases = identify_patients(index_of(*pair, case(write_video(tmp_path / "c.mp4", seed=2), split="train"))).cases
    assert split_cases(cases, SplitConfig()) == {"train": [cases[2]], "val": [], "test": [cases[1]]}
    if shared == "study":  # the clips of a patient may be divided by a user who knows what that means
        assert split_cases(cases, SplitConfig(group="none", val=0))["train"] == [cases[0], cases[2]]


def test_patients_spelt_differently_are_joined_by_their_study(tmp_path):
    """Also where one links two others."""
    clips = [write_video(tmp_path / f"{name}.mp4", seed=number) for number, name in enumerate("abcd")]
    groups, studies = ("Doe", "DOE", "doe^j", "x"), ("1", "2", "1", "3")
    cases = [case(c, group_id=g, study_uid=s) for c, g, s in zip(clips, groups, studies, strict=True)]
    cases.append(case(clips[1], case_id="e", group_id="doe^j", study_uid="2"))
    assert [each.group_id for each in identify_patients(index_of(*cases)).cases] == ["Doe", "Doe", "Doe", "x", "Doe"]


def test_copies_stay_together_even_where_patients_do_not(tmp_path):
    """``split.group=none`` divides the clips of a patient, never a recording from its copy."""
    clips = [write_video(tmp_path / f"{n}.mp4", seed=n // 2) for n in range(12)]
    cases = identify_patients(index_of(*(case(clip, group_id="one") for clip in clips))).cases
    for seed in range(5):
        splits = split_cases(cases, SplitConfig(group="none", seed=seed))
        homes = {each.recording: {part for part, found in splits.items() if each in found} for each in cases}
        assert set(map(len, homes.values())) == {1}


def test_drawn_videos_are_told_apart():
    one, other = (identify_patients(open_dataset("echo-phantom", cases=3, seed=seed)).cases for seed in (0, 1))
    assert len({each.recording for each in (*one, *other)}) == 6
    assert [each.recording for each in one] == [video_fingerprint(replace(each, case_id="x")) for each in one]


def test_dicom_files_of_one_study_are_one_patient(tmp_path):
    """The ids of the patient differ, the study does not; the header's names do not make another recording of it."""
    pydicom = pytest.importorskip("pydicom")
    data = pydicom.examples.get_path("rgb_color")
    rows = ["file,label,group_id"]
    for number, (patient, label) in enumerate([("Doe", "a"), ("DOE^J", "b"), ("other", "a")]):
        found = pydicom.dcmread(data)
        found.PatientID, found.StudyInstanceUID = patient, "1.2.3" if number < 2 else "1.2.4"
        pixels = found.pixel_array.copy()
        pixels[:, :, 0] += np.uint8(number)
        found.PixelData = pixels.tobytes()
        found.save_as(tmp_path / f"{number}.dcm")
        rows.append(f"{number}.dcm,{label},{patient}")
    (tmp_path / "manifest.csv").write_text("\n".join(rows))
    found = identify_patients(open_dataset(tmp_path))
    assert [each.group_id for each in found.cases] == list(map(pseudonymise_id, ["Doe", "Doe", "other"]))
    again = pydicom.dcmread(tmp_path / "0.dcm")
    again.PatientName, again.PatientID = "A much longer name than before", "anonymous"
    again.save_as(tmp_path / "3.dcm")
    (tmp_path / "manifest.csv").write_text("\n".join([*rows, "3.dcm,a,new"]))
    cases = open_dataset(tmp_path).cases
    assert video_fingerprint(cases[0]) == video_fingerprint(cases[3]) != video_fingerprint(cases[1])


def test_a_memory_survives_its_file_and_a_damaged_one_is_named(tmp_path):
    Image.fromarray(np.arange(64, dtype=np.uint8).reshape(8, 8)).save(tmp_path / "a.png")
    (only,) = identify_patients(index_of(case(tmp_path / "a.png", frames=1))).cases
    memory = remember([only], {"a": 3})
    again = CaseMemory.from_dict(json.loads(json.dumps(memory.to_dict())))
    assert again == memory
    assert again.match_recordings([replace(only, case_id="b")]) == {"b": "a"}
    assert remember([only], {}).cases["a"].recording != memory.cases["a"].recording
    with pytest.raises(DataError, match="is damaged"):
        CaseMemory.from_dict({"cases": {}})
