"""Random edits hold the rule: taking one class away never changes another, and a restart changes nothing."""

import random
from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from medvid_annotate import propagation, proposing
from medvid_annotate.indexing import open_project
from medvid_annotate.page.editor import Editor
from medvid_annotate.page.edits import Edit
from medvid_annotate.page.pixels import from_runs, rasterise_stroke
from medvid_annotate.staleness import is_current
from medvid_annotate.tracking_results import write_arrays
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError

SIZE = (8, 12)
FRAMES = 3
PATCHES = ((1, 1, 4, 4), (6, 1, 9, 4), (3, 5, 8, 7))
"""Left, top, right and bottom of what is bright. The stand-in for SAM 2 follows it, so classes often overlap."""
RADIUS = 1.5


@dataclass(frozen=True)
class Shown:
    """What the page shows of a frame: the name of the class that shows in each pixel, and each class by its name."""

    picture: np.ndarray
    whole: dict
    settled: frozenset
    is_drawn: bool


class Session:
    """Uses the page's editor as a person would, and checks each step. It knows a class by its first name."""

    def __init__(self, folder, seed, start):
        self.random = random.Random(seed)
        self.videos = write_video(folder, is_outlined=start == "a file")
        self.editor = Editor(open_project(self.videos))
        self.classes = list(self.editor.project.classes)
        self.from_file = set(self.classes)
        self.add()
        self.add()
        if start == "a model":
            self.propose()

    def propose(self):
        def write(case, store):
            mask = np.zeros(SIZE, np.uint8)
            mask[1:5, 1:5], mask[1:5, 5:9] = 1, 2
            write_arrays(store.proposal_file, ((np.roll(mask, frame, 0), np.array(0.1)) for frame in range(FRAMES)))

        proposing.propose(self.editor.project, "a", SimpleNamespace(propose=write, identity="model", labels=[0, 1, 2]))
        propagation.propagate_video(self.editor.project, "a")
        self.editor = Editor(self.editor.project)

    def load(self, frame):
        """Return the editor's answer once no mask is pending."""
        if any(layer["pending"] for layer in self.editor.frame(0, frame)["layers"]):
            self.editor.segment(0, frame)
        return self.editor.frame(0, frame)

    def look(self):
        frames = []
        for answer in map(self.load, range(FRAMES)):
            layers = dict(zip(self.classes, answer["layers"], strict=True))
            picture = np.full(SIZE, "", object)
            whole = {name: from_runs(layer["whole"] or [], SIZE) for name, layer in layers.items()}
            for name, layer in layers.items():
                visible = from_runs(layer["runs"] or [], SIZE)
                assert whole[name][visible].all()
                assert (picture[visible] == "").all()
                picture[visible] = name
            assert np.array_equal(picture != "", np.any(list(whole.values()), axis=0))
            settled = frozenset(name for name, layer in layers.items() if layer["settled"])
            frames.append(Shown(picture, whole, settled, answer["drawn"]))
        return frames

    def use(self, tool, name, frame, path=()):
        answer = self.load(frame)
        seen = {label: layer["whole"] or [] for label, layer in enumerate(answer["layers"], 1)}
        edit = Edit(tool, self.classes.index(name) + 1, list(path), RADIUS, seen, answer["revision"])
        self.editor.edit(edit, 0, frame)

    def choose_path(self):
        return [(self.random.uniform(0, SIZE[1]), self.random.uniform(0, SIZE[0])) for _ in range(2)]

    def add(self):
        if len(self.classes) < 4:
            before = self.look() if self.classes else []
            self.classes.append(name := f"class {self.random.random()}")
            self.editor.add_class(name)
            for old, new in zip(before, self.look(), strict=False):
                assert_same([old], [new])
                assert (new.is_drawn, name in new.settled) == (old.is_drawn, False)

    def rename(self):
        before, name = self.look(), self.random.choice(self.classes)
        if name not in self.from_file:
            self.editor.rename_class(f"name {self.random.random()}", self.classes.index(name) + 1)
            assert_same(before, self.look())

    def delete(self, name=None):
        name = name or self.random.choice(self.classes)
        if len(self.classes) == 1 or name in self.from_file:
            return
        before, was_current = self.look(), is_current(self.editor.project, "a")
        self.editor.delete_class(self.classes.index(name) + 1)
        self.classes.remove(name)
        assert_same(before, self.look(), apart_from=name)
        if was_current:
            self.follow()
            assert_same(before, self.look(), apart_from=name, in_order=False)

    def paint(self):
        name, frame, path = self.random.choice(self.classes), self.random.randrange(FRAMES), self.choose_path()
        tool = self.random.choice(["brush", "brush", "brush", "eraser", "nothing"])
        touched = np.ones(SIZE, bool) if tool == "nothing" else rasterise_stroke(path, RADIUS, SIZE, 1)
        before = self.look()
        self.use(tool, name, frame, path)
        after = self.look()
        assert_same(before, after, apart_from=name)
        old, new = before[frame], after[frame]
        assert np.array_equal(new.whole[name], np.where(touched, tool == "brush", old.whole[name]))
        assert np.array_equal(new.picture[~touched], old.picture[~touched])
        assert ((new.picture[touched] == name) == (tool == "brush")).all()
        if self.random.random() < 0.2:
            self.editor.undo_or_redo("", is_undo=True)
            assert_same(before, self.look())

    def box(self):
        name, frame, before = self.random.choice(self.classes), self.random.randrange(FRAMES), self.look()
        if self.load(frame)["layers"][self.classes.index(name)]["origin"] != "drawn":
            left, top, right, bottom = self.random.choice(PATCHES)
            self.use("box", name, frame, [(left, top), (right, bottom)])
            assert_same(before, self.look(), apart_from=name, in_order=False)

    def clear(self):
        name, before = self.random.choice(self.classes), self.look()
        self.use("clear", name, self.random.randrange(FRAMES))
        assert_same(before, self.look(), apart_from=name, in_order=False)

    def accept(self, frame=None):
        frame, before = self.random.randrange(FRAMES) if frame is None else frame, self.look()
        labelled = {name for name, layer in zip(self.classes, self.load(frame)["layers"], strict=True) if layer["runs"]}
        if labelled:
            self.use("accept", self.random.choice(self.classes), frame)
            after = self.look()
            assert after[frame].settled == labelled
            for old, new in zip(before, after, strict=True):
                assert np.array_equal(old.picture, new.picture)
                assert all(np.array_equal(old.whole[name], new.whole[name]) for name in self.classes)

    def cross_and_take_away(self):
        """Brush a new class across a frame, accept the frame, and remove the class again in one of four ways."""
        if len(self.classes) == 4:
            return
        frame, path, before = self.random.randrange(FRAMES), self.choose_path(), self.look()
        self.add()
        name = self.classes[-1]
        self.use("brush", name, frame, path)
        self.accept(frame)
        if self.random.random() < 0.5:
            self.restart()
        if (tool := self.random.choice(["eraser", "nothing", "clear", "delete"])) == "delete":
            self.delete(name)
        else:
            self.use(tool, name, frame, path)
        for old, new in zip(before, self.look(), strict=True):
            assert np.array_equal(old.picture, new.picture)

    def follow(self):
        before = self.look()
        if self.editor.project.keyframes("a") or not is_current(self.editor.project, "a"):
            self.editor.follow(0)
            self.editor.propagation_worker._thread.join()
            assert self.editor.propagation_worker.state()["problem"] == ""
        for old, new in zip(before, self.look(), strict=True):
            assert new.settled == old.settled
            assert all(np.array_equal(old.whole[name], new.whole[name]) for name in old.settled)

    def restart(self):
        before, files, origins = self.look(), self.read_files(), self.editor.state("", 0)["origins"]
        self.editor = Editor(open_project(self.videos))
        after = self.look()
        assert_same(before, after)
        assert [frame.is_drawn for frame in after] == [frame.is_drawn for frame in before]
        assert (self.editor.state("", 0)["origins"], self.read_files()) == (origins, files)

    def read_files(self):
        return {path: path.read_bytes() for path in self.editor.project.out.rglob("*") if path.is_file()}

    def save(self):
        """The data set has the page's drawn frames, with the page's pixels, and no pixel of an unknown class."""
        project, case = self.editor.project, None
        with suppress(DataError):
            summary = self.editor.save()["summary"]
            case = project.folder.with_masks("a", project.videos["a"].case)
        shown = self.look()
        drawn = [frame for frame in range(FRAMES) if shown[frame].is_drawn]
        if case is None:
            assert not drawn
            return
        assert f": {len(drawn)} drawn and" in summary
        labelled = [frame for frame in range(FRAMES) if case.is_labelled(frame)]
        assert [frame for frame in labelled if frame not in case.model_labelled] == drawn
        unknown = [self.classes[label - 1] for label in case.unknown_classes]
        for frame, mask in zip(labelled, read_masks(case.streams["mask"], labelled), strict=True):
            assert not np.isin(mask, case.unknown_classes).any()
            if frame in drawn or is_current(project, "a"):
                compared = ~np.isin(shown[frame].picture, unknown)
                names = np.array(["", *self.classes], object)[mask]
                assert np.array_equal(names[compared], shown[frame].picture[compared])


