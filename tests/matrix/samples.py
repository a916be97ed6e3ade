"""A tiny folder for each data set that reads files, and the settings with which it gives each of its tasks."""

import dataclasses
import functools
import json
import runpy
from pathlib import Path
from unittest import mock

import av
import nibabel
import numpy as np
from PIL import Image
from pydicom import Dataset
from pydicom.uid import UltrasoundMultiFrameImageStorage

from medvid.cli.main import main
from medvid.cohort.index import index_dataset
from medvid.prediction.blocks import FrameBlock
from medvid.settings.composition import resolve_dataset_config
from medvid_core import OutputSpec, create_model, save_model
from medvid_core.io.json import write_json
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.annotated import AnnotatedFolder

REPOSITORY = Path(__file__).parents[2]
PATIENTS = range(8)
FRAMES = 6
SIDE = 32
SPLITS = ("train", "train", "train", "train", "val", "val", "test", "test")


@functools.cache
def draw(patient):
    """Return grey frames in which a ring beats over a pattern of the patient's own, and masks of cavity and wall."""
    random = np.random.default_rng(patient)
    rows, columns = np.indices((SIDE, SIDE))
    y, x = random.uniform(13, 19, 2)
    radii = 7 - (1 + patient / 4) * np.sin(np.linspace(0, np.pi, FRAMES))
    distance = np.hypot((rows - y) / 1.3, columns - x)
    masks = np.stack([(distance < radius) + 2 * (abs(distance - radius - 1) <= 1) for radius in radii]).astype(np.uint8)
    pattern = np.kron(random.integers(10, 120, (8, 8)), np.ones((4, 4), int))
    return np.choose(masks, [pattern, 5, 220]).astype(np.uint8), masks


def draw_binary(patient):
    frames, masks = draw(patient)
    return frames, np.uint8(255) * (masks == 1)


def write_text(path, *lines):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{line}\n" for line in lines))


def write_video(path, frames):
    path.parent.mkdir(parents=True, exist_ok=True)
    with av.open(str(path), "w") as file:
        stream = file.add_stream("ffv1", rate=10, width=SIDE, height=SIDE, pix_fmt="gray")
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "gray")))
        file.mux(stream.encode())


def write_frames(folder, frames, name="{:04}.png"):
    folder.mkdir(parents=True, exist_ok=True)
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / name.format(number))


def write_nifti(path, frames):
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(frames.T, np.eye(4)), path)


def write_folders(images, masks):
    """Return a function that writes frames and masks into the folders that two patterns name."""

    def write(root):
        for patient in PATIENTS:
            words = {"case": f"case{patient}", "kind": ("benign", "malignant")[patient % 2]}
            words["part"] = "Test" if SPLITS[patient] == "test" else "Train"
            for pattern, frames in zip((images, masks), draw_binary(patient), strict=True):
                write_frames(root / pattern.format(**words), frames)

    return write


def write_videos(root):
    for patient in PATIENTS:
        frames, masks = draw_binary(patient)
        write_video(root / f"case{patient}.mkv", frames)
        write_video(root / f"case{patient}_mask.mkv", masks)


def write_unlabelled(root):
    for patient in PATIENTS:
        write_video(root / f"case{patient}.mkv", draw(patient)[0])


def write_class_folders(root):
    for patient in PATIENTS:
        write_video(root / ("mild", "severe")[patient % 2] / f"case{patient}.mkv", draw(patient)[0])


def write_ovarian(root):
    for patient in PATIENTS:
        frames, masks = draw(patient)
        write_frames(root / f"case{patient}", frames, "{:04}_frame.png")
        for value, name in enumerate(("background", "solid", "non-solid")):
            write_frames(root / f"case{patient}", np.uint8(255) * (masks == value), f"{{:04}}_{name}.png")


def write_nnunet(root):
    for patient in PATIENTS:
        frames, masks = draw(patient)
        write_nifti(root / "imagesTr" / f"case{patient}_0000.nii.gz", frames)
        write_nifti(root / "labelsTr" / f"case{patient}.nii.gz", masks)
    write_text(root / "dataset.json", json.dumps({"labels": {"background": 0, "lv": 1, "myo": 2}}))


