"""Nothing that was drawn is lost, nothing undrawn becomes truth, and labels keep their meaning."""

import json
import math

import pytest

from medvid import open_dataset
from medvid.cohort.contents import warn_of_empty_masks
from medvid.cohort.splits.scanning import scan_contents
from medvid_core.errors import DataError

TOOLS = ["coco", "cvat", "labelme", "label_studio"]
GLAND, NODULE = ("gland", (5, 5, 30)), ("nodule", (15, 15, 10))


@pytest.fixture
def root(exports, tmp_path):
    """A video of eight frames, called a."""
    exports.write_video(tmp_path / "a.mkv", exports.make_frames(8))
    return tmp_path


def track(exports, keyframes, frames, outside=None):
    """Return a track as CVAT exports it: a shape on each of the frames, and one that is outside."""
    shapes = [exports.polygon(NODULE[1], frame=n, keyframe=int(n in keyframes), outside=0) for n in frames]
    shapes += [exports.polygon(NODULE[1], frame=outside, keyframe=1, outside=1)] * (outside is not None)
    return f'<track id="0" label="nodule">{"".join(shapes)}</track>'


def list_frames(exports, root, **settings):
    return [frame for _, frame in exports.areas(root, **settings)]


def test_a_stated_order_wins_and_what_it_hides_is_named(exports, root):
    shapes = exports.polygon(GLAND[1], label="gland", z_order=1), exports.polygon(NODULE[1], label="nodule")
    exports.write(root, exports.xml(exports.describe_task("a.mkv", 8), exports.image(2, *shapes)))
    assert exports.areas(root) == {("a", 2): {"gland": 900}}
    assert "frame 2, an outline of 'nodule' is hidden behind one of 'gland'" in str(
        open_dataset(root).cases[0].notes[0]
    )


@pytest.mark.parametrize("tool", TOOLS)
def test_ignored_pixels_are_unlabelled_and_background_cuts_holes(exports, root, tool):
    shapes = [("_background_", (6, 6, 5)), GLAND, ("__ignore__", (40, 5, 20))]
    exports.write(root, getattr(exports, tool)({"a_0.png": shapes, "a_5.png": [("Ignore", (1, 1, 5))]}))
    assert exports.areas(root) == {("a", 0): {"gland": 875, "?": 400}}
    assert open_dataset(root).outputs[0].classes == ("gland",)


@pytest.mark.parametrize("tool", TOOLS)
def test_the_spellings_of_a_class_are_one_unless_all_are_listed(exports, root, tool):
    names = {0: "B-lines", 2: "B-lines", 5: "b lines"}
    exports.write(root, getattr(exports, tool)({f"a_{n}.png": [(name, NODULE[1])] for n, name in names.items()}))
    assert exports.areas(root) == {("a", n): {"B-lines": 100} for n in names}
    assert "'B-lines' and 'b lines' are treated as one" in str(open_dataset(root).notes[0])
    assert exports.areas(root, classes=["B-lines", "b lines"]) == {("a", n): {name: 100} for n, name in names.items()}


def test_the_same_work_in_two_formats_is_read_once(exports, root):
    exports.write(root, exports.cvat({"a_0.png": [GLAND, NODULE]}))
    exports.write(root, exports.coco({"a_0.png": [("nodule", (15.01, 15, 10)), GLAND]}))
    assert exports.areas(root) == {("a", 0): {"gland": 800, "nodule": 100}}


@pytest.mark.parametrize("tool", ["coco", "labelme", "label_studio"])
def test_a_file_is_recognised_whatever_comes_first(exports, root, tool):
    for name, text in getattr(exports, tool)({"a_0.png": [NODULE]}).items():
        exports.write(root, {name: text.replace("{", f'{{"remark": {list(range(30_000))}, ', 1)})
    assert exports.areas(root) == {("a", 0): {"nodule": 100}}


