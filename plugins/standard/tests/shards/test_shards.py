"""Shards hold what the original held; damage costs a case, and an outage costs none."""

import functools
import gzip
import http.server
import json
import shutil
import tarfile
import threading
from dataclasses import replace
from pathlib import Path

import av
import fsspec
import numpy as np
import pytest
import webdataset
from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem
from PIL import Image

from medvid import open_dataset
from medvid.cohort.notes import GUESSED_FRAMES
from medvid.cohort.splits.opening import open_data
from medvid.media.fan import check_fans, fan_box
from medvid.settings.composition import resolve_config
from medvid.system.hashes import hash_json_items, hash_value, to_canonical_json, to_plain_data
from medvid_core.config.settings import ClipConfig
from medvid_core.data import sampling
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import image_size, read_case_masks, read_images, read_numbers, read_stream
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.remarks import Remark
from medvid_standard.baselines import trivial as baselines
from medvid_standard.datasets.stills import FRAMES_NOTE, STILLS_NOTE
from medvid_standard.shards import dataset, index_rows, layout, reader, store, writer
from medvid_standard.shards.times import frame_times
from medvid_standard.tools.pack import pack as packing
from medvid_standard.tools.pack.finishing import SKIPPED_CASE_REASON
from medvid_standard.tools.pack.pack import pack

ECHO = {"cases": 5, "frames": 6, "size": [48, 48]}


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setenv(store.RETRY_TIMEOUT_VARIABLE, "0")
    monkeypatch.setattr(store, "_SUCCEEDED_REQUESTS", set())
    reader._fetch_frame_table.cache_clear()


@pytest.fixture
def by_requests(monkeypatch):
    """Let a folder read each range with its own `cat_file`, as an object store does."""
    monkeypatch.setattr(LocalFileSystem, "cat_ranges", AbstractFileSystem.cat_ranges)


def words(settings):
    return [f"dataset.{key}={value}" for key, value in settings.items()]


@pytest.fixture(scope="module")
def echo(tmp_path_factory):
    out = tmp_path_factory.mktemp("echo")
    pack("echo-phantom", words(ECHO), str(out), 2)
    return out


@pytest.fixture
def packed(echo, tmp_path):
    return Path(shutil.copytree(echo, tmp_path / "packed"))


@pytest.fixture
def table(tmp_path):
    """A manifest with every kind of annotation, colour in one frame, sparse masks, a fan mask and a bare video."""
    root, rng = tmp_path / "SECRET", np.random.default_rng(0)
    lines = ["file,mask,label,frame_labels,points,group_id,study_id,split,fps,spacing_mm,view,age,ef,site"]
    for number, split in enumerate(("train", "train", "val", "test")):
        for folder in (f"c{number}", f"m{number}"):
            (root / folder).mkdir(parents=True)
        for frame in range(4):
            image = rng.integers(0, 256, (20, 24, 3) if frame == 2 else (20, 24), np.uint8)
            Image.fromarray(image).save(root / f"c{number}" / f"{frame}.png")
            if frame % 2:
                mask = np.pad(np.full((8, 12), 255, np.uint8), ((frame, 12 - frame), (6, 6)))
                Image.fromarray(mask).save(root / f"m{number}" / f"{frame}.png")
        (root / f"p{number}.csv").write_text(f"frame,point,x,y\n1,apex,3.5,{number + 2}\n3,base,7,8\n")
        lines.append(
            f"c{number},m{number},{'ab'[number % 2]},0-1:in;3:out,p{number}.csv,g{number},s{number},{split},12.5,"
            f"0.3 0.4,A4C,{60 + number if number else ''},55.{number},north"
        )
    Image.fromarray(np.pad(np.full((10, 12), 255, np.uint8), ((2, 8), (3, 9)))).save(root / "c0" / "fan.png")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


TABLE = {"mask_sparse": True, "covariates": ["age"], "targets": ["ef"]}


