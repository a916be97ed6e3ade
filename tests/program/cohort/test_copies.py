"""Near copies, patient columns and DICOM identifiers join cases, and a given split keeps each patient in one part."""

import json
from dataclasses import replace

import av
import numpy as np
import pytest
from PIL import Image

from medvid.cohort import near_duplicates
from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.identity import identify_patients
from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonymisation import pseudonymise_index
from medvid.cohort.recognition import recognise_patients
from medvid.cohort.splits.assignment import split_cases
from medvid.cohort.splits.overlap import find_overlap_ids
from medvid.runs.flaws import collect_flaws
from medvid.settings.split import SplitConfig
from medvid_core import DataError
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import Remark


def draw_tissue(seed, size=96):
    coarse = np.random.default_rng(seed).integers(40, 220, (10, 10), np.uint8)
    return np.array(Image.fromarray(coarse).resize((size, size), Image.Resampling.BICUBIC))


def save_still(path, pixels, **options):
    Image.fromarray(pixels).save(path, **options)
    source = Source(reader="frames", paths=(str(path),))
    return Case(case_id=path.stem, group_id=path.stem, frames=1, streams={"video": source})


def save_video(path, frames, codec="mpeg4", size=96):
    with av.open(str(path), "w") as file:
        stream = file.add_stream(codec, rate=25)
        stream.width = stream.height = size
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "gray")))
        file.mux(stream.encode())
    source = Source(reader="video", paths=(str(path),))
    return Case(case_id=path.stem, group_id=path.stem, frames=len(frames), streams={"video": source})


def make_case(name, group="", **fields):
    source = Source(reader="tests:draw", options=name)
    return Case(case_id=name, group_id=group or name, frames=1, streams={"video": source}, **fields)


def join(cases):
    return identify_patients(Index(cases=tuple(cases), outputs=()))


def list_joined(cases):
    """Return the names of each patient's cases, if there are several."""
    patients = {}
    for case in join(cases).cases:
        patients.setdefault(case.group_id, []).append(case.case_id)
    return sorted(" ".join(names) for names in patients.values() if len(names) > 1)


@pytest.fixture
def others(tmp_path):
    return [save_still(tmp_path / f"other{seed}.png", draw_tissue(100 + seed)) for seed in range(4)]


