"""Every layout accounts for the files under its folder, and a published one is found one folder away."""

import json
import os
import shlex
import zlib
from pathlib import Path

import av
import nibabel
import numpy as np
import pytest
from PIL import Image
from pydicom import Dataset
from pydicom.uid import UltrasoundMultiFrameImageStorage

import medvid
from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import index_data, index_dataset
from medvid.cohort.unread_files import describe_unread_files
from medvid.prediction.videos import find_videos
from medvid.settings import media_files
from medvid.settings.composition import resolve_config, resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index, Source
from medvid_core.errors import ConfigError
from medvid_core.models.build import get_model_info
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, OutputSpec
from medvid_standard.annotated import AnnotatedFolder
from medvid_standard.tools.check import findings
from medvid_standard.tools.pack import source

FRAMES = 4


def save(path):
    """Write what the name promises: noise that differs from file to file, or a mask."""
    path.parent.mkdir(parents=True, exist_ok=True)
    name = "/".join(path.parts[-3:])
    frames = np.random.default_rng(zlib.crc32(name.encode())).integers(0, 255, (FRAMES, 32, 32), np.uint8)
    if any(word in name for word in ("GT", "mask", "_gt", "_label", "Annotations", "solid", "labelsTr")):
        frames[:] = 0
        frames[:, 8:20, 8:20] = 1 if ".nii" in name or "Annotations" in name or "labelsTr" in name else 255
    if path.suffix in (".png", ".jpg"):
        Image.fromarray(frames[0]).save(path)
    elif path.suffix == ".gz":
        nibabel.save(nibabel.Nifti1Image((frames[0] if "_E" in path.name else frames).T, np.eye(4)), path)
    elif path.suffix in (".avi", ".mp4"):
        with av.open(path, "w") as file:
            stream = file.add_stream("ffv1" if path.suffix == ".avi" else "mpeg4", rate=25)
            stream.height = stream.width = 32
            for frame in frames:
                file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
            file.mux(stream.encode())
    else:
        dataset = Dataset()
        dataset.SOPClassUID = UltrasoundMultiFrameImageStorage
        dataset.set_pixel_data(np.tile(frames, (3, 1, 1)), "MONOCHROME2", 8)
        dataset.save_as(path, enforce_file_format=True)


def write(root, files, **texts):
    """Write some files for each of two cases, whose number stands for #, and tables with a row for each."""
    for number in "12":
        for name in files.split():
            save(root / name.replace("#", number))
        for name, (head, row) in texts.items():
            path = root / name.replace("#", number)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text((path.read_text() if path.exists() else head) + row.replace("#", number))
    return root