def assert_same(copy: Index, original: Index):
    assert copy.outputs == original.outputs
    for ours, theirs in zip(copy.cases, original.cases, strict=True):
        assert repr(replace(ours, streams={})) == repr(replace(theirs, streams={}))  # NaN equals nothing
        assert frame_times(ours) == frame_times(theirs)
        frames, size = [*range(theirs.frames - 1, -1, -1), 0], image_size(theirs.streams["video"])
        for name, source in theirs.streams.items():
            if name == "mask":
                found, wanted = (read_case_masks(case, frames, size)[0] for case in (ours, theirs))
            else:
                read = read_numbers if source.kind == "numbers" else read_stream
                found, wanted = read(ours.streams[name], frames), read(source, frames)
            np.testing.assert_array_equal(found, wanted, strict=True)


def test_all_that_a_manifest_holds_is_kept_but_its_paths(table, tmp_path):
    assert pack(str(table), words(TABLE), str(tmp_path / "out"), 3) == {}
    copy, original = open_dataset(tmp_path / "out"), open_dataset(table, **TABLE)
    assert len(original.outputs) == 5
    assert_same(copy, original)
    assert fan_box(copy.cases[0], "mask") == fan_box(original.cases[0], "mask") == (2, 3, 10, 12)
    check_fans(copy.cases[:1], "mask")
    with pytest.raises(DataError, match="has no fan mask"):
        check_fans(copy.cases[1:], "mask")
    assert b"SECRET" not in everything(tmp_path / "out")


def test_each_case_keeps_its_notes_and_their_kind(tmp_path):
    (tmp_path / "clip").mkdir()
    for frame in range(4):
        Image.new("L", (4, 4), frame).save(tmp_path / "clip" / f"{frame}.png")
    (tmp_path / "manifest.csv").write_text("file,frame_labels\nclip,0-3:a;1:b;3:a\n")
    pack(str(tmp_path / "manifest.csv"), [], str(tmp_path / "shards"), 1)
    copy, original = open_dataset(tmp_path / "shards"), open_dataset(tmp_path / "manifest.csv")
    assert (copy.notes, copy.cases[0].notes) == (original.notes, original.cases[0].notes)
    assert [type(note) for note in copy.cases[0].notes] == [str, Remark]


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (STILLS_NOTE.text, STILLS_NOTE.code),
        (GUESSED_FRAMES.text, GUESSED_FRAMES.code),
        (FRAMES_NOTE.text, ""),
        # As existing shards hold them:
        ("the pictures are read as separate stills; if they are frames of a video, set dataset.stills=false", "stills"),
        ("the pictures may be separate stills, but are read as frames of a video", "guessed_frames"),
        ("the PatientID is a placeholder, such as ANONYMOUS", "placeholder_patient"),
        ("The PatientID is a placeholder, such as ANONYMOUS", "placeholder_patient"),
        ("a tag marks the video as slow motion or time lapse", "slow_motion"),
    ],
)
def test_a_stored_note_is_recognised_in_each_of_its_wordings(text, code):
    assert index_rows.restore_notes([text], [text]) == (Remark("note", text, code=code),)


def everything(folder):
    return b"".join((gzip.decompress if p.suffix == ".gz" else bytes)(p.read_bytes()) for p in folder.iterdir())


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("echo-phantom", {**ECHO, "cases": 2}),
        ("motion-phantom", {"patients": 2, "question": "progression", "size": [32, 32]}),
    ],
)
def test_phantoms_are_kept_in_an_object_store(name, settings, tmp_path):
    url = f"memory://{tmp_path.name}/echo"
    pack(name, words(settings), url, 1)
    assert_same(open_dataset(url), open_dataset(name, **settings))
    fsspec.filesystem("memory").rm(url, recursive=True)


def drawn(source, frames):
    shape = {"vector": (2, 5, 6), "points": (3, 2), "numbers": (4,)}.get(source.kind, (5, 6))
    found = np.stack([np.random.default_rng(frame).uniform(0, 255, shape) for frame in frames])
    return found.astype(np.uint8 if source.kind in ("image", "mask") else np.float32)


