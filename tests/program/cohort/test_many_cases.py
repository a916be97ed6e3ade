"""What is done for all cases at once gives the same as its definition for one case."""

import dataclasses
import hashlib
import json
import math
import os
import random

import numpy as np
import pytest

from medvid.cohort import index as indexing
from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.memory import CaseMemory
from medvid.cohort.splits.assignment import split_cases
from medvid.settings.split import SplitConfig
from medvid.system.hashes import hash_value, to_canonical_json_items, to_plain_data
from medvid_core import limits
from medvid_core.data.cases import Case, Index, Source, TimeStamps, replace_fields
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json
from medvid_core.specs import DatasetSpec, OutputSpec

OUTPUTS = (
    OutputSpec(name="grade", task="classification", classes=("a", "b", "é")),
    OutputSpec(name="ef", task="regression", classes=("EF",)),
    OutputSpec(name="signs", task="multilabel", classes=("p", "q")),
)
SOURCES = {
    "reader": ["video", "lab.module:read", "medvid_core.module:read"],
    "paths": [(), (__file__, "", "absent")],
    "values": [(), (0, 1), [0, 2], []],
    "nonzero": [False, True],
    "ignore": [-1, 255],
    "configured": [False, True],
    "options": [None, (), 0, (1, 'é"', 2.5, None, True, (math.nan,)), {"b": 1, "a": [2]}, np.arange(3)],
    "kind": ["image", "mask"],
    "as_recorded": [False, True],
    "url": ["", "s3://bucket"],
}


def source(rng):
    return Source(**{name: rng.choice(values) for name, values in SOURCES.items()})


def cases(seed, count):
    rng, found = random.Random(seed), []
    for number in rng.sample(range(count), count):
        targets = {
            "grade": rng.choice([0, 0, 1, 2]),
            "ef": rng.choice([rng.random(), 3, (1.5,), np.float32(0.1)]),
            "signs": (rng.randint(0, 1), rng.choice([0.0, 1.0, math.nan])),
        }
        case = Case(
            case_id=f"é{number}",
            group_id=f"patient-{rng.randrange(count // 2)}",
            frames=rng.randint(11, 30),
            streams={"video": source(rng), "mask": source(rng), "age": source(rng)},
            targets={name: value for name, value in targets.items() if rng.random() < 0.9},
            stratum=rng.choice("ab"),
            labelled=rng.choice([None, (0, 2)]),
            times_s=rng.choice([(), TimeStamps((1.0, 2.0), 3.0), (1.0, 2.0)]),
            points=rng.choice([{}, {"apex": {10: ((1.0, 2.0),), 2: ((math.nan, 1.0),)}}]),
            frame_targets=rng.choice([{}, {"phase": (1.0, math.nan)}]),
            history=rng.choice([{}, {"ef": ((1.0, 2.0),)}]),
        )
        found.append(case)
    return found


def test_a_source_is_written_as_its_plain_data():
    assert set(SOURCES) == {
        field.name for field in dataclasses.fields(Source)
    }  # `to_canonical_json_items` names each field
    rng = random.Random(0)
    some = [source(rng) for _ in range(300)]
    assert list(to_canonical_json_items(some)) == [json.dumps(to_plain_data(each), sort_keys=True) for each in some]


def known(case):
    values = {"targets": case.targets, "frame_targets": case.frame_targets, "history": case.history}
    streams = {name: each for name, each in case.streams.items() if name != "video" or not each.paths}
    return {
        "case": [case.case_id, case.group_id, case.frames, case.labelled],
        "times_s": np.asarray(case.stated_timing[1], np.float64),
        "streams": streams,
        "sizes": {
            name: [os.path.getsize(path) if os.path.exists(path) else 0 for path in each.paths]
            for name, each in streams.items()
        },
        **({"points": case.points} if case.points else {}),
        **{kind: {name: np.asarray(value, np.float64) for name, value in of.items()} for kind, of in values.items()},
    }


def test_the_fingerprint_is_the_hash_of_what_is_known():
    some = cases(1, 230)
    assert fingerprint(Index(cases=tuple(some), outputs=())) == hash_value([known(case) for case in some])


