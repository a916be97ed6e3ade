"""Files past a limit are refused before they are unpacked, and a lack of memory is not blamed on a file."""

import errno
import json
import mmap
import struct
import tracemalloc
import zipfile

import av
import nibabel
import numpy as np
import pydicom
import pytest
import torch
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.settings.config_file import read_config_file
from medvid_core.data.readers import read_images
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
    DataError,
    MedvidError,
    UnavailableError,
    describe_system_error,
    raise_if_unavailable,
)
from medvid_core.weights import read_state
from medvid_standard import limits
from medvid_standard.datasets.media import locate
from medvid_standard.formats import nrrd_storage
from medvid_standard.tables import read_label_file

COCO = {
    "images": [{"id": 1, "file_name": "a.png", "width": 32, "height": 32}],
    "categories": [{"id": 1, "name": "x"}],
    "annotations": [{"id": 1, "image_id": 1, "category_id": 1, "segmentation": [[1, 1, 20, 1, 20, 20]]}],
}
CVAT = (
    '<annotations><version>1.1</version><image id="0" name="a.png" width="32" height="32">'
    '<polygon label="x" points="1,1;20,1;20,20"/></image></annotations>'
)
TEXTS = {"a.json": json.dumps(COCO), "a.xml": CVAT}
FRAMES = np.zeros((4, 64, 64), np.uint8)


@pytest.fixture
def folder(tmp_path):
    Image.new("RGB", (32, 32), "grey").save(tmp_path / "a.png")
    return tmp_path


def write_archive(path, members, compression=zipfile.ZIP_DEFLATED):
    with zipfile.ZipFile(path, "w", compression) as archive:
        for name, text in members.items():
            archive.writestr(name, text)


def write_cine(path):
    if path.name.endswith(".nii.gz"):
        nibabel.save(nibabel.Nifti1Image(FRAMES.T[:, :, None], np.eye(4)), path)
    elif path.suffix == ".nrrd":
        nrrd_storage.write(path, FRAMES, FRAMES.shape, (1, 1), {})
    else:
        dataset = pydicom.Dataset()
        dataset.SOPClassUID = pydicom.uid.UltrasoundMultiFrameImageStorage
        dataset.set_pixel_data(FRAMES, "MONOCHROME2", 8)
        dataset.file_meta.TransferSyntaxUID = pydicom.uid.DeflatedExplicitVRLittleEndian
        dataset.save_as(path, enforce_file_format=True)
    return path


def read_cine(path):
    return read_images(locate(path.parent, path.name).source(), [0])


@pytest.mark.parametrize("name", TEXTS)
@pytest.mark.parametrize("is_zipped", [False, True])
def test_an_annotation_file_is_read_up_to_its_limit(folder, monkeypatch, name, is_zipped):
    if is_zipped:
        write_archive(folder / "a.zip", {name: TEXTS[name]})
    else:
        (folder / name).write_text(TEXTS[name], "utf-8")
    monkeypatch.setattr(limits, "ANNOTATION_BYTES", len(TEXTS[name]) - 1)
    with pytest.raises(DataError, match=f"{name} is larger than the limit"):
        medvid.open_dataset(folder)
    monkeypatch.setattr(limits, "ANNOTATION_BYTES", len(TEXTS[name]))
    assert len(medvid.open_dataset(folder).cases) == 1


def test_the_members_of_an_archive_add_up(folder, monkeypatch):
    write_archive(folder / "a.zip", {f"{number}.xml": CVAT for number in range(5)})
    monkeypatch.setattr(limits, "UNPACKED_BYTES", 4 * len(CVAT))
    with pytest.raises(DataError, match=r"a\.zip unpacks to more than the limit"):
        medvid.open_dataset(folder)


def test_no_more_is_unpacked_than_an_archive_declares(folder):
    write_archive(folder / "a.zip", {"a.json": TEXTS["a.json"] + " " * 2**26})
    content = (folder / "a.zip").read_bytes()
    true_size = struct.pack("<I", len(TEXTS["a.json"]) + 2**26)
    (folder / "a.zip").write_bytes(content.replace(true_size, struct.pack("<I", 2**18)))
    with pytest.raises(DataError, match="CRC"):
        medvid.open_dataset(folder)
    tracemalloc.start()  # only now: the first call imports libraries
    try:
        with pytest.raises(DataError):
            medvid.open_dataset(folder)
        assert tracemalloc.get_traced_memory()[1] < 2**24
    finally:
        tracemalloc.stop()