def test_streams_of_every_kind_are_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "drawn", drawn, raising=False)
    monkeypatch.setattr(writer, "MAX_DECODED_BYTES", 200)  # two frames
    kinds = {"video": "image", "flow": "vector", "joints": "points", "person": "mask", "ecg": "numbers"}
    streams = {name: Source(reader=f"{writer.__name__}:drawn", kind=kind) for name, kind in kinds.items()}
    case = Case(case_id="a", group_id="b", frames=5, streams=streams)
    with open(tmp_path / layout.format_shard_name(0), "wb") as tar:
        row = {**writer.write_case(tar, "0", case, ()), "shard": [0, tar.tell()]}
    copy = index_rows.deserialise_case(json.loads(json.dumps(row)), str(tmp_path))
    assert_same(Index(cases=(copy,), outputs=()), Index(cases=(case,), outputs=()))
    with pytest.raises(DataError, match="Frame 5 was requested"):
        read_images(copy.streams["video"], [5])


def test_webdataset_reads_them(echo):
    files = [f"file:{path.as_posix()}" for path in sorted(echo.glob("*.tar"))]
    samples = list(webdataset.WebDataset(files, shardshuffle=False).decode("pil"))
    for sample, case in zip(samples, open_dataset("echo-phantom", **ECHO).cases, strict=True):
        assert sample["json"]["case"]["targets"] == case.targets
        frames = np.stack([sample[f"video.{frame:06d}.png"] for frame in range(6)])
        np.testing.assert_array_equal(frames, read_images(case.streams["video"], range(6)))
        mask = np.asarray(sample["mask.000003.png"])[..., 0]
        np.testing.assert_array_equal(mask, read_case_masks(case, [3], (48, 48))[0][0])


@pytest.fixture
def requests(by_requests, monkeypatch):
    """Name, first byte and end of all that is read."""
    asked, read = [], LocalFileSystem.cat_file

    def noted(self, path, start=None, end=None, **more):
        asked.append((Path(path).name, start, end))
        return read(self, path, start, end, **more)

    monkeypatch.setattr(LocalFileSystem, "cat_file", noted)
    return asked


def test_start_reads_no_shard_and_a_clip_only_its_frames(packed, requests, monkeypatch):
    monkeypatch.setattr("medvid.cohort.contents._SCAN_CACHE", {})
    data = open_data(resolve_config(registry(), "unet", str(packed)))
    assert {name for name, _, _ in requests} == {layout.HEADER_FILE, layout.INDEX_FILE}
    original = open_data(resolve_config(registry(), "unet", "echo-phantom", words(ECHO)))
    assert [[c.case_id for c in part] for part in data.splits.values()] == [
        [c.case_id for c in part] for part in original.splits.values()
    ]
    with tarfile.open(packed / layout.format_shard_name(0)) as tar:
        spans = {each.name: (each.offset_data, each.offset_data + each.size) for each in tar}
    first, second, fourth = (spans[f"000000001.video.00000{frame}.png"] for frame in (1, 2, 4))
    requests.clear()
    read_images(data.index.cases[1].streams["video"], [2, 1, 4, 4])
    assert [tuple(span) for _, *span in requests] == [spans["000000001.table.json"], (first[0], fourth[1])]
    monkeypatch.setattr(reader, "MERGE_GAP_BYTES", 1024)  # as if frames were large
    requests.clear()
    read_images(data.index.cases[1].streams["video"], [2, 1, 4, 4])
    assert [tuple(span) for _, *span in requests] == [(first[0], second[1]), fourth]


def test_the_original_data_set_still_suggests_its_settings_and_no_others(vtus, tmp_path):
    root, out = vtus(), tmp_path / "out"
    pack(str(root), [], str(out), 10)
    head = json.loads((out / layout.HEADER_FILE).read_text("utf-8"))
    defaults = {**head["defaults"], "cache": "elsewhere", "clip.black_out": False}
    (out / layout.HEADER_FILE).write_text(json.dumps({**head, "defaults": defaults}))
    ours, theirs = (resolve_config(registry(), "unet", str(each)) for each in (out, root))
    assert replace(ours.config, dataset=theirs.config.dataset, data_root=str(root)) == theirs.config
    assert (ours.config.clip.sampling, ours.original) == ("dense", "vtus")


