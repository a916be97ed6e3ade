"""The simple rival for labels that single frames show: mean frozen features of 8 frames, and logistic regression."""

import argparse
import csv
import json
from collections.abc import Sequence
from pathlib import Path

import av
import numpy as np
import torch
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


@torch.inference_mode()
def compute_features(files: Sequence[Path], encoder: str = "dino") -> np.ndarray:
    """Return the features [N,F] of the videos."""
    if encoder == "dino":
        from transformers import Dinov2Model

        network = Dinov2Model.from_pretrained("facebook/dinov2-small").eval()
    else:
        import timm

        network = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=0).eval()
    features = []
    for file in files:
        with av.open(str(file)) as container:
            frames = list(container.decode(video=0))
        chosen = [frames[int(place)] for place in np.linspace(0, len(frames) - 1, 8)]
        pixels = np.stack([frame.to_ndarray(width=224, height=224, format="rgb24") for frame in chosen])
        found = network(torch.from_numpy((pixels / 255 - MEAN) / STD).float().movedim(3, 1))
        features.append((found.pooler_output if encoder == "dino" else found).mean(0).numpy())
    return np.stack(features)


def predict_folds(features: np.ndarray, labels: np.ndarray, folds: np.ndarray) -> np.ndarray:
    """Return the probabilities [N,K] of each case, from a class-balanced fit to the other folds."""
    found = np.zeros((len(labels), labels.max() + 1))
    for test in (folds == number for number in np.unique(folds)):
        model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=2000, class_weight="balanced"))
        model.fit(features[~test], labels[~test])
        found[np.ix_(test, model.classes_)] = model.predict_proba(features[test])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("manifest", type=Path, help="with the columns file and label")
    parser.add_argument("folds", type=Path, help="the folds.json of medvid-run cv")
    parser.add_argument("encoder", choices=("dino", "resnet"))
    parser.add_argument("out", help="writes OUT_features.npy, and the probabilities to OUT_p.npy")
    arguments = parser.parse_args()
    rows = list(csv.DictReader(arguments.manifest.read_text("utf-8").splitlines()))
    files = [arguments.manifest.parent / row["file"] for row in rows]
    labels = np.unique([row["label"] for row in rows], return_inverse=True)[1]
    folds = json.loads(arguments.folds.read_text("utf-8"))["folds"]
    numbers = {Path(case).name: number for number, fold in enumerate(folds) for case in fold["test"]}
    features = compute_features(files, arguments.encoder)
    np.save(f"{arguments.out}_features.npy", features)
    np.save(f"{arguments.out}_p.npy", predict_folds(features, labels, np.array([numbers[file.stem] for file in files])))


if __name__ == "__main__":
    main()
