"""Hide one part of a video at a time, a tile of the picture or a span of frames, and see how the answers change."""

from medvid import add_device
from medvid_core import ConfigError


def add_arguments(parser):
    parser.add_argument("model", metavar="RUN|FILE", help="a run, a cross-validation or a model file")
    parser.add_argument("path", metavar="PATH", help="a video, a folder of videos, or a data set")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="how PATH is read, such as dataset=NAME")
    parser.add_argument("--tiles", metavar="N", type=int, default=4, help="tiles along each side (default: 4)")
    parser.add_argument("--spans", metavar="N", type=int, default=4, help="spans of frames (default: 4)")
    parser.add_argument("--out", metavar="DIR", default="occlusions", help="default: occlusions")
    add_device(parser)


def run(arguments):
    tiles, spans = arguments.tiles, arguments.spans
    if min(tiles, spans) < 1:
        raise ConfigError(f"--tiles and --spans must be at least 1, not {tiles} and {spans}.")
    from acme_occlude.occlusion import write_occlusion  # here, so that --help does not wait for torch
    from medvid import Predictor

    videos = Predictor.load(arguments.model, progress=True).open(arguments.path, settings=arguments.settings)

    def write(case, folder):
        write_occlusion(videos, case, folder, tiles, spans)

    videos.write_folders(arguments.out, "occlusion", write, tiles=tiles, spans=spans, data=arguments.settings)