LABELME = {"version": "5", "imagePath": "#.png", "imageHeight": 32, "imageWidth": 32, "flags": {}}
LABELME["shapes"] = [{"label": "cyst", "points": [[2, 2], [20, 2], [9, 20]], "shape_type": "polygon"}]
LVH = "HashedFileName,Calc,CalcValue,Frame,X1,X2,Y1,Y2,Frames,FPS,Width,Height,split\n"
LAYOUTS = {
    "vtus": ("Train/#/1.jpg Train_GT/#/1.png Test/t#/1.jpg Test_GT/t#/1.png", {}),
    "buv": ("rawframes/benign/#/1.png masks/benign/#/1.png", {}),
    "polyps": ("Frame/case#/1.jpg GT/case#/1.png", {}),
    "ovarian": ("c#/1_frame.png c#/1_solid.png c#/1_non-solid.png c#/fan.png", {}),
    "vos": ("JPEGImages/#/1.jpg Annotations/#/1.png", {}),
    "videos": ("v#.avi v#_mask.avi v#_fan.png", {}),
    "paired": ("images/#.png masks/#.png", {}),
    "class-folders": ("ill/#.avi well/#.avi", {}),
    "normal-videos": ("#.avi", {}),
    "manifest": ("clips/#.avi", {"manifest.csv": ("file,label\n", "clips/#.avi,l#\n")}),
    "studies": (
        "clips/#.avi",
        {"studies.csv": ("file,label,study_id,view\n", "clips/#.avi,l#,s#,A4C\n")},
    ),
    "annotations": ("p#/#.png", {"p#/#.json": ("", json.dumps(LABELME))}),
    "deeplabcut": (
        "labeled-data/v#/img1.png",
        {"labeled-data/v#/CollectedData_A.csv": ("scorer,A,A\nbodyparts,a,a\ncoords,x,y\n", "img1.png,5,6\n")},
    ),
    "echonet-dynamic": ("Videos/0X#.avi", {"FileList.csv": ("FileName,EF,Split\n", "0X#,5#,TRAIN\n")}),
    "cardiac-udc": (
        "Site_G_20/patient-#-4_image.nii.gz Site_G_20/patient-#-4_label.nii.gz",
        {},
    ),
    "camus": (
        " ".join(f"patient#/patient#_4CH_{end}.nii.gz" for end in ("half_sequence", "half_sequence_gt", "ED", "ED_gt")),
        {"patient#/Info_4CH.cfg": ("", "ED: 1\nES: 4\nNbFrame: 4\nEF: 5#\n")},
    ),
    "nnunet": (
        "imagesTr/c#_0000.png labelsTr/c#.png",
        {"dataset.json": (json.dumps({"labels": {"background": 0, "cyst": 1}}), "")},
    ),
    "echonet-lvh": (
        "Batch1/0X#.avi",
        {"MeasurementsList.csv": (LVH, "0X#,IVSd,1.0,1,9,9,5,15,4,25,32,32,train\n")},
    ),
    "echonet-pediatric": (
        "A4C/Videos/CR#-CRs#-1.avi PSAX/Videos/CR#-CRs#-1.avi",
        dict.fromkeys(
            ("A4C/FileList.csv", "PSAX/FileList.csv"),
            ("FileName,EF,Sex,Age,Weight,Height,Split\n", "CR#-CRs#-1.avi,5#,F,3,20,90,2\n"),
        ),
    ),
    "cholec80": (
        "videos/video0#.mp4",
        {"phase_annotations/video0#-phase.txt": ("Frame\tPhase\n", "0\tPreparation\n")},
    ),
    "cholect50": (
        "videos/VID0#/000000.png",
        {"labels/VID0#.json": ("", json.dumps({"annotations": {"0": [[7, *[-1] * 13, 0]]}}))},
    ),
    "autolaparo": ("videos/0#.mp4", {"labels/label_0#.txt": ("Frame\tPhase\n", "0001\t1\n")}),
    "mimic-iv-echo": (
        "files/9#_1.dcm",
        {
            "echo-record-list.csv": ("dicom_filepath,study_id,subject_id\n", "9#_1.dcm,9#,#\n"),
            "echo-study-list.csv": ("measurement_id,study_id\n", "7#,9#\n"),
            "structured-measurement.csv": ("result,measurement,test_type,measurement_id\n", "4#,lvef,tte,7#\n"),
        },
    ),
}
WRITTEN_BY_MEDVID = {"predicted-masks", "annotated", "shards"}
PUBLISHED = [spec.name for spec in registry().specs(DatasetSpec) if spec.folders]


def make(folder, layout):
    files, texts = LAYOUTS[layout]
    return write(folder / ("normal" if layout == "normal-videos" else "data"), files, **texts)


def read(root, *words):
    return index_dataset(*resolve_dataset_config(registry(), str(root), words))


def list_unread(index):
    return [note for note in map(str, index.notes) if "not read, as" in note]


def test_every_layout_is_tried():
    assert {spec.name for spec in registry().specs(DatasetSpec) if spec.can_read} == {*LAYOUTS, *WRITTEN_BY_MEDVID}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_clean_folder_gives_no_remark_and_every_stray_file_is_counted(tmp_path, layout):
    root = make(tmp_path, layout)
    for name in (".thumbnails/1.png", "._1.png", "__MACOSX/data/._1.png"):
        save(root / name)
    assert resolve_dataset_config(registry(), str(root))[0].name == layout
    clean = read(root)
    assert not list_unread(clean)

    strays = ("zz/y/x/w/v/u/t/clip.avi", "zz/y/x/w/v/u/t/s/photo.png", "zz/y/x/w/v/u/t/s/r/scan_mask.nii.gz")
    for name in strays:
        save(root / name)
    found = read(root, f"dataset={layout}")
    # a layout that searches all folders may read a stray file, or skip it by name
    named = [
        *found.skipped,
        *(case.case_id for case in found.cases),
        *set(map(str, found.notes)) - set(list_unread(found)),
    ]
    told = sum(text.count("zz/y/x/w/") for text in named)
    assert told + sum(int(note.split()[0]) for note in list_unread(found)) == len(strays)
    if len(found.cases) == len(clean.cases):
        assert fingerprint(found) == fingerprint(clean)


