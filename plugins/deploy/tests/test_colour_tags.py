"""Videos with reserved or unusual colour tags, through every route that decodes."""

import av
import numpy as np
import pytest

from medvid.media import video
from medvid_core.errors import DataError
from medvid_deploy.export import predict
from medvid_standard.tools.stream import live

ROUTES = {
    "read": lambda path: video.read(str(path), range(3)),
    "iterate": lambda path: np.stack([image for image, _ in video.iterate(str(path))]),
    "live": lambda path: np.stack([frame.image for frame in live._decode_live_source(str(path), None)]),
    "exported": lambda path: predict.read_video(path)["video"],
}
UNSPECIFIED = 2


def write_video(folder, matrix, others=UNSPECIFIED, colour=(200, 60, 30)):
    """Write H.264 in MP4, and overwrite the primaries, transfer and matrix in its box of colours."""
    path = folder / f"{matrix}-{others}.mp4"
    with av.open(str(path), "w", options={"movflags": "write_colr"}) as file:
        stream = file.add_stream("libx264", rate=25, width=32, height=32, options={"threads": "1"})
        for _ in range(3):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(np.full((32, 32, 3), colour, np.uint8), format="rgb24")))
        file.mux(stream.encode())
    before, box, after = path.read_bytes().partition(b"colrnclx")
    assert box
    path.write_bytes(before + box + others.to_bytes(2) * 2 + matrix.to_bytes(2) + after[6:])
    return path


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    ("matrix", "others", "meant"), [(3, 3, 2), (0, 0, 2), (255, 255, 2), (1, 3, 1), (9, 16, 9), (10, 9, 9)]
)
def test_odd_tags_are_read_like_their_usual_ones(tmp_path, route, matrix, others, meant):
    expected = video.read(str(write_video(tmp_path, meant)), range(3))
    np.testing.assert_array_equal(ROUTES[route](write_video(tmp_path, matrix, others)), expected)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("matrix", [8, 12, 14])
def test_a_matrix_that_cannot_be_converted_matters_only_for_colours(tmp_path, route, matrix):
    with pytest.raises((DataError, ValueError), match=f"matrix number {matrix} .* BT.709"):
        ROUTES[route](write_video(tmp_path, matrix))
    grey = ROUTES[route](write_video(tmp_path, matrix, others=1, colour=90))
    assert np.abs(grey.astype(int) - 90).max() <= 2