def test_videos_without_annotation_are_packed_too(table, tmp_path):
    (table / "manifest.csv").write_text("file,mask\nc0,m0\nc1,\n")
    assert pack(str(table), ["dataset.mask_sparse=true"], str(tmp_path / "some"), 10) == {}
    assert open_dataset(tmp_path / "some").skipped == {"c1": "it has no annotation"}
    assert [case.case_id for case in dataset.unlabelled(tmp_path / "some", None).cases] == ["c0", "c1"]
    pack(str(table / "c2"), [], str(tmp_path / "loose"), 10)
    assert [case.frames for case in dataset.unlabelled(tmp_path / "loose", None).cases] == [4]


def test_a_damaged_case_costs_one_case_until_it_is_repaired(table, tmp_path, medvid, capsys):
    file, out = table / "c1" / "1.png", tmp_path / "out"
    whole, command = file.read_bytes(), ("data", "pack", table, *words(TABLE), "--out", out, "--cases-per-shard", 3)
    file.write_bytes(whole[:100])
    with pytest.raises(SystemExit, match="1"):
        medvid(*command)
    assert "excluded c1: " in capsys.readouterr().err
    original = open_dataset(table, **TABLE)
    assert open_dataset(out).skipped == {"(unnamed 1)": SKIPPED_CASE_REASON}
    assert_same(open_dataset(out), replace(original, cases=(original.cases[0], *original.cases[2:])))
    assert b"SECRET" not in everything(out)
    with tarfile.open(out / layout.format_shard_name(0)) as tar:
        assert {name[:9] for name in tar.getnames()} == {"000000000", "000000002"}
    file.write_bytes(whole)
    medvid(*command)
    assert "kept     1 of 2 shards" in capsys.readouterr().err
    assert_same(open_dataset(out), original)


@pytest.fixture
def clips(tmp_path):
    """Four videos, each with a folder of masks."""
    root, rng = tmp_path / "clips", np.random.default_rng(0)
    for name in ("a", "DOE_JOHN", "x", "y"):
        (root / f"{name}_mask").mkdir(parents=True)
        with av.open(str(root / f"{name}.mp4"), "w") as container:
            stream = container.add_stream("mpeg4", rate=25, width=32, height=32)
            for frame, image in enumerate(rng.integers(0, 256, (3, 32, 32, 3), np.uint8)):
                container.mux(stream.encode(av.VideoFrame.from_ndarray(image, "rgb24")))
                Image.fromarray(np.pad(np.full((8, 8), 255, np.uint8), 12)).save(root / f"{name}_mask/{frame}.png")
            container.mux(stream.encode())
    return root