def assert_same(before, after, apart_from=None, in_order=True):
    """All classes but one have the same pixels, and are drawn on the same frames."""
    for old, new in zip(before, after, strict=True):
        assert old.settled - {apart_from} == new.settled - {apart_from}
        for name in old.whole.keys() - {apart_from}:
            assert np.array_equal(old.whole[name], new.whole[name])
        compared = (old.picture != apart_from) & (new.picture != apart_from)
        assert not in_order or np.array_equal(old.picture[compared], new.picture[compared])


def write_video(folder, is_outlined):
    (folder / "a").mkdir(parents=True)
    for frame in range(FRAMES):
        image = np.full(SIZE, frame, np.uint8)
        for left, top, right, bottom in PATCHES:
            image[top:bottom, left:right] = 200
        Image.fromarray(image).save(folder / "a" / f"{frame}.png")
    if is_outlined:
        shapes = '<polygon label="wall" points="1,1;7,1;7,4;1,4"/><polygon label="cyst" points="3,2;6,2;6,7;3,7"/>'
        image = f'<image id="0" name="a/0.png" width="{SIZE[1]}" height="{SIZE[0]}">{shapes}</image>'
        (folder / "annotations.xml").write_text(f"<annotations><version>1.1</version>{image}</annotations>")
    return folder


STEPS = {
    "paint": 10,
    "box": 4,
    "accept": 3,
    "clear": 4,
    "cross_and_take_away": 3,
    "follow": 5,
    "add": 1,
    "delete": 4,
    "rename": 1,
    "restart": 2,
    "save": 3,
}


@pytest.mark.slow
@pytest.mark.parametrize("start", ["nothing", "a file", "a model"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 8))])
def test_taking_a_class_away_changes_no_other_and_a_restart_nothing(tmp_path, stand_in, start, seed):
    session = Session(tmp_path / "videos", seed, start)
    for step in session.random.choices(list(STEPS), list(STEPS.values()), k=40):
        getattr(session, step)()
    session.restart()
    session.save()
