"""Random sequences of edits, compared with a simple model: each pixel keeps its classes in a pile."""

import random
from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np
import pytest
from PIL import Image

from medvid_annotate.indexing import open_project
from medvid_annotate.page.editor import Editor
from medvid_annotate.page.edits import Edit
from medvid_annotate.page.pixels import from_runs, rasterise_stroke
from medvid_annotate.staleness import is_current
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError

SIZE = (6, 8)
FRAMES = 3
PIXELS = list(np.ndindex(SIZE))


@dataclass(frozen=True)
class Sheet:
    """What a person has drawn on a frame: the classes that they have settled, and those of each pixel, top first."""

    settled: frozenset = frozenset()
    piles: dict = field(default_factory=lambda: dict.fromkeys(PIXELS, ()))

    def erase(self, name, where):
        piles = {at: tuple(each for each in pile if each != name or not where[at]) for at, pile in self.piles.items()}
        return Sheet(self.settled | {name}, piles)

    def brush(self, name, where):
        piles = self.erase(name, where).piles
        return Sheet(self.settled | {name}, {at: (name,) * int(where[at]) + pile for at, pile in piles.items()})

    def adopt(self, name, shown):
        if name in self.settled:
            return self
        return Sheet(self.settled | {name}, {at: pile + (name,) * int(shown[at]) for at, pile in self.piles.items()})

    def forget(self, name):
        return Sheet(self.settled - {name}, self.erase(name, np.ones(SIZE, bool)).piles)

    def pixels(self, name):
        return np.array([name in self.piles[at] for at in PIXELS]).reshape(SIZE)


class Session:
    """Does each step on the page's editor and in the model. The model knows a class by its first name."""

    def __init__(self, videos, seed):
        self.random = random.Random(seed)
        self.videos = videos
        self.classes = []
        self.sheets = [Sheet()] * FRAMES
        self.restart()
        self.add()
        self.add()

    def restart(self):
        self.editor = Editor(open_project(self.videos))
        self.steps = {(tab, back): [] for tab in "ab" for back in (True, False)}

    def add(self):
        if len(self.classes) < 4:
            self.classes.append(f"class {self.random.random()}")
            self.editor.add_class(self.classes[-1])

    def rename(self):
        self.editor.rename_class(f"name {self.random.random()}", self.random.randint(1, len(self.classes)))

    def delete(self):
        if len(self.classes) > 1:
            label = self.random.randint(1, len(self.classes))
            self.editor.delete_class(label)
            name = self.classes.pop(label - 1)
            self.sheets = [sheet.forget(name) for sheet in self.sheets]
            for key, steps in self.steps.items():
                left = [(frame, one.forget(name), other.forget(name)) for frame, one, other in steps]
                self.steps[key] = [step for step in left if step[1] != step[2]]

    def follow(self):
        if any(sheet.settled for sheet in self.sheets):
            self.editor.follow(0)
            self.editor.propagation_worker._thread.join()
            assert self.editor.propagation_worker.state()["problem"] == ""

    def edit(self):
        frame = self.random.randrange(FRAMES)
        label = self.random.randint(1, len(self.classes))
        tab = self.random.choice("aaab")
        tool = self.random.choice(["brush"] * 5 + ["eraser"] * 2 + ["clear"] * 2 + ["nothing", "accept"])
        path = [(self.random.uniform(0, SIZE[1]), self.random.uniform(0, SIZE[0])) for _ in range(2)]
        shown = self.editor.frame(0, frame)
        seen = {number: layer["whole"] or [] for number, layer in enumerate(shown["layers"], 1)}
        before = sheet = self.sheets[frame]
        for number, name in enumerate(self.classes, 1):
            if seen[number] if tool == "accept" else number == label:
                sheet = sheet.adopt(name, from_runs(seen[number], SIZE))
        name = self.classes[label - 1]
        touched = np.ones(SIZE, bool) if tool == "nothing" else rasterise_stroke(path, 1.5, SIZE, 1)
        if tool == "clear":
            sheet = sheet.forget(name)
        elif tool != "accept":
            sheet = sheet.brush(name, touched) if tool == "brush" else sheet.erase(name, touched)
        if sheet != before:
            self.editor.edit(Edit(tool, label, path, 1.5, seen, shown["revision"], tab), 0, frame)
            self.sheets[frame] = sheet
            self.steps[tab, True].append((frame, before, sheet))
            self.steps[tab, False].clear()

    def retrace(self):
        tab = self.random.choice("aaab")
        back = self.random.random() < 0.7
        assert self.editor.state(tab, 0)["undo" if back else "redo"] == bool(self.steps[tab, back])
        if not self.steps[tab, back]:
            return
        frame, wanted, expected = self.steps[tab, back].pop()
        if self.sheets[frame] != expected:
            with pytest.raises(DataError, match="another tab"):
                self.editor.undo_or_redo(tab, back)
            return
        self.editor.undo_or_redo(tab, back)
        self.sheets[frame] = wanted
        self.steps[tab, not back].append((frame, expected, wanted))

    def check_page(self):
        for frame, sheet in enumerate(self.sheets):
            shown = self.editor.frame(0, frame)
            assert all(layer["settled"] for layer in shown["layers"]) == (sheet.settled == set(self.classes))
            for name, layer in zip(self.classes, shown["layers"], strict=True):
                assert (layer["origin"] == "drawn") == (name in sheet.settled)
                assert name not in sheet.settled or np.array_equal(from_runs(layer["whole"], SIZE), sheet.pixels(name))

    def check_data_set(self):
        project = self.editor.project
        case = None
        with suppress(DataError):
            case = project.folder.with_masks("a", project.videos["a"].case)
        complete = {frame for frame, sheet in enumerate(self.sheets) if sheet.settled == set(self.classes)}
        if case is None:
            assert not complete
            return
        known = {label: name for label, name in enumerate(self.classes, 1) if label not in case.unknown_classes}
        labelled = [frame for frame in range(FRAMES) if case.is_labelled(frame)]
        assert complete <= set(labelled) - set(case.model_labelled)
        for frame, mask in zip(labelled, read_masks(case.streams["mask"], labelled), strict=True):
            assert not np.isin(mask, case.unknown_classes).any()
            if frame not in case.model_labelled:
                sheet = self.sheets[frame]
                assert np.array_equal(mask > 0, np.any([sheet.pixels(name) for name in known.values()], axis=0))
                assert all(sheet.pixels(name)[mask == label].all() for label, name in known.items())
        if is_current(project, "a"):
            assert set(known.values()) == set().union(*(sheet.settled for sheet in self.sheets))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_no_sequence_of_steps_loses_or_invents_a_drawing(tmp_path, stand_in, seed):
    (folder := tmp_path / "videos" / "a").mkdir(parents=True)
    for frame in range(FRAMES):
        image = np.full(SIZE, frame, np.uint8)
        image[1:4, 1:3] = image[2:5, 5:7] = 200
        Image.fromarray(image).save(folder / f"{frame}.png")
    session = Session(folder.parent, seed)
    weights = {"edit": 20, "retrace": 7, "follow": 3, "add": 2, "delete": 2, "rename": 1, "restart": 1}
    for step in session.random.choices(list(weights), list(weights.values()), k=50):
        getattr(session, step)()
        session.check_page()
        session.check_data_set()