@pytest.mark.parametrize("name", ["DOE_JOHN.mp4", "DOE_JOHN_mask/0.png", "DOE_JOHN_mask/1.png"])
@pytest.mark.parametrize("per_shard", [1, 3])
def test_a_truncated_file_is_named_only_in_the_terminal_and_can_be_repaired(clips, name, per_shard, medvid, capsys):
    file, out = clips / name, clips.with_name("out")
    whole, command = file.read_bytes(), ("data", "pack", clips, "--out", out, "--cases-per-shard", per_shard)
    file.write_bytes(whole[: 20 if name.endswith("0.png") else len(whole) // 2])
    with pytest.raises(SystemExit, match="1"):
        medvid(*command)
    assert "excluded DOE_JOHN: " in capsys.readouterr().err
    assert b"DOE" not in everything(out)
    assert (len(open_dataset(out).cases), len(open_dataset(out).skipped)) == (3, 1)
    file.write_bytes(whole)
    medvid(*command)
    assert_same(open_dataset(out), open_dataset(clips))
    assert not open_dataset(out).skipped


@pytest.mark.parametrize(
    "change",
    [
        lambda root: (root / "x.mp4").unlink(),
        lambda root: shutil.copy(root / "y.mp4", root / "x.mp4"),
        lambda root: Image.new("L", (32, 32)).save(root / "x_mask/1.png"),
    ],
)
def test_a_pack_that_lacks_a_case_is_not_overwritten_by_other_data(clips, change, tmp_path):
    (clips / "a.mp4").write_bytes(b"torn")
    assert list(pack(str(clips), [], str(tmp_path / "out"), 2)) == ["a"]
    before = files(tmp_path / "out")
    change(clips)
    with pytest.raises(DataError, match="holds other data"):
        pack(str(clips), [], str(tmp_path / "out"), 2)
    assert files(tmp_path / "out") == before


def test_a_forgotten_setting_is_said_once_and_leaves_nothing(clips, medvid, capsys, tmp_path):
    for file in clips.glob("*/*.png"):
        Image.fromarray(np.pad(np.tile(np.uint8([1, 2]), (8, 4)), 12)).save(file)
    command = ("data", "pack", clips, "--out", tmp_path / "out")
    with pytest.raises(SystemExit, match="2"):
        medvid(*command)
    said = capsys.readouterr().err
    assert (said.count("belong to no class"), "excluded 4 cases (" in said) == (1, True)
    assert not (tmp_path / "out").exists()
    medvid(*command[:3], "dataset.classes=[background,lv,wall]", *command[3:])
    assert len(open_dataset(tmp_path / "out").cases) == 4


def test_a_frame_that_was_changed_is_packed_again(table, tmp_path):
    pack(str(table), words(TABLE), str(tmp_path / "out"), 3)
    Image.fromarray(np.zeros((20, 24), np.uint8)).save(table / "c1" / "1.png")  # no fingerprint looks at this frame
    pack(str(table), words(TABLE), str(tmp_path / "out"), 3)
    assert_same(open_dataset(tmp_path / "out"), open_dataset(table, **TABLE))


def files(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_a_stopped_pack_goes_on(echo, packed, monkeypatch):
    (packed / layout.HEADER_FILE).unlink()
    (packed / layout.format_shard_name(1)).write_bytes(b"torn")
    (packed / layout.format_shard_name(7)).write_bytes(b"of an attempt with smaller shards")
    (packed / layout.format_shard_name(2, "rows.gz")).write_bytes(b"\x1f\x8b")
    with pytest.raises(DataError, match="data pack was stopped, repeat it"):
        open_dataset(packed)
    written, write = [], packing._write_shard
    monkeypatch.setattr(packing, "_write_shard", lambda *given: written.append(given[1].index) or write(*given))
    pack("echo-phantom", words(ECHO), str(packed), 2)
    assert written == [1, 2]
    assert files(packed) == files(echo)


def test_nothing_else_is_overwritten(packed, tmp_path):
    other = words({**ECHO, "seed": 5, "cases": 1})
    with pytest.raises(DataError, match=f"holds other data.*remove {layout.HEADER_FILE}"):
        pack("echo-phantom", other, str(packed), 2)
    (packed / layout.HEADER_FILE).unlink()
    pack("echo-phantom", other, str(packed), 2)
    assert len(open_dataset(packed).cases) == len(list(packed.glob("*.tar"))) == 1
    with pytest.raises(DataError, match="holds something else, such as packed"):
        pack("echo-phantom", other, str(tmp_path), 2)


@pytest.mark.parametrize("what", ["000000000.video.000002.png", "000000000.table.json"])
def test_an_altered_byte_costs_its_case(echo, packed, what):
    shard = packed / layout.format_shard_name(0)
    with tarfile.open(shard) as tar:
        place = tar.getmember(what).offset_data + 60
    content = bytearray(shard.read_bytes())
    content[place] ^= 1
    shard.write_bytes(content)
    first, second, *_ = open_dataset(packed).cases
    with pytest.raises(DataError, match=r"medvid-000000.tar has been altered.*remove the shard and repeat"):
        read_images(first.streams["video"], range(6))
    read_images(second.streams["video"], range(6))
    shard.unlink()
    pack("echo-phantom", words(ECHO), str(packed), 2)
    assert files(packed) == files(echo)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda shard: shard.write_bytes(shard.read_bytes()[:3000]), "truncated"),
        (lambda shard: shard.write_bytes(bytes(512) + shard.read_bytes()), "but the index says"),
        (Path.unlink, "missing"),
    ],
)
def test_a_shard_that_is_not_whole_is_no_damaged_case(echo, packed, change, said):
    change(packed / layout.format_shard_name(0))
    with pytest.raises(store.StoreError, match=f"{said}.*No case is counted as damaged") as error:
        read_images(open_dataset(packed).cases[0].streams["video"], [0])
    assert not isinstance(error.value, DataError)
    assert "repeat medvid-run data pack" in str(error.value)
    pack("echo-phantom", words(ECHO), str(packed), 2)
    assert files(packed) == files(echo)


