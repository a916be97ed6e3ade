"""Compare Vivim with one that has another loss, and with a baseline of MONAI.

    python benchmarks/composing.py PATIENTS/york-cines --out runs/composing

Finished folds are kept.
"""

import argparse
from pathlib import Path

from torch import Tensor

import medvid


def smoothness(logits: Tensor, target: Tensor) -> Tensor:
    """Return the total variation of the probabilities, for logits [N,K,H,W]."""
    probabilities = logits.softmax(1)
    return probabilities.diff(dim=-1).abs().mean() + probabilities.diff(dim=-2).abs().mean()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the cines of York")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--minutes", type=float, default=1.5, help="for each of the fifteen runs")
    arguments = parser.parse_args()
    ours = medvid.derive("vivim", name="vivim-smooth", recipe={"loss": ["structure", (smoothness, 0.1)]})
    rows = {"Vivim": "vivim", "Ours": ours, "DynUNet": "monai-dynunet"}
    settings = {"metrics": ["dice", "hd95"], "dataset.classes": ["background", "lv", "myo"]}
    settings["train.minutes"] = arguments.minutes
    settings["train.measure"] = False  # so that every machine trains the same steps
    print(medvid.compare(rows, arguments.data, settings, folds=5, out=arguments.out, verbose=True))


if __name__ == "__main__":
    main()