def test_files_that_are_skipped_are_named_with_their_cause(exports, root):
    exports.write(root, exports.coco({"a_0.png": [NODULE], "b_0.png": [NODULE]}))
    exports.write(root, {"b.mkv": "cut short", "voc.xml": "<annotation/>"})
    index = open_dataset(root)
    assert "whose video cannot be read" in index.skipped["b_0.png in instances.json"]
    (note,) = map(str, index.notes)
    assert all(fact in note for fact in ("not read", "format: voc.xml."))


def test_a_mask_from_before_march_2023_has_its_pixels(exports, root):
    mask = '<mask label="nodule" rle="0, 100" left="5" top="5" width="9" height="9"/>'
    exports.write(root, exports.xml(exports.describe_task("a.mkv", 8), exports.image(3, mask)))
    assert exports.areas(root) == {("a", 3): {"nodule": 100}}


def test_deleted_frames_are_neither_interpolated_nor_empty(exports, root):
    exports.write(root, exports.xml(exports.describe_task("a.mkv", 8), track(exports, (2, 3, 7), (2, 3, 7))))
    assert list_frames(exports, root) == [2, 3, 7]
    assert list_frames(exports, root, mask_empty="absent") == [0, 1, 2, 3, 7]
    images = exports.image(0), exports.image(2, exports.polygon(NODULE[1], label="nodule"))
    exports.write(root, exports.xml(exports.describe_task("a.mkv", 8), *images))
    assert list_frames(exports, root, mask_empty="absent") == [0, 2]


@pytest.mark.parametrize(("job_ends", "labelled"), [((4, 7), [0, 1, 2]), ((7,), [0, 1, 2, 3, 4, 5])])
def test_a_track_that_only_the_end_of_its_job_closes_is_open(exports, root, job_ends, labelled):
    task = exports.describe_task("a.mkv", 8, job_ends=job_ends)
    exports.write(root, exports.xml(task, track(exports, (0, 2), range(5), outside=5)))
    assert list_frames(exports, root) == labelled


def test_an_open_track_in_coco_ends_with_its_last_keyframe(exports, root):
    (text,) = exports.coco({f"a_{n}.png": [("nodule", (5 + min(n, 2), 5, 10))] for n in range(8)}).values()
    data = json.loads(text)
    for frame, entry in enumerate(data["annotations"]):
        entry["attributes"] = {"track_id": 0, "keyframe": frame in (0, 2)}
    exports.write(root, {"instances.json": json.dumps(data)})
    assert list_frames(exports, root) == [0, 1, 2]


def test_a_choice_is_the_class_of_a_region_without_a_label(exports, root):
    regions = [
        {**exports.region(square, **value), "id": kind}
        for kind, square in (("adenoma", (5, 5, 10)), ("hyperplastic", (25, 5, 20)))
        for value in ({}, {"choices": [kind]})
    ]
    exports.write(root, exports.studio_tasks({"a_0.png": regions}))
    assert exports.areas(root) == {("a", 0): {"adenoma": 100, "hyperplastic": 400}}


def tag(exports, root, video, tags, *shapes):
    """Export tags, given as frame → labels; the shapes lie on frame 0."""
    exports.write_video(root / f"{video}.mkv", exports.make_frames(8, ord(video)))
    elements = [[f'<tag label="{label}"/>' for label in tags.get(n, ())] + list(shapes) * (n == 0) for n in range(8)]
    images = (exports.image(n, *own) for n, own in enumerate(elements))
    (text,) = exports.xml(exports.describe_task(f"{video}.mkv", 8), *images).values()
    exports.write(root, {f"{video}.xml": text})


def read_frame_labels(root, **settings):
    index = open_dataset(root, **settings)
    classes, values = index.outputs[-1].classes, index.cases[0].frame_targets["frame_label"]
    return "".join("." if math.isnan(value) else classes[int(value)] for value in values)