@pytest.mark.parametrize("of_s3", [False, True])
@pytest.mark.usefixtures("by_requests")
def test_a_refusal_is_waited_for_only_after_a_success(packed, of_s3, monkeypatch):
    fault = pytest.importorskip("botocore.exceptions").NoCredentialsError() if of_s3 else PermissionError("expired")
    source, read, faults = open_dataset(packed).cases[0].streams["video"], LocalFileSystem.cat_file, [fault]

    def refusing(*given, **more):
        if faults:
            raise faults.pop()
        return read(*given, **more)

    monkeypatch.setattr(LocalFileSystem, "cat_file", refusing)
    monkeypatch.setattr(store.time, "sleep", lambda seconds: None)
    monkeypatch.setenv(store.RETRY_TIMEOUT_VARIABLE, "600")
    with pytest.raises(store.StoreError, match=r"cannot be used.*your credentials") as error:
        read_images(source, [0])
    assert "remove" not in str(error.value)
    wanted = read_images(source, [0])
    faults.append(fault)
    np.testing.assert_array_equal(read_images(source, [0]), wanted)
    assert not faults


def test_a_server_without_ranges_or_uploads_fails_at_once(packed, monkeypatch):
    monkeypatch.setenv(store.RETRY_TIMEOUT_VARIABLE, "5")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=packed.parent)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            with pytest.raises(store.StoreError, match=r"cannot be used.*ignores ranges") as error:
                read_images(open_dataset(f"{url}/packed").cases[0].streams["video"], [0])
            assert "remove" not in str(error.value)
            with pytest.raises(store.StoreError, match=r"cannot be used.*501"):
                pack("echo-phantom", words({**ECHO, "cases": 1}), f"{url}/new", 2)
        finally:
            server.shutdown()


@pytest.mark.parametrize("name", [layout.format_shard_name(0), layout.HEADER_FILE])
def test_one_file_of_a_pack_leads_to_its_folder(packed, name):
    for place in (str(packed), "memory://echo"):
        with pytest.raises((ConfigError, DataError)) as error:
            resolve_config(registry(), "unet", f"{place}/{name}")
        assert any(line.endswith(f"give the folder, {place}") for line in str(error.value).splitlines()[:2])


@pytest.mark.parametrize("name", [layout.INDEX_FILE, layout.HEADER_FILE])
def test_a_truncated_index_is_noticed_and_can_be_written_again(echo, packed, name):
    (packed / name).write_bytes((packed / name).read_bytes()[:-20])
    with pytest.raises(DataError, match=f"{name} is .*epeat medvid-run data pack"):
        open_dataset(packed)
    (packed / name).unlink()
    pack("echo-phantom", words(ECHO), str(packed), 2)
    assert files(packed) == files(echo)