def write_camus(root):
    for patient in PATIENTS:
        frames, masks = draw(patient)
        masks = masks.copy()
        masks[:, 28:, 12:20] = 3
        name = f"patient{patient + 1:04}"
        write_nifti(root / name / f"{name}_4CH_half_sequence.nii.gz", frames[:4])
        write_nifti(root / name / f"{name}_4CH_half_sequence_gt.nii.gz", masks[:4])
        write_text(root / name / "Info_4CH.cfg", "ED: 1", "ES: 4", "NbFrame: 4", f"EF: {30 + 4 * patient}")


def write_cardiac_udc(root):
    for patient in PATIENTS:
        frames, masks = draw(patient)
        name = f"{('normal', 'patient')[patient % 2]}-{patient}-4"
        write_nifti(root / "Site_G_20" / f"{name}_image.nii.gz", frames)
        write_nifti(root / "Site_G_20" / f"{name}_label.nii.gz", np.uint8(masks == 1))


def write_echonet(root):
    files = ["FileName,EF,ESV,EDV,FrameHeight,FrameWidth,FPS,NumberOfFrames,Split"]
    tracings = ["FileName,X1,Y1,X2,Y2,Frame"]
    for patient in PATIENTS:
        write_video(root / "Videos" / f"0X{patient}.avi", draw(patient)[0])
        files.append(f"0X{patient},{30 + 4 * patient},40,90,{SIDE},{SIDE},10,{FRAMES},{SPLITS[patient].upper()}")
        for frame, half in ((0, 7), (3, 4)):
            chords = ["16,6,16,26", *(f"{16 - half},{y},{16 + half},{y}" for y in (8, 14, 20, 25))]
            tracings += [f"0X{patient}.avi,{chord},{frame}" for chord in chords]
    write_text(root / "FileList.csv", *files)
    write_text(root / "VolumeTracings.csv", *tracings)


def write_deeplabcut(root):
    for patient in PATIENTS:
        folder = root / "labeled-data" / f"case{patient}"
        write_frames(folder, draw(patient)[0][:2], "img{:02}.png")
        rows = (f"labeled-data/case{patient}/img{frame:02}.png,{8 + patient},9,20,{21 + frame}" for frame in range(2))
        head = ("scorer,model,model,model,model", "bodyparts,apex,apex,base,base", "coords,x,y,x,y")
        write_text(folder / "CollectedData_model.csv", *head, *rows)


def write_manifest(root, name="manifest.csv"):
    """Write a table with a target of every task; ``label`` may be read as classes or as grades."""
    write_videos(root)
    lines = ["file,mask,label,findings,ejection_fraction,frame_labels,anomaly,points,group_id,split"]
    for patient in PATIENTS:
        points = (f"{frame},{name},{8 + patient},{y}" for frame in range(FRAMES) for name, y in (("a", 9), ("b", 20)))
        write_text(root / "points" / f"case{patient}.csv", "frame,point,x,y", *points)
        events = ("1,systole,START", "3,systole,STOP", f"{2 + 2 * (patient % 2)},click,POINT")
        write_text(root / "events" / f"case{patient}.csv", "frame,label,status", *events)
        is_ill = patient % 2
        cells = (
            *(f"case{patient}.mkv", f"case{patient}_mask.mkv"),
            *(("mild", "severe")[is_ill], ("leak", "leak|clot", "clot", "|")[patient % 4], 30 + 4 * patient),
            *(f"events/case{patient}.csv", ("0", "2-4")[is_ill], f"points/case{patient}.csv"),
            *(f"patient{patient}", SPLITS[patient]),
        )
        lines.append(",".join(map(str, cells)))
    write_text(root / name, *lines)


def write_studies(root):
    lines = ["file,study_id,view,label,findings,ejection_fraction,group_id,split"]
    for patient in PATIENTS:
        labels = (("mild", "severe")[patient % 2], ("leak", "leak|clot", "clot", "|")[patient % 4], 30 + 4 * patient)
        for number, view in enumerate(("A2C", "A4C")):
            name = f"case{patient}_{view}.mkv"
            write_video(root / name, draw(patient + number * len(PATIENTS))[0])
            cells = (name, f"study{patient}", view, *labels, f"patient{patient}", SPLITS[patient])
            lines.append(",".join(map(str, cells)))
    write_text(root / "studies.csv", *lines)