def test_a_compression_without_a_bound_is_refused(folder):
    write_archive(folder / "a.zip", TEXTS, zipfile.ZIP_BZIP2)
    with pytest.raises(DataError, match=r"bzip2.*Unpack it"):
        medvid.open_dataset(folder)


@pytest.mark.parametrize("ending", [".nii.gz", ".nrrd", ".dcm"])
def test_a_compressed_cine_is_read_up_to_its_limit(tmp_path, monkeypatch, ending):
    limit = "STREAMED_BYTES" if ending == ".nrrd" else "UNPACKED_BYTES"
    monkeypatch.setattr(limits, limit, FRAMES.nbytes + 1000)
    assert read_cine(write_cine(tmp_path / f"below{ending}")).shape[:3] == (1, 64, 64)
    monkeypatch.setattr(limits, limit, FRAMES.nbytes - 1)
    with pytest.raises(DataError, match=r"decompressed .* limit of 16,383"):
        read_cine(write_cine(tmp_path / f"above{ending}"))


def test_only_an_nrrd_file_that_is_held_in_memory_has_the_limit_for_that(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "UNPACKED_BYTES", FRAMES.nbytes - 1)
    path = write_cine(tmp_path / "long.nrrd")
    assert read_cine(path).shape[:3] == (1, 64, 64)
    with pytest.raises(DataError, match="larger than the limit"):
        next(nrrd_storage.iter_slices(nrrd_storage.header(str(path)), 0, [0]))


@pytest.mark.parametrize("kind", [nibabel.Nifti1Image, nibabel.Nifti2Image])
def test_the_extensions_of_a_nifti_header_are_read_up_to_a_limit(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(limits, "HEADER_BYTES", 2000)
    for length in (1000, 3000):
        image = kind(FRAMES.T[:, :, None], np.eye(4))
        image.header.extensions.append(nibabel.nifti1.Nifti1Extension("comment", b"x" * length))
        nibabel.save(image, tmp_path / f"{length}.nii.gz")
    assert read_cine(tmp_path / "1000.nii.gz").shape[:3] == (1, 64, 64)
    with pytest.raises(DataError, match=r"3000\.nii\.gz is past the limit of 2,000 bytes"):
        read_cine(tmp_path / "3000.nii.gz")


def test_a_file_of_labels_has_the_limit_of_a_table(tmp_path, monkeypatch):
    (tmp_path / "train.txt").write_text("a b", "utf-16")
    assert read_label_file(tmp_path / "train.txt") == "a b"
    monkeypatch.setattr(limits, "TABLE_BYTES", 7)
    with pytest.raises(DataError, match=r"train\.txt is larger than the limit"):
        read_label_file(tmp_path / "train.txt")


def test_weights_may_not_unpack_to_many_times_their_size(tmp_path):
    torch.save({"weight": torch.zeros(100_000)}, tmp_path / "plain.pt")
    with zipfile.ZipFile(tmp_path / "plain.pt") as plain:
        write_archive(tmp_path / "packed.pt", {name: plain.read(name) for name in plain.namelist()})
    assert list(read_state(tmp_path / "plain.pt")) == ["weight"]
    with pytest.raises(CheckpointError, match="10 times its size, which is the limit"):
        read_state(tmp_path / "packed.pt")


def test_a_large_file_is_not_read_as_settings(tmp_path):
    (tmp_path / "video.yaml").write_bytes(b"#" * 10_000_001)
    with pytest.raises(ConfigError, match="limit of 10,000,000 bytes"):
        read_config_file(tmp_path / "video.yaml")


LACKS = [
    MemoryError(),
    OSError(errno.ENOMEM, "Not enough space"),
    RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes"),
    RuntimeError("OpenCV(4.12.0) error: (-4:Insufficient memory) Failed to allocate 8 bytes"),
]


def fail_with(error):
    def fail(*_, **__):
        raise error

    return fail


@pytest.mark.parametrize("error", LACKS, ids=range(len(LACKS)))
@pytest.mark.parametrize(
    ("name", "library"),
    [
        ("a.nii.gz", "nibabel.Nifti1Header.from_fileobj"),
        ("a.nrrd", "nrrd.reader.read_header"),
        ("a.dcm", "pydicom.dcmread"),
        ("a.pt", "torch.load"),
    ],
)
def test_a_lack_of_memory_is_no_fault_of_the_file(tmp_path, monkeypatch, name, library, error):
    path = tmp_path / name
    if name == "a.pt":
        torch.save({"weight": torch.ones(1)}, path)
    else:
        write_cine(path)
    read = read_state if name == "a.pt" else read_cine
    with monkeypatch.context() as patch:
        patch.setattr(library, fail_with(error))
        with pytest.raises(MedvidError, match="not enough memory") as raised:
            read(path)
    assert isinstance(raised.value, MemoryError)
    assert not isinstance(raised.value, DataError)
    assert len(read(path)) == 1


def test_a_decoder_that_fails_with_hardly_any_memory_left_is_not_believed(folder, monkeypatch):
    monkeypatch.setattr(Image, "open", fail_with(OSError("broken data stream")))
    with pytest.raises(DataError, match="damaged"):
        read_cine(folder)
    monkeypatch.setattr(mmap, "mmap", fail_with(LACKS[1]))
    with pytest.raises(MemoryError, match=r"a\.png"):
        read_cine(folder)


def write_video(path, title="a"):
    with av.open(str(path), "w") as container:
        container.metadata["title"] = title
        stream = container.add_stream("mpeg4", rate=5, width=32, height=32)
        for _ in range(3):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.zeros((32, 32, 3), np.uint8))))
        container.mux(stream.encode())
    return path