@pytest.mark.usefixtures("by_requests")
def test_a_passing_fault_is_waited_for(packed, monkeypatch):
    source = open_dataset(packed).cases[0].streams["video"]
    wanted, read = read_images(source, [1]), LocalFileSystem.cat_file
    faults = [ConnectionResetError(), RuntimeError("503 Slow Down"), "garbled"]

    def flaky(self, path, start=None, end=None, **more):
        fault = faults.pop(0) if faults else None
        if isinstance(fault, Exception):
            raise fault
        return bytes(end - start) if fault else read(self, path, start, end)

    monkeypatch.setattr(LocalFileSystem, "cat_file", flaky)
    monkeypatch.setattr(store.time, "sleep", lambda seconds: None)
    monkeypatch.setenv(store.RETRY_TIMEOUT_VARIABLE, "600")
    np.testing.assert_array_equal(read_images(source, [1]), wanted)
    assert not faults


@pytest.mark.parametrize(
    "url", ["s3://key:SEC/RET@bucket/echo", "https://SECRET@host/echo", "https://host/echo?X-Amz-Signature=SECRET"]
)
def test_credentials_in_urls_are_refused_and_not_repeated(url, refused, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for command in (
        ("--model", "unet", "--data", url),
        ("--model", "unet", f"dataset.root={url}"),
        ("data", "check", url),
        ("data", "pack", "echo-phantom", "--out", url),
    ):
        said = refused(*command)
        assert "Set credentials in the environment" in said
        assert "SEC" not in said
    assert not list(tmp_path.iterdir())


def test_other_urls_and_other_tar_files_get_a_sentence(tmp_path):
    with pytest.raises(ConfigError, match=r"nope://bucket.* cannot be opened"):
        resolve_config(registry(), "unet", "nope://bucket")
    with pytest.raises(ConfigError, match="dataset=manifest reads no URL"):
        resolve_config(registry(), "unet", "memory://echo", ["dataset=manifest"])
    (tmp_path / "theirs").mkdir()
    with open(tmp_path / "theirs" / "train-000.tar", "wb") as file, webdataset.TarWriter(file) as tar:
        tar.write({"__key__": "a", "png": np.zeros((8, 8, 3), np.uint8), "cls": 1})
    with pytest.raises(ConfigError, match=r"written by others.*tar -xf"):
        resolve_config(registry(), "unet", str(tmp_path / "theirs"))
    with tarfile.open(tmp_path / "theirs" / "train-000.tar") as tar:
        (tmp_path / "a.png").write_bytes(tar.extractfile("a.png").read())
    (tmp_path / "manifest.csv").write_text("file,label\na.png,x\n")
    assert pack(str(tmp_path / "manifest.csv"), ["dataset.labels=[x,y]"], str(tmp_path / "ours"), 10) == {}


def test_the_constant_mask_reads_a_limited_number_of_cases(packed, requests, monkeypatch):
    monkeypatch.setattr(baselines, "MAX_CASES_READ", 3)
    index = open_dataset(packed)
    requests.clear()
    baselines.constant(index.cases, (), index.outputs[:1], ClipConfig(size=(16, 16)))
    tables = [
        (layout.format_shard_name(w.shard), w.offset) for w in (case.streams["mask"].options for case in index.cases)
    ]
    assert [table in {asked[:2] for asked in requests} for table in tables] == [True, False, True, False, True]


def test_an_epoch_is_shuffled_once_and_not_at_every_step(monkeypatch):
    epochs, order = [], sampling.shuffle_epoch
    monkeypatch.setattr(sampling, "shuffle_epoch", lambda *given: epochs.append(given[1]) or order(*given))
    found = [[key.item for key in keys] for keys in sampling.RankBatchSampler(3, 40, 4, 1, 1, 2, 7, 25)]
    assert epochs == [0, 1, 2]
    assert found == np.concatenate([order(3, epoch, 40, 4) for epoch in epochs])[7:25, 2:].tolist()


@pytest.mark.parametrize("items", [[], [1], [{"b": (1, 2.5), "a": None}, "é", np.arange(3)]])
def test_items_hashed_one_by_one_have_the_hash_of_their_list(items):
    assert hash_json_items(map(to_canonical_json, items)) == hash_value(items) == hash_value(to_plain_data(items))