@pytest.mark.parametrize(
    ("layout", "stray"),
    [
        ("vtus", "Tset/3/1.jpg"),
        ("vtus", "Train_GT/12/1.png"),
        ("buv", "masks/benign/3/1.png"),
        ("polyps", "Frames/case3/1.jpg"),
        ("vos", "Annotations/3/1.png"),
        ("cardiac-udc", "Site_G_20/scan_3.nii.gz"),
        ("cardiac-udc", "Site_G_20/patient-1-2_image.nii.gz"),
        ("camus", "patinet3/patient3_4CH_half_sequence.nii.gz"),
        ("echonet-dynamic", "Videos/0X3.avi"),
        ("echonet-lvh", "Btach2/0X3.avi"),
        ("class-folders", "3.avi"),
        ("videos", "v3_mask/1.png"),
        ("manifest", "clips/3.avi"),
    ],
)
def test_a_misplaced_file_is_named(tmp_path, layout, stray):
    root = make(tmp_path, layout)
    save(root / stray)
    (remark,) = list_unread(read(root))
    assert remark.startswith("1 file ")
    assert remark.endswith(f"{stray}.")


def test_a_skipped_case_and_a_chosen_part_explain_their_files(tmp_path):
    root = make(tmp_path / "vtus", "vtus")
    save(root / "Train/3/1.jpg")
    assert list(read(root).skipped) == ["3"]
    assert not list_unread(read(root))
    assert not list_unread(read(make(tmp_path / "udc", "cardiac-udc"), "dataset.views=[4]"))
    assert not list_unread(read(make(tmp_path / "children", "echonet-pediatric"), "dataset.views=[A4C]"))
    root = write(tmp_path / "camus", LAYOUTS["camus"][0].replace("4CH", "2CH"))
    write(root, LAYOUTS["camus"][0], **LAYOUTS["camus"][1])
    assert not list_unread(read(root, "dataset.views=[4CH]"))
    root = write(tmp_path / "classes", "a/#.avi b/#.avi c/#.avi")
    assert not list_unread(read(root, "dataset.classes=[a,b]"))


def test_the_rows_of_a_manifest_explain_their_files(tmp_path):
    table = ("file,mask,case_id\n", "v#.avi,v#_mask.avi,p#\nbare#.avi,,q#\n")
    found = read(write(tmp_path / "table", "v#.avi v#_mask.avi bare#.avi", **{"manifest.csv": table}))
    assert list(found.skipped) == ["q1", "q2"]
    assert not list_unread(found)
    table = ("file,group_id,visit_time,size\n", "a#.png,p#,2020-01-01,3\nb#.png,p#,2021-01-01,#\n")
    root = write(tmp_path / "visits", "a#.png b#.png", **{"manifest.csv": table})
    assert not list_unread(read(root, "dataset.progression=size"))


def test_results_and_links_are_no_stray_files(tmp_path):
    root = make(tmp_path, "manifest")
    for folder, mark in (("runs/a", "run.json"), ("predicted/1", "made.json"), ("drawn", "annotated.json")):
        save(root / folder / "masks/1.png")
        (root / folder / mark).write_text("{}")
    (root / "again").symlink_to(root, target_is_directory=True)
    (root / "alias").symlink_to(root / "clips", target_is_directory=True)
    assert not list_unread(read(root))


def test_only_a_manifest_stands_for_its_folder(tmp_path):
    root = make(tmp_path, "manifest")
    save(root / "clips/3.avi")
    assert list_unread(read(root / "manifest.csv")) == list_unread(read(root)) != []
    assert not list_unread(read((root / "manifest.csv").rename(root / "part.csv")))


@pytest.mark.parametrize(
    ("columns", "cells", "stray", "shown"),
    [
        ("case_id", "p#", "Jane Doe.avi", "*.avi"),
        ("patient_name", "Max Roe#", "Jane Doe.avi", "*.avi"),
        ("site", "a", "Doe_Jane/1.dcm", "*.dcm"),
        ("site", "a", "Doe_Jane/IM0001", "*"),
    ],
)
def test_files_that_may_be_called_after_patients_are_not_named(tmp_path, columns, cells, stray, shown):
    root = write(tmp_path, "v#.avi", **{"manifest.csv": (f"file,label,{columns}\n", f"v#.avi,l#,{cells}\n")})
    save(root / stray)
    (remark,) = list_unread(read(root))
    assert remark.endswith(f": {shown}.")


def test_a_layout_gives_its_own_reasons_on_the_console(tmp_path, capsys):
    write(tmp_path, "a#.avi Edge/#/1.png old/#.avi b.avi")
    case = Case(
        case_id="a1", group_id="a", frames=1, streams={"video": Source(reader="video", paths=(f"{tmp_path}/a1.avi",))}
    )
    left_out = {"Edge/*": "", "old": "they are old", str(tmp_path / "b.avi"): ""}
    remarks = describe_unread_files(Index(cases=(case,), outputs=(), left_out=left_out), tmp_path, "mine")
    assert [remark.text.partition(", as ")[2] for remark in remarks] == [
        "the layout mine finds no case for them: a2.avi.",
        "they are old: old/1.avi, old/2.avi.",
    ]
    Progress().note(remarks[0])
    assert "finds no case for them: a2.avi." in capsys.readouterr().err


