"""Store small shards that the installed medvid packs, with their source, for later versions to open and continue.

    python tests/compat/make_shards.py tests/compat/stored/shards/FORMAT.tar.xz

The archive holds ``data``, its clips in ``clips`` and its histories of visits in ``visits``, and ``fingerprints.json``:
those of each source and of its shards. An archive is never made again: add another.
"""

import contextlib
import json
import os
import sys
import tarfile
import tempfile
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pydicom
from pydicom import uid

from medvid import open_dataset
from medvid.cohort.fingerprints import fingerprint
from medvid_standard.tools.pack.pack import pack

SETTINGS = {"clips": {}, "visits": {"progression": "ef"}}
MANIFEST = """file,case_id,group_id,label,visit_time,ef
a.mkv,a,p,x,2020-01-01T09:30,60
b.mp4,b,p,y,2020-01-01T09:34,
c.dcm,c,p,x,2020-06-01,50
d.dcm,d,p,y,2021-01-01,40
e.mkv,e,p,y,2021-06-01,35
"""


def write_video(path, codec, frames):
    """Write frames with oblong pixels at a variable rate."""
    with av.open(path, "w") as file:
        stream = file.add_stream(codec, rate=25, width=16, height=16, pix_fmt="yuv420p")
        stream.codec_context.time_base = Fraction(1, 1000)
        stream.codec_context.sample_aspect_ratio = Fraction(2)
        for picture, ms in zip(frames, (0, 40, 200, 240), strict=True):
            frame = av.VideoFrame.from_ndarray(picture, format="gray")
            frame.pts, frame.time_base = ms, Fraction(1, 1000)
            file.mux(stream.encode(frame))
        file.mux(stream.encode())


def write_dicom(path, frames):
    """Write an ultrasound cine with one region."""
    cine, region = pydicom.Dataset(), pydicom.Dataset()
    cine.SOPClassUID, cine.Modality, cine.ViewName = uid.UltrasoundMultiFrameImageStorage, "US", "A4C"
    cine.PatientID, cine.FrameTime = "someone", 40
    region.RegionSpatialFormat = region.RegionDataType = 1
    region.RegionLocationMinX0 = region.RegionLocationMinY0 = 2
    region.RegionLocationMaxX1 = region.RegionLocationMaxY1 = 13
    region.PhysicalUnitsXDirection = region.PhysicalUnitsYDirection = 3
    region.PhysicalDeltaX = region.PhysicalDeltaY = 0.05
    cine.SequenceOfUltrasoundRegions = [region]
    cine.set_pixel_data(frames, "MONOCHROME2", 8)
    cine.save_as(path, enforce_file_format=True)


def write_enhanced(path, frames):
    """Write an MR cine whose only times are those of its frames."""
    cine = pydicom.Dataset()
    cine.SOPClassUID, cine.Modality, cine.PatientID = uid.EnhancedMRImageStorage, "MR", "someone"
    cine.PerFrameFunctionalGroupsSequence = [pydicom.Dataset() for _ in frames]
    for number, group in enumerate(cine.PerFrameFunctionalGroupsSequence):
        group.CardiacSynchronizationSequence = [pydicom.Dataset()]
        group.CardiacSynchronizationSequence[0].NominalCardiacTriggerDelayTime = 50.0 * number
    cine.set_pixel_data(frames, "MONOCHROME2", 8)
    cine.save_as(path, enforce_file_format=True)


def write(archive):
    if archive.exists():
        sys.exit(f"{archive} exists, and is never made again. Name another.")
    with tempfile.TemporaryDirectory(prefix="medvid-") as folder, contextlib.chdir(folder):
        Path("key").write_text("0b" * 32)  # that of the tests
        os.environ["MEDVID_KEY_FILE"] = str(Path("key").resolve())
        Path("data").mkdir()
        clips = 60 * np.random.default_rng(0).integers(0, 4, (5, 4, 2, 2), np.uint8).repeat(8, 2).repeat(8, 3)
        write_video("data/a.mkv", "ffv1", clips[0])
        write_video("data/b.mp4", "mpeg4", clips[1])
        write_dicom("data/c.dcm", clips[2])
        write_enhanced("data/d.dcm", clips[3])
        write_video("data/e.mkv", "ffv1", clips[4])
        Path("data/manifest.csv").write_text(MANIFEST)
        for path in Path("data").iterdir():
            os.utime(path, (1e9, 1e9))  # an archive keeps whole seconds
        found = {}
        for name, settings in SETTINGS.items():
            pack("data", [f"dataset.{key}={value}" for key, value in settings.items()], name, 1)
            found[name] = [fingerprint(open_dataset("data", **settings)), fingerprint(open_dataset(name))]
        Path("fingerprints.json").write_text(json.dumps(found))
        with tarfile.open(archive, "w:xz") as file:
            for name in ("data", *SETTINGS, "fingerprints.json"):
                file.add(name, filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    write(Path(sys.argv.pop()).resolve())