def write_mimic(root):
    records = ["dicom_filepath,study_id,subject_id"]
    studies = ["measurement_id,study_id"]
    measurements = ["result,measurement,test_type,measurement_id"]
    (root / "files").mkdir(parents=True)
    for patient in PATIENTS:
        cine = Dataset()
        cine.SOPClassUID = UltrasoundMultiFrameImageStorage
        cine.set_pixel_data(np.concatenate([draw(patient)[0]] * 2), "MONOCHROME2", 8)
        cine.save_as(root / "files" / f"9{patient}_1.dcm", enforce_file_format=True)
        records.append(f"9{patient}_1.dcm,9{patient},{patient}")
        studies.append(f"7{patient},9{patient}")
        measurements.append(f"{30 + 4 * patient},lvef,tte,7{patient}")
        measurements.append(f"{('mild', 'severe')[patient % 2]},regurg,tte,7{patient}")
    write_text(root / "echo-record-list.csv", *records)
    write_text(root / "echo-study-list.csv", *studies)
    write_text(root / "structured-measurement.csv", *measurements)
    write_text(root / "grades.csv", "result,label", "mild,mild", "severe,severe")


def write_annotations(root, task):
    """Write videos with CVAT's export of one task."""
    for patient in PATIENTS:
        tag = '<tag label="{}"/>'.format
        elements = {
            "segmentation": ['<polygon label="lesion" points="8,8;22,8;22,22;8,22"/>'] * FRAMES,
            "classification": [tag(("mild", "severe")[patient % 2])] * FRAMES,
            "multilabel": [(tag("leak"), tag("leak") + tag("clot"), tag("clot"))[patient % 3]] * FRAMES,
            "frame_classification": [tag(("diastole", "systole")[frame // 3]) for frame in range(FRAMES)],
            "instants": [tag("click") * (frame in (1, 4)) for frame in range(FRAMES)],
            "points": [f'<points label="apex" points="{8 + patient},9"/><points label="base" points="9,20"/>'] * FRAMES,
        }[task]
        name = f"case{patient}.mkv"
        write_video(root / name, draw(patient)[0])
        meta = f"<task><name>{name}</name><size>{FRAMES}</size><mode>interpolation</mode><source>{name}</source></task>"
        images = (f'<image id="{n}" name="frame_{n:06}">{element}</image>' for n, element in enumerate(elements))
        head = f"<annotations><version>1.1</version><meta>{meta}</meta>"
        write_text(root / f"case{patient}.xml", head, *images, "</annotations>")


def write_predicted(root):
    """Let ``predict`` write the true masks."""
    write_unlabelled(root.with_name("videos"))
    output = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
    save_model(create_model("unet", outputs=(output,), preset="tiny"), model := root.with_name("model.safetensors"))
    with mock.patch.object(FrameBlock, "classes", lambda block, index: np.uint8(draw(0)[1][block.frames[index]] == 1)):
        main(["predict", str(model), str(root.with_name("videos")), "--out", str(root), "--no-video"])


def write_annotated(root, task):
    """Write the folder of ``annotate`` for the videos of a manifest, whose other targets it keeps."""
    write_manifest(source := root.with_name("source"))
    folder = AnnotatedFolder(root, source, list(list_settings("manifest", task)), classes=["foreground"])
    for patient, (name, case) in enumerate(folder.assign_folders(folder.list_source().cases).items()):
        write_frames(folder.mask_path(name, 0).parent, np.uint8(draw(patient)[1] == 1), "{:06}.png")
        write_json(folder.record_path(name), {"recording": case.recording, "drawn": list(range(FRAMES)), "key": "0"})
    folder.save()


def write_shards(root, task):
    write_manifest(source := root.with_name("source"))
    main(["data", "pack", str(source), *list_settings("manifest", task), "--out", str(root)])


WRITERS = {
    **runpy.run_path(str(REPOSITORY / "plugins/clinic/tests/test_public_data.py"))["MAKERS"],
    "buv": write_folders("rawframes/{kind}/{case}", "masks/{kind}/{case}"),
    "camus": write_camus,
    "cardiac-udc": write_cardiac_udc,
    "class-folders": write_class_folders,
    "deeplabcut": write_deeplabcut,
    "echonet-dynamic": write_echonet,
    "manifest": write_manifest,
    "mimic-iv-echo": write_mimic,
    "nnunet": write_nnunet,
    "normal-videos": write_unlabelled,
    "ovarian": write_ovarian,
    "paired": write_folders("images/{case}", "masks/{case}"),
    "polyps": write_folders("{case}/Frame", "{case}/GT"),
    "predicted-masks": write_predicted,
    "studies": write_studies,
    "unlabelled-videos": write_unlabelled,
    "videos": write_videos,
    "vos": write_folders("JPEGImages/{case}", "Annotations/{case}"),
    "vtus": write_folders("{part}/{case}", "{part}_GT/{case}"),
}
"""For each data set, the function that writes its folder."""

WRITERS_BY_TASK = {"annotated": write_annotated, "annotations": write_annotations, "shards": write_shards}
"""The same for the data sets that need another folder for each task."""

_OF_TABLES = {
    "multilabel": ("dataset.multilabel=true", "dataset.label_column=findings"),
    "ordinal": ("dataset.ordinal=true", "dataset.labels=[mild,severe]"),
    "regression": ("dataset.targets=[ejection_fraction]",),
}
_SETTINGS = {
    "annotations": {"instants": ("dataset.unmarked=background",)},
    "class-folders": {"ordinal": ("dataset.ordinal=true",)},
    "manifest": _OF_TABLES,
    "mimic-iv-echo": {
        "regression": ("dataset.fixed_split=false",),
        "classification": ("dataset.fixed_split=false", "dataset.label=regurg"),
        "ordinal": (
            "dataset.fixed_split=false",
            "dataset.label=regurg",
            "dataset.ordinal=true",
            "dataset.grades={root}/grades.csv",
        ),
    },
    "motion-phantom": {
        "classification": ("dataset.question=order", "dataset.frames=8"),
        "regression": ("dataset.question=ejection_fraction", "dataset.frames=8"),
        "anomaly": ("dataset.question=stall", "dataset.frames=32"),
        "frame_classification": ("dataset.question=phase", "dataset.frames=16"),
    },
    "gait-phantom": {
        "classification": ("dataset.frames=30", "dataset.size=[64,96]", "dataset.videos_per_patient=[1,1]")
    },
    "studies": _OF_TABLES,
}
_SMALL_PHANTOM = {"cases": len(PATIENTS), "patients": len(PATIENTS), "frames": FRAMES, "size": f"[{SIDE},{SIDE}]"}


def list_settings(dataset, task):
    of_all_tasks = ("dataset.unmarked=background",) if dataset == "manifest" else ()
    return (*of_all_tasks, *_SETTINGS.get(dataset, {}).get(task, ()))


def merge_words(*words):
    """Return ``key=value`` words, of which the last counts for each key."""
    return tuple({word.partition("=")[0]: word for word in words}.values())


class Samples:
    """Writes each folder when it is first needed."""

    def __init__(self, home):
        self.home = home
        self._selected = {}

    def select(self, dataset, task):
        """Return the settings with which a run predicts one task of a data set, and the outputs of that task."""
        if (dataset, task) not in self._selected:
            words = self.open(dataset, task)
            index = index_dataset(*resolve_dataset_config(registry(), None, words))
            outputs = tuple(output for output in index.outputs if output.task == task)
            assert outputs, f"the sample of {dataset} has no output of the task {task}, only {index.outputs}"
            names = ",".join(output.name for output in outputs)
            self._selected[dataset, task] = [*words, f"outputs=[{names}]"], outputs
        return self._selected[dataset, task]

    def open(self, dataset, task):
        """Return the settings that read a data set in such a way that it has a task, perhaps among others."""
        spec = registry().get(DatasetSpec, dataset)
        if not spec.can_read and dataset not in WRITERS:
            fields = {field.name for field in dataclasses.fields(resolve(spec.config))}
            small = [f"dataset.{name}={value}" for name, value in _SMALL_PHANTOM.items() if name in fields]
            return merge_words(f"dataset={dataset}", *small, *list_settings(dataset, task))
        root = self._write(dataset, task)
        settings = (word.format(root=root) for word in list_settings(dataset, task))
        return (f"dataset={dataset}", f"dataset.root={root}", *settings)

    def _write(self, dataset, task):
        if dataset in WRITERS_BY_TASK:
            root = self.home / dataset / task / "data"
            write = functools.partial(WRITERS_BY_TASK[dataset], task=task)
        else:
            assert dataset in WRITERS, f"add a function that writes a tiny folder of {dataset} to WRITERS"
            root = self.home / dataset / "data"
            write = WRITERS[dataset]
        if not root.exists():
            write(root)
        return root