def test_the_search_of_unrelated_folders_ends(tmp_path, monkeypatch):
    root = make(tmp_path, "manifest")
    for number in range(30):
        (root / f"albums/{number}").mkdir(parents=True)
        (root / f"albums/{number}/1.png").touch()
    save(root / "clips/3.avi")
    monkeypatch.setattr(media_files, "MAX_UNRELATED_NAMES", 35)
    assert list_unread(read(root))[0].startswith("At least 6 files")  # five pictures, and the video among the cases


@pytest.mark.parametrize("layout", PUBLISHED)
def test_a_published_layout_is_found_in_an_outer_folder(tmp_path, layout):
    root = make(tmp_path, layout)
    (tmp_path / "README.txt").write_text("Read me.")
    (tmp_path / "data.zip").touch()
    for folder, _, _ in os.walk(root):
        (tmp_path / "__MACOSX" / Path(folder).relative_to(tmp_path)).mkdir(parents=True)
    videos = [case.streams for case in read(root).cases]
    for found in (read(tmp_path), read(tmp_path, f"dataset={layout}"), medvid.open_dataset(tmp_path)):
        assert [case.streams for case in found.cases] == videos
        assert not found.skipped
    assert [spec.name for spec in find_matching_datasets(registry(), tmp_path)] == [layout]


def follow(place, *words):
    """Return the folder that the refusal of a place tells the user to give."""
    with pytest.raises(ConfigError) as refusal:
        read(place, *words)
    return shlex.split(str(refusal.value).partition("--data ")[2].splitlines()[0])[0]


@pytest.mark.parametrize("layout", PUBLISHED)
def test_a_part_of_a_published_layout_is_neither_widened_nor_taken_over(tmp_path, layout):
    root = make(tmp_path, layout)
    part = root / LAYOUTS[layout][0].partition("/")[0].replace("#", "1")
    assert follow(part) == follow(part, f"dataset={layout}") == str(root)
    assert resolve_dataset_config(registry(), follow(part))[0].name == layout
    with pytest.raises(ConfigError, match="only a part"):
        medvid.open_dataset(part)


def test_other_videos_beside_a_published_data_set_are_not_dropped(tmp_path, monkeypatch):
    monkeypatch.setattr(media_files, "MAX_UNRELATED_NAMES", 7)  # the data set itself does not use up the search
    root = make(tmp_path, "cardiac-udc")
    write(tmp_path / "mine", "v#.avi v#_mask.avi")
    assert follow(tmp_path) == str(root)
    assert len(read(tmp_path, "dataset=videos").cases) == 2
    assert len(read(tmp_path / "mine").cases) == 2
    write(tmp_path, "", **{"manifest.csv": ("file,label\n", "mine/v#.avi,l#\n")})
    assert resolve_dataset_config(registry(), str(tmp_path))[0].name == "manifest"


def test_a_layout_can_be_named_from_python(tmp_path):
    root = write(make(tmp_path, "vtus"), LAYOUTS["buv"][0])
    with pytest.raises(ConfigError, match="Say which: dataset=vtus"):
        medvid.open_dataset(root)
    assert [case.case_id for case in medvid.open_dataset(tmp_path, dataset="vtus").cases] == ["1", "2", "t1", "t2"]


@pytest.fixture
def info():
    outputs = [OutputSpec(name="label", task="classification", classes=("a", "b"))]
    return get_model_info(medvid.create_model("cnn", outputs=outputs, preset="tiny"))


def test_a_part_can_be_predicted_on(tmp_path, info):
    root = write(tmp_path, "rawframes/benign/#/1.png rawframes/malignant/#/1.png masks/benign/#/1.png")
    assert len(find_videos(info, root / "rawframes", (), None).cases) == 4


def test_annotating_reads_a_published_layout_in_an_outer_folder(tmp_path):
    make(tmp_path / "outer", "cardiac-udc")
    cases = AnnotatedFolder(tmp_path / "drawn", tmp_path / "outer").list_source().cases
    assert [case.mask_count for case in cases] == [FRAMES, FRAMES]


def list_named(root, *words):
    return [(case.case_id, case.group_id, case.split) for case in read(root, *words).cases]