def test_an_absurd_size_in_a_header_is_damage_and_no_lack_of_memory(tmp_path):
    path = write_video(tmp_path / "a.mp4")
    path.write_bytes(path.read_bytes().replace(b"stts\0\0\0\0\0", b"stts\0\0\0\0\x7f"))
    with pytest.raises(DataError, match="cannot be decoded"):
        read_cine(path)


def test_a_tag_that_is_not_utf8_is_no_damage(tmp_path):
    path = write_video(tmp_path / "a.mkv", "Grosse")
    path.write_bytes(path.read_bytes().replace(b"Grosse", "Größen".encode("latin-1")))
    assert read_cine(path).shape[:3] == (1, 32, 32)


def test_an_annotation_file_that_fills_the_memory_is_named(folder, monkeypatch):
    write_archive(folder / "a.zip", {"a.json": TEXTS["a.json"]})
    monkeypatch.setattr("medvid_standard.annotations.json_files.parse_json", fail_with(MemoryError()))
    with pytest.raises(MedvidError, match=r"a\.json.* not enough memory"):
        medvid.open_dataset(folder)


def test_no_case_is_left_out_for_a_lack_of_memory(vtus, monkeypatch):
    root = vtus()
    monkeypatch.setattr(Image, "open", fail_with(MemoryError()))
    with pytest.raises(MemoryError, match="not enough memory"):
        medvid.open_dataset(root)


@pytest.mark.parametrize("error", LACKS, ids=range(len(LACKS)))
def test_a_command_names_a_lack_of_memory_without_a_traceback(refused, monkeypatch, error):
    monkeypatch.setattr("medvid.cli.plugins.run", fail_with(error))
    assert "raise the job's limit on memory" in refused("plugins")
    assert not describe_system_error(RuntimeError("The size of tensor a must match"))


@pytest.mark.parametrize("name", ["enough memory", "new thread", "process pool", "out of memory", "paging file"])
def test_a_name_does_not_change_the_advice(monkeypatch, name):
    assert describe_system_error(OSError(errno.ENOSPC, "No space", f"{name}/a.csv")).endswith("Make room")
    with pytest.raises(UnavailableError, match="does not exist"):
        raise_if_unavailable(FileNotFoundError(errno.ENOENT, "No such file", name), name)
    for bug in (KeyError(name), ValueError(f"{name}/a.mp4 has no frames"), OSError(f"cannot write {name}.png")):
        monkeypatch.setattr("medvid.cli.plugins.run", fail_with(bug))
        with pytest.raises(type(bug)):
            main(["plugins"])


@pytest.mark.slow
def test_a_full_gpu_gets_its_own_advice_in_training(refused, monkeypatch, tmp_path):
    error = torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
    monkeypatch.setattr("medvid_core.training.loop.train_loop", fail_with(error))
    message = refused("--model", "unet", "preset=tiny", "dataset.cases=5", "--out", tmp_path / "run")
    assert message.startswith("The GPU's memory is full.")
