"""Write a trained model as ONNX, with a script that runs it without medvid and PyTorch.

Both are compared with PyTorch on a synthetic video. On a mismatch, or if the export fails, nothing is written.
"""

import argparse
from pathlib import Path

from medvid.cli.options import add_options
from medvid_core.errors import shell_quote
from medvid_deploy.export import TOLERANCE


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``export``."""
    add_options(parser, "run")
    parser.add_argument("--format", choices=["onnx"], default="onnx", help="default: onnx")
    parser.add_argument("--out", metavar="DIR", type=Path, default=Path("export"), help="a new folder; default: export")
    parser.add_argument(
        "--tolerance",
        metavar="X",
        type=float,
        default=TOLERANCE,
        help=f"largest difference from PyTorch that counts as rounding; default: {TOLERANCE:g}",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run the command ``export``."""
    export_model(arguments.run_or_file, arguments.out, arguments.tolerance)


def export_model(run_or_file: Path, out: Path, tolerance: float = TOLERANCE) -> Path:
    """Export a stored model, print what was written, and return the folder. `medvid.export` calls this too."""
    from medvid.prediction.predictor import Predictor
    from medvid_deploy.export.write import SCRIPT, export

    predictor = Predictor.load(run_or_file, device="cpu")
    print(f"model    {predictor.info.name}: converting and checking may take minutes", flush=True)
    exported = export(predictor.model, out, tolerance)
    max_frames = exported.metadata["most_frames"]
    limit = f", up to {max_frames} frames" if max_frames and isinstance(exported.shape[1], str) else ""
    files = sorted(out.glob("*.onnx*"))
    print(f"input    video [{', '.join(map(str, exported.shape))}]{limit}")
    lengths = ", ".join(map(str, exported.compared_lengths))
    print(f"graph    within {exported.graph_difference:.1e} of PyTorch at {lengths} frames")
    print(f"script   within {exported.script_difference:.1e} of medvid-run predict on a synthetic video")
    requirements = (
        ["The script needs OpenCV (pip install opencv-python-headless)."] if exported.metadata["adapting"] else []
    )
    if exported.metadata["preparation"]:
        requirements.append(
            f"{exported.metadata['preparation']} The script takes only such videos, and needs --prepared."
        )
    for note in (
        *exported.fixed_axis_notes,
        *requirements,
        *exported.metadata["notes"],
        *predictor.describe_loaded_file(),
    ):
        print(f"note     {note}")
    for caution in exported.metadata["cautions"]:
        print(f"caution  {caution}")
    if terms := exported.metadata["weights"].get("terms"):
        print(f"terms    the file builds on other weights ({exported.metadata['weights']['name']}): {terms}")
    print(f"output   {' and '.join(map(str, files))}, {sum(file.stat().st_size for file in files) / 1e6:.1f} MB")
    print(f"use      python {shell_quote(out / SCRIPT)} clip.mp4")
    print("         Without PyAV, give frames.npy in place of the video. Its frames must be upright and RGB.")
    return out