def parts_of_many_draws():
    digest = hashlib.sha256()
    for seed in range(36):
        config = SplitConfig(seed=seed, stratify=("auto", "compound", "none")[seed % 3])
        splits = split_cases(cases(seed, 20 + 5 * seed), config, outputs=OUTPUTS[seed // 12 :])
        digest.update(json.dumps({part: [case.case_id for case in each] for part, each in splits.items()}).encode())
    return digest.hexdigest()[:16]


def test_parts_are_those_of_earlier_releases():
    assert parts_of_many_draws() == "0720c32cfbf362bf"


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"case_id": "é7"}, "'é7' occurs twice"),
        ({"targets": {"grade": 3}}, "'odd': the target 'grade' .* is 3"),
        ({"targets": {"grade": (0, 1)}}, "'odd': .* must be a number"),
        ({"targets": {"ef": math.nan}}, "'odd': .* leave it out"),
        ({"targets": {"ef": math.inf}}, "'odd': .* a finite number"),
        ({"targets": {"signs": (math.nan, math.nan)}}, "'odd': .* must be 2 numbers"),
        ({"targets": {"signs": 1}}, "'odd': .* must be 2 numbers"),
        ({"frame_targets": {"grade": (0.0,)}}, "'odd': .* one for each of its 4 frames"),
    ],
)
def test_one_fault_among_many_cases_is_found(monkeypatch, change, said):
    video, targets = {"video": Source(reader="lab:read")}, {"grade": 1, "ef": 0.5, "signs": (1, math.nan)}
    some = [Case(case_id=f"é{number}", group_id="a", frames=4, streams=video, targets=targets) for number in range(200)]
    some[150] = dataclasses.replace(some[150], **{"case_id": "odd", **change})
    monkeypatch.setattr(indexing, "call_reference", lambda *_: Index(cases=tuple(some), outputs=OUTPUTS))
    with pytest.raises(DataError, match=said):
        indexing.index_dataset(DatasetSpec(name="many", tasks=(), index="lab:index"), None, None)


def test_an_altered_case_forgets_what_it_had_cached():
    case = Case(case_id="a", group_id="a", frames=4, streams={"mask": Source(reader="frames")}, labelled=(1,))
    assert case.annotated == (1,)
    assert replace_fields(case, labelled=(2,)) == dataclasses.replace(case, labelled=(2,))
    assert (replace_fields(case, labelled=(2,)).annotated, case.labelled) == ((2,), (1,))


@pytest.mark.parametrize(("opening", "closing"), [("[1,", "]"), ('{"a":', "}")])
def test_json_may_be_nested_exactly_to_the_limit(opening, closing):
    assert parse_json(opening * limits.NESTING + '"[["' + closing * limits.NESTING)
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_json(opening * limits.NESTING + "{}" + closing * limits.NESTING)


@pytest.mark.parametrize(
    "values",
    [
        [('é"', number, None, number > 2, (0.5, number)) for number in range(9)],
        [(1,), (1.0,), (True,), (math.nan,)],
        [(1,), (1, 2), (), (3,)],
        [Source(reader="a", values=(0, one), options=("b", 2)) for one in (1, 1, 1.0, True)],
        [(), ()],
        [],
    ],
)
def test_columns_are_written_as_their_single_values(values):
    assert list(to_canonical_json_items(values)) == [json.dumps(to_plain_data(each), sort_keys=True) for each in values]


@pytest.mark.parametrize("key", ["", "synthetic"])
@pytest.mark.parametrize("count", [0, 25])
def test_a_memory_is_written_as_its_plain_data(monkeypatch, key, count):
    monkeypatch.setattr("medvid.cohort.memory.secrets.token_hex", lambda size: "ab" * size)
    monkeypatch.setattr("medvid.cohort.memory.key_fingerprint", lambda: key)
    some, clips = cases(2, count), {"é3": 2}
    some[::2] = [replace_fields(case, recording=case.case_id, study_uid="1.2", public_name='"ü') for case in some[::2]]
    memory = CaseMemory.from_dict(json.loads("".join(CaseMemory.stream_json(some, clips))))
    assert (memory.salt, memory.key) == ("ab" * 32, key)
    assert [(name, each.recording, each.clips, each.public_name) for name, each in memory.cases.items()] == [
        (case.case_id, *memory.hash_texts([case.recording]), clips.get(case.case_id, 0), case.public_name)
        for case in some
    ]
    wanted = json.dumps(memory.to_dict())
    monkeypatch.setattr("medvid.cohort.memory._CASES_PER_BATCH", 4)
    assert "".join(CaseMemory.stream_json(some, clips)) == wanted


@pytest.mark.parametrize(
    "text",
    [
        "[NaN, -Infinity, 1e999]",
        f"[{2**64}, {-(2**70)}, -0, -0.0, 1E2, 5e-324, 1e-999, 0.1000000000000000055511151231257827]",
        '{"a": 1, "b": "\\u00e9\\ud83d\\ude00", "a": 2}',
        '"\\ud800"',
        '"\ud800"',
        b'\xef\xbb\xbf{"a": 1}',
        '["é"]'.encode("utf-16"),
        json.dumps(np.random.default_rng(0).integers(0, 2**62, 2000).view(np.float64).tolist()),
    ],
    ids=range(8),
)
def test_json_is_read_as_python_reads_it(text):
    assert repr(parse_json(text)) == repr(json.loads(text))