def write_manifest(root):
    table = ("file,mask,group_id,split\n", "images/#.png,masks/#.png,one,test\n")
    return write(root, "images/#.png masks/#.png", **{"manifest.csv": table})


@pytest.mark.parametrize("inner", ["data", "data/data"])
def test_a_manifest_below_keeps_its_patients_and_split(tmp_path, inner):
    root = write_manifest(tmp_path / inner)
    assert list_named(tmp_path) == list_named(root)
    assert {row[1:] for row in list_named(tmp_path)} == {("one", "test")}


def test_a_manifest_beside_other_data_is_not_taken_over(tmp_path):
    root = write_manifest(tmp_path / "a")
    write(tmp_path / "b", "v#.avi v#_mask.avi")
    assert follow(tmp_path) == str(root)
    with pytest.raises(ConfigError) as refusal:
        read(tmp_path)
    assert read(tmp_path, str(refusal.value).split()[-1].rstrip(".")).cases


@pytest.mark.parametrize("layout", PUBLISHED)
def test_a_preview_beside_two_nested_folders_is_counted(tmp_path, layout):
    root = make(tmp_path / "data", layout)
    save(tmp_path / "preview.png")
    found = medvid.open_dataset(tmp_path)
    assert [case.streams for case in found.cases] == [case.streams for case in read(root).cases]
    (remark,) = list_unread(found)
    assert remark.startswith("1 file ")


def test_a_run_counts_the_preview_too(tmp_path):
    make(tmp_path, "class-folders")
    write(tmp_path / "data", "", **{"manifest.csv": ("file,label\n", "ill/#.avi,a\nwell/#.avi,b\n")})
    save(tmp_path / "figures/1.png")
    (remark,) = list_unread(index_data(resolve_config(registry(), "cnn", str(tmp_path), ["preset=tiny"])))
    assert remark.endswith("outside the data set's folder: figures/1.png.")


def test_a_part_of_a_part_leads_to_the_whole(tmp_path):
    root = make(tmp_path, "echonet-pediatric")
    assert follow(root / "A4C/Videos") == str(root)


def test_a_part_with_a_manifest_is_a_data_set(tmp_path):
    root = make(tmp_path, "vtus")
    assert resolve_dataset_config(registry(), str(write_manifest(root / "Test")))[0].name == "manifest"


def test_a_folder_of_annotations_among_the_videos_does_not_hide_them(tmp_path):
    root = make(tmp_path, "videos")
    (root / "drawn").mkdir()
    (root / "drawn/annotated.json").write_text("{}")
    assert resolve_dataset_config(registry(), str(root))[0].name == "videos"


@pytest.mark.parametrize("layout", [layout for layout in LAYOUTS if layout != "studies"])  # it needs a model of studies
def test_prediction_misses_nothing_in_a_clean_folder(tmp_path, info, layout):
    assert not list_unread(find_videos(info, make(tmp_path, layout), (), None))


@pytest.mark.parametrize(("layout", "stray"), [("manifest", "clips/3.avi"), ("vtus", "Tset/3/1.jpg")])
def test_prediction_names_what_it_passes_over(tmp_path, info, layout, stray):
    root = make(tmp_path, layout)
    save(root / stray)
    (remark,) = map(str, find_videos(info, root, (), None).notes)
    assert remark.endswith(f"{stray}.")


@pytest.mark.parametrize(("stills", "count"), [("true", 2), ("false", 1)])
def test_loose_pictures_are_checked_and_packed_as_their_note_advises(tmp_path, stills, count):
    root = str(write(tmp_path / "pictures", "#.png"))
    words = [f"dataset.stills={stills}"]
    assert len(findings.check_data(root, words, True, Progress(False)).inspections) == count
    assert len(source.open_dataset(root, words)[1].unlabelled) == count


def test_a_folder_of_annotations_counts_its_stray_files(tmp_path):
    folder = AnnotatedFolder(tmp_path / "drawn", write(tmp_path / "videos", "#.avi"), classes=["cyst"])
    for name, case in folder.assign_folders(folder.list_source().cases).items():
        folder.mask_path(name, 0).parent.mkdir(parents=True)
        Image.fromarray(np.eye(32, dtype=np.uint8)).save(folder.mask_path(name, 0))
        folder.record_path(name).write_text(json.dumps({"drawn": [0], "key": "a", "recording": case.recording}))
    folder.save()
    assert not list_unread(read(folder.path))
    save(folder.path / "3.avi")
    save(folder.mask_path("1", 2))
    (remark,) = list_unread(read(folder.path))
    assert remark.endswith("3.avi, masks/1/000002.png.")