def test_tags_on_some_frames_are_their_labels(exports, root):
    tag(exports, root, "a", {1: "x", 2: "x", 5: "y"})
    assert [output.task for output in open_dataset(root).outputs] == ["frame_classification"]
    assert read_frame_labels(root) == ".xx..y.."
    assert read_frame_labels(root, labels=["x"], untagged="o") == "oxxooooo"
    with pytest.raises(DataError, match=r"All tags and timeline labels are 'x'.*dataset\.untagged"):
        open_dataset(root, labels=["x"])
    tag(exports, root, "a", {1: "xz", 5: "y"})
    with pytest.raises(DataError, match=r"Frame 1 of a has the tags 'x' and 'z'.*dataset\.labels"):
        open_dataset(root)


def test_a_tag_on_one_frame_or_on_all_is_the_label_of_the_video(exports, root):
    tag(exports, root, "a", {3: "x"}, exports.polygon(NODULE[1], label="nodule"))
    tag(exports, root, "b", dict.fromkeys(range(8), "y"))
    index = open_dataset(root)
    assert [(output.task, output.classes) for output in index.outputs] == [
        ("segmentation", ("nodule",)),
        ("classification", ("x", "y")),
    ]
    assert [(case.targets, case.mask_count) for case in index.cases] == [({"label": 0}, 1), ({"label": 1}, 0)]
    assert read_frame_labels(root, tags="frames", unmarked="unknown") == "...x...."
    assert len(open_dataset(root, tags="none").outputs) == 1
    tag(exports, root, "b", {0: "xy"})
    assert [case.targets["label"] for case in open_dataset(root).cases] == [(1, 0), (1, 1)]


def test_the_timeline_of_label_studio_counts_from_1_at_its_own_rate(exports, root):
    spans = (("x", 1, 2), ("y", 4, 4))
    values = [{"ranges": [{"start": start, "end": end}], "timelinelabels": [label]} for label, start, end in spans]
    results = [{"from_name": "phase", "to_name": "image", "value": value} for value in values]
    exports.write(root, exports.studio_tasks({"a.mkv": results}))
    assert read_frame_labels(root) == "xx.y...."
    assert read_frame_labels(root, timeline_fps=12.5) == "xxxx..yy"


def test_the_sound_track_of_label_studio_counts_seconds(exports, root):
    first, second = {"start": 0, "end": 0.13}, {"start": 0.12, "end": 0.32}
    values = [
        ("r", first | {"labels": ["x"]}),
        ("s", second | {"labels": ["y"]}),
        ("s", second | {"choices": ["loud"]}),
    ]
    results = [{"id": key, "from_name": "phase", "to_name": "audio", "value": value} for key, value in values]
    exports.write(root, exports.studio_tasks({"a.mkv": [each | {"original_length": 0.32} for each in results]}))
    assert read_frame_labels(root) == read_frame_labels(root, timeline_fps=10) == "xxxyyyyy"
    assert "dataset.timeline_fps has no effect" in " ".join(map(str, open_dataset(root, timeline_fps=10).notes))


@pytest.mark.parametrize(
    ("value", "cause"), [({"rating": 3}, "type rating"), ({"start": 1, "end": 2, "timeserieslabels": ["x"]}, "series")]
)
def test_results_of_label_studio_that_are_not_read_are_named(exports, root, value, cause):
    result = {"from_name": "grade", "to_name": "image", "type": list(value)[-1], "value": value}
    exports.write(root, exports.studio_tasks({"a.mkv": [result]}))
    with pytest.raises(DataError, match=f"{cause} are not read"):
        open_dataset(root)


def test_a_slip_of_a_tag_keeps_the_task(exports, root):
    tag(exports, root, "a", dict(enumerate(["x", "x", "x", "xy", "y", "y", "y"])))
    assert read_frame_labels(root, untagged="o") == "xxxyyyyo"
    for name, tagged in (("a", 20), ("b", 19)):
        exports.write_video(root / "long" / f"{name}.mkv", exports.make_frames(20, tagged))
        images = (exports.image(frame, f'<tag label="{name}"/>') for frame in range(tagged))
        exports.write(root / "long" / f"{name}.zip", exports.xml(exports.describe_task(f"{name}.mkv", 20), *images))
    assert [case.targets for case in open_dataset(root / "long").cases] == [{"label": 0}, {"label": 1}]