def test_copies_of_a_still_are_one_patient(tmp_path, others):
    calipers = draw_tissue(0, 256)
    calipers[100, 80:89] = calipers[96:105, 84] = 255
    cases = [
        save_still(tmp_path / "a.png", draw_tissue(0)),
        save_still(tmp_path / "small.jpg", draw_tissue(0, 57), quality=50),
        save_still(tmp_path / "dark.bmp", draw_tissue(0) // 2),
        save_still(tmp_path / "measured.png", calipers),
    ]
    assert list_joined([*cases, *others]) == ["a small dark measured"]


def test_mirrored_cropped_and_labelled_stills_are_copies(tmp_path, others):
    labelled = draw_tissue(3, 256)
    labelled[224:240, 16:64] += 14
    labelled[224:240:2, 16:64:2] = 255
    copied = {
        "mirrored": draw_tissue(0)[:, ::-1],
        "flipped": draw_tissue(1)[::-1],
        "cropped": draw_tissue(2, 200)[10:-10, 10:-10],
        "labelled": labelled,
    }
    cases = [save_still(tmp_path / f"{seed}.png", draw_tissue(seed)) for seed in range(4)]
    cases += [save_still(tmp_path / f"{name}.png", pixels) for name, pixels in copied.items()]
    assert list_joined([*cases, *others]) == ["0 mirrored", "1 flipped", "2 cropped", "3 labelled"]


def test_stills_of_a_fixed_camera_are_no_copies(tmp_path):
    cases = []
    for person in range(12):
        scene = draw_tissue(person % 2)
        scene[7 * person : 7 * person + 14, 40:54] = 255
        cases.append(save_still(tmp_path / f"{person}.png", scene))
    assert list_joined(cases) == []


def test_plain_shapes_on_opposite_sides_are_no_mirrored_copies(tmp_path, others):
    rows, columns = np.mgrid[:48, :48]
    disc = np.uint8(240 * (np.hypot(rows - 20, columns - 14) < 10))
    cases = [save_still(tmp_path / "left.png", disc), save_still(tmp_path / "right.png", disc[:, ::-1])]
    assert list_joined([*cases, *others]) == []


def test_copies_that_leave_nobody_to_test_mark_the_score(tmp_path):
    index = join([save_still(tmp_path / f"{size}.png", draw_tissue(0, size)) for size in range(60, 66)])
    assert len({case.group_id for case in index.cases}) == 6
    assert list(collect_flaws(index.notes)) == ["unknown_patients"]
    named = replace(index.cases[0], metadata={"surname": "Same"}, group_id="same")
    assert list(collect_flaws(pseudonymise_index(replace(index, cases=(named,))).notes)) == ["unknown_patients"]


@pytest.mark.parametrize(("most_frames", "joined"), [(50_000, "a small trimmed"), (10, "a small")])
def test_copies_of_a_video_are_one_patient(tmp_path, others, monkeypatch, most_frames, joined):
    monkeypatch.setattr(near_duplicates, "_MAX_DATASET_FRAMES", most_frames)
    frames = [np.roll(draw_tissue(0), 4 * step, 1) for step in range(16)]
    cases = [
        save_video(tmp_path / "a.mp4", frames),
        save_video(tmp_path / "small.mkv", frames, "ffv1", size=60),
        save_video(tmp_path / "trimmed.avi", frames[5:14]),
    ]
    assert list_joined([*cases, *others]) == [joined]


def test_a_common_sector_or_background_joins_nobody(tmp_path):
    rows, columns = np.indices((96, 96))
    sector = np.abs(columns - 48) < rows / 2
    cases = [save_still(tmp_path / f"s{seed}.png", (100 + draw_tissue(seed) // 3) * sector) for seed in range(6)]
    for person in range(6):
        frames = [draw_tissue(9) for _ in range(8)]
        for step, frame in enumerate(frames):
            frame[10 + 12 * person : 18 + 12 * person, 8 * step : 8 * step + 6] = 255
        cases.append(save_video(tmp_path / f"w{person}.mp4", frames))
    index = join(cases)
    assert (len({case.group_id for case in index.cases}), index.notes) == (12, ())


def film_animal(seed, frames=6, walks=True, radius=2.5):
    """Return frames in which a dark animal, too small to show much in a thumbnail, is on the same floor as all."""
    rng, (rows, columns) = np.random.default_rng(seed), np.indices((128, 128))
    start, end = rng.uniform(10, 118, (2, 2))
    way = np.linspace(start, end if walks else start, frames)
    floor = 60 + draw_tissue(9, 128) * 0.8
    scenes = [np.where(np.hypot(rows - y, columns - x) < radius, 40, floor) for y, x in way]
    return [np.uint8(scene + rng.integers(0, 4, scene.shape)) for scene in scenes]


def save_animal(path, frames, is_named=True, **options):
    if len(frames) == 1:
        case = save_still(path.with_suffix(".jpg"), frames[0], quality=90)
    else:
        case = save_video(path.with_suffix(".mkv"), frames, **{"size": 128, **options})
    return replace(case, group_id=f"mouse {path.name}") if is_named else case


@pytest.mark.parametrize(("count", "is_named"), [(2, True), (8, True), (8, False)])
@pytest.mark.parametrize("filming", [{}, {"walks": False}, {"frames": 1}])
def test_subjects_before_one_camera_stay_apart_and_their_copies_do_not(tmp_path, others, count, is_named, filming):
    films = [film_animal(seed, **filming) for seed in range(count)]
    cases = [save_animal(tmp_path / f"a{seed}", film, is_named) for seed, film in enumerate(films)]
    darker = [np.uint8(0.8 * frame) for frame in films[0][1:] or films[0]]
    cases.append(save_animal(tmp_path / "copy", darker, is_named, size=96))
    assert list_joined([*cases, *others]) == ["a0 copy"]


def test_calipers_on_a_copy_overrule_its_patient(tmp_path, others):
    measured = draw_tissue(0, 256)
    measured[100, 80:89] = measured[96:105, 84] = 255
    cases = [save_animal(tmp_path / "a", [draw_tissue(0, 256)]), save_animal(tmp_path / "measured", [measured])]
    assert list_joined([*cases, *others]) == ["a measured"]


@pytest.mark.parametrize("radius", [1.5, 3])
def test_a_run_takes_no_new_subject_before_its_camera_for_a_copy(tmp_path, radius):
    cases = [save_animal(tmp_path / f"a{seed}", film_animal(seed, radius=radius)) for seed in range(16)]
    memory = CaseMemory.from_cases(join(cases[:8]).cases)
    assert not recognise_patients(memory, join(cases[8:]).cases, memory.cases, False, None).suspected


def recognise(learnt, new):
    memory = CaseMemory.from_cases(join(learnt).cases)
    return recognise_patients(memory, join(new).cases, memory.cases, False, None).suspected


@pytest.mark.parametrize("count", [1, 2, 8])
@pytest.mark.parametrize("frames", [1, 4])
def test_a_run_tells_a_new_resting_subject_from_a_copy(tmp_path, others, count, frames):
    films = [film_animal(seed, frames, walks=False, radius=2) for seed in range(count + 1)]
    *learnt, new = (save_animal(tmp_path / f"a{seed}", film) for seed, film in enumerate(films))
    copy = save_animal(tmp_path / "copy", [np.uint8(0.8 * frame) for frame in films[0]], size=96)
    assert recognise([*learnt, *others], [new]) == set()
    assert recognise([*learnt, *others], [copy]) == {"copy"}


def test_thumbnails_that_show_only_the_scene_overrule_no_patient(tmp_path, others):
    visible = [save_animal(tmp_path / f"a{seed}", film_animal(seed, 1, radius=3)) for seed in range(8)]
    learnt, new = (save_animal(tmp_path / f"a{seed}", film_animal(seed, 1, radius=0.7)) for seed in (8, 9))
    memory = CaseMemory.from_cases([*join([*visible, *others]).cases, *join([learnt]).cases])
    assert not recognise_patients(memory, join([new]).cases, memory.cases, False, None).suspected


def test_a_run_knows_a_copy_with_or_without_calipers_under_another_patient(tmp_path, others):
    pixels = draw_tissue(0, 256)
    pixels[100, 80:89] = pixels[96:105, 84] = 255
    plain = save_animal(tmp_path / "plain", [draw_tissue(0, 256)])
    measured = save_animal(tmp_path / "measured", [pixels])
    assert recognise([plain, *others], [measured]) == {"measured"}
    assert recognise([measured, *others], [plain]) == {"plain"}


def test_copies_are_found_across_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(near_duplicates, "_BLOCK_SIZE", 8)
    cases = [save_still(tmp_path / f"{n}.jpg", draw_tissue(n % 30, 48 + n // 30 * 20)) for n in range(60)]
    assert list_joined(cases) == sorted(f"{n} {n + 30}" for n in range(30))


@pytest.mark.parametrize("column", ["patient_id", "Patient ID", "subject", "MRN", "Anon. Subject No"])
def test_a_patient_column_joins_cases(column):
    cells = ["P-01", "p1", "7", "007.0", "1-11", "11-1", "", "", "Anonymous", "anonymous", "n/a", "n/a", "?", "?"]
    cases = [make_case(f"c{n}", metadata={column: cell, "site": "A"}) for n, cell in enumerate(cells)]
    assert list_joined(cases) == ["c0 c1", "c2 c3"]


def test_links_of_different_kinds_are_transitive(tmp_path, others):
    cases = [
        save_still(tmp_path / "a.png", draw_tissue(0)),
        replace(save_still(tmp_path / "b.jpg", draw_tissue(0)), metadata={"MRN": "5"}),
        make_case("c", metadata={"MRN": "5"}, aliases=("from a header",)),
        make_case("d", "visit", aliases=("from a header",)),
        make_case("e", "visit"),
        make_case("f", metadata={"subject": "5"}),
    ]
    assert list_joined([*cases, *others]) == ["a b c d e"]


def test_dicom_ids_join_named_cases_unless_an_anonymiser_wrote_them():
    def read(patients, notes=()):
        infos = [CineInfo(1, patient=patient, notes=notes) for patient in patients]
        streams = [make_case(str(n)).streams for n in range(len(infos))]
        return [info.case(case_id=f"c{n}", group_id=f"g{n}", streams=streams[n]) for n, info in enumerate(infos)]

    assert list_joined(read("aabcd")) == ["c0 c1"]
    assert list_joined(read("aaaaa")) == []
    assert list_joined(read("aabcd", (Remark("doubt", "in any words", code=CineInfo.PLACEHOLDER),))) == []


def test_joins_leave_the_fingerprint_that_earlier_runs_recorded():
    cases = [make_case(f"c{n}", metadata={"subject": str(n // 2)}) for n in range(6)]
    assert len(list_joined(cases)) == 3
    assert fingerprint(join(cases)) == fingerprint(Index(cases=tuple(cases), outputs=()))


def test_a_run_recognises_copies_and_columns_in_other_data(tmp_path, others):
    own = [replace(case, metadata={"patient_id": f"P{n}"}) for n, case in enumerate(others)]
    stored = "".join(CaseMemory.stream_json(join(own).cases, {}))
    assert '"P1"' not in stored
    new = [
        save_still(tmp_path / "copy.jpg", draw_tissue(100, 64)),
        replace(save_still(tmp_path / "again.png", draw_tissue(1)), metadata={"Subject": "P1"}),
        replace(save_still(tmp_path / "new.png", draw_tissue(2)), metadata={"Subject": "P9"}),
        save_still(tmp_path / "tested.jpg", draw_tissue(103, 64)),
    ]
    memory = CaseMemory.from_dict(json.loads(stored))
    recognition = recognise_patients(memory, join(new).cases, ["other0", "other1", "other2"], False, None)
    assert (recognition.known_ids, recognition.namesakes) == ({"copy"}, {"again"})
    assert not any(each["sketch"] for each in memory.to_dict(with_sketches=False)["cases"].values())


GIVEN = {"a1": "train", "a2": "val", "a3": "test", "b1": "train", "b2": "val", "c1": "train", "d1": "test"}


def list_ids(splits):
    return [" ".join(case.case_id for case in splits[part]) for part in ("train", "val", "test")]


def test_a_given_split_keeps_each_patient_in_the_last_part():
    cases = [make_case(name, name[0], split=part) for name, part in GIVEN.items()]
    splits = split_cases(cases, SplitConfig())
    assert list_ids(splits) == ["c1", "b2", "a3 d1"]
    assert find_overlap_ids(cases, splits, SplitConfig()) == ("a1", "a2", "b1")
    assert list_ids(split_cases(cases, SplitConfig(keep_shared=True))) == ["a1 b1 c1", "a2 b2", "a3 d1"]
    with pytest.raises(DataError, match=r"all 2 training cases .*split.keep_shared=true"):
        split_cases(cases[:5], SplitConfig())


def test_given_folds_train_on_no_tested_or_held_out_patient(tmp_path):
    cases = [make_case(name, name[0]) for name in ("a1", "a2", "b1", "c1", "d1", "d2")]
    folds = [{"test": ["a1", "b1"], "val": []}, {"test": ["a2", "c1", "d1"], "val": []}]
    (tmp_path / "folds.json").write_text(json.dumps({"held_out": ["d2"], "folds": folds}))
    config = SplitConfig(file=str(tmp_path / "folds.json"), fold=0)
    splits = split_cases(cases, config)
    assert list_ids(splits) == ["c1", "", "a1 b1"]
    assert find_overlap_ids(cases, splits, config) == ("a2", "d1")
    assert list_ids(split_cases(cases, replace(config, keep_shared=True)))[0] == "a2 c1 d1"