def test_bouts_on_a_timeline_have_a_background_and_may_overlap(exports, root):
    def read(*spans, **settings):
        values = [{"ranges": [{"start": start, "end": end}], "timelinelabels": [label]} for label, start, end in spans]
        results = [{"from_name": "action", "to_name": "image", "value": value} for value in values]
        exports.write(root, exports.studio_tasks({"a.mkv": results}))
        return open_dataset(root, **settings).cases[0].frame_targets

    assert read(("x", 4, 5)) == {"frame_label": (0, 0, 0, 1, 1, 0, 0, 0)}
    both = read(("x", 1, 4), ("y", 3, 6), unmarked="background")
    assert both == {"x": (1, 1, 1, 1, 0, 0, 0, 0), "y": (0, 0, 1, 1, 1, 1, 0, 0)}


def test_only_a_video_that_was_looked_at_is_background(exports, root):
    for seed, name in enumerate("bc", 1):
        exports.write_video(root / f"{name}.mkv", exports.make_frames(8, seed))
    value = {"ranges": [{"start": 4, "end": 5}], "timelinelabels": ["x"]}
    bout = {"from_name": "action", "to_name": "image", "value": value}
    done = {"a.mkv": [{"result": [bout]}], "b.mkv": [{"result": []}], "c.mkv": []}
    tasks = [{"data": {"image": name}, "annotations": own} for name, own in done.items()]
    exports.write(root, {"project.json": json.dumps(tasks)})
    assert [case.case_id for case in open_dataset(root).cases if case.frame_targets] == ["a", "b"]


def test_a_choice_in_label_studio_is_the_label_of_its_video(exports, root):
    exports.write_video(root / "b.mkv", exports.make_frames(8, 1))
    choice = {"from_name": "kind", "to_name": "image"}
    results = {f"{n}.mkv": [choice | {"value": {"choices": [kind]}}] for n, kind in (("a", "well"), ("b", "ill"))}
    exports.write(root, exports.studio_tasks(results))
    index = open_dataset(root)
    assert [index.outputs[0].classes[case.targets["label"]] for case in index.cases] == ["well", "ill"]


def test_lines_are_called_what_they_are(exports, root):
    line = '<polyline label="pleura" points="5,5;20,8"/>'
    exports.write(root, exports.xml(exports.describe_task("a.mkv", 8), exports.image(3, line)))
    with pytest.raises(DataError, match="polylines of 'pleura' enclose no pixels"):
        open_dataset(root)


def test_masks_with_one_of_several_classes_are_not_empty(exports, root):
    exports.write(root, exports.coco({f"a_{n}.png": [("xyz"[n % 3], NODULE[1])] for n in range(6)}))
    index = open_dataset(root)
    assert warn_of_empty_masks(index.cases, scan_contents(index.cases, index.outputs), None) == []


@pytest.mark.slow
@pytest.mark.parametrize(("model", "output"), [("cnn", "label"), ("unet", "mask")])
def test_a_model_trains_on_its_part_of_tags_and_outlines(exports, medvid, tmp_path, model, output):
    for number, name in enumerate("abcdefghij"):
        shapes = [exports.polygon(NODULE[1], label="nodule")] * (number > 0)
        tag(exports, tmp_path / "data", name, {0: "xy"[number % 2]}, *shapes)
    medvid("--model", model, "--data", tmp_path / "data", "preset=tiny", "train.max_steps=2", "--out", tmp_path / "run")
    record = json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))
    assert (record["status"], [each["name"] for each in record["dataset"]["outputs"]]) == ("done", [output])
