"""The predictions of PanEcho's and EchoPrime's published heads, computed from pooled features without any training.

They are for research only, not for diagnosis.
"""

from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torchvision.models import convnext_base

from medvid_core.weights import load_strictly

PANECHO_NORMAL = (
    "MVStenosis",
    "AVStructure",
    "RASize",
    "RVSystolicFunction",
    "pericardial-effusion",
    "LVWallThickness-increased-modsev",
    "LVWallThickness-increased-any",
)
"""PanEcho's binary tasks in which a positive logit means "normal"."""

PANECHO_ABNORMAL = ("LVWallMotionAbnormalities", "LVOT20mmHg", "RAP-8-or-higher")
"""PanEcho's binary tasks in which a positive logit means "abnormal"."""

ECHOPRIME_VIEWS = (
    "A2C",
    "A3C",
    "A4C",
    "A5C",
    "Apical_Doppler",
    "Doppler_Parasternal_Long",
    "Doppler_Parasternal_Short",
    "Parasternal_Long",
    "Parasternal_Short",
    "SSN",
    "Subcostal",
)
"""The classes of EchoPrime's view classifier, in order."""


def panecho_answers(state: Mapping[str, Tensor], pooled: Tensor) -> dict[str, Tensor]:
    """Return PanEcho's predictions for clips. For a study, average over each video's clips, then over the videos.

    Args:
        state: ``panecho.pt``, from `medvid_core.weights.read_state`.
        pooled: the encoder's vectors [B,768].

    Returns:
        By task: a measurement [B,1], the probability of a finding [B,1], or those of grades in alphabetical order
        [B,3]. As in the original, the strain ``GLS`` lacks its sign: multiply it by -1.
    """
    predictions = {}
    tasks = [key.removesuffix("_head.1.bias") for key in state if key.endswith("_head.1.bias")]
    for task in tasks:
        value = F.linear(pooled, state[f"{task}_head.1.weight"], state[f"{task}_head.1.bias"])
        if task in PANECHO_NORMAL:
            value = -value
        if task in (*PANECHO_NORMAL, *PANECHO_ABNORMAL):
            value = value.sigmoid()
        predictions[task] = value.softmax(1) if value.shape[1] > 1 else value
    return predictions


def echoprime_view_classifier(state: Mapping[str, Tensor]) -> nn.Module:
    """Return the network in ``view_classifier.pt``: the encoder's first frame [B,3,224,224] -> logits [B,11].

    Raises:
        CheckpointError: the file holds something else.
    """
    network: nn.Module = convnext_base(num_classes=len(ECHOPRIME_VIEWS))
    load_strictly(network, state, source="EchoPrime's view classifier", dead={})
    return network.eval()


def echoprime_similarities(
    pooled: Tensor, views: Sequence[int], sections: Mapping[str, Tensor], candidates: Tensor
) -> dict[str, Tensor]:
    """Compare a study with EchoPrime's candidate studies, for each section of a report (Vukadinovic et al., 2026).

    Sections are looked up by name. The released code uses their position, which is right only for the left ventricle.

    Args:
        pooled: the encoder's vector of each clip [n,512].
        views: the view of each clip, as an index into `ECHOPRIME_VIEWS`.
        sections: the weights [11] of the views, by section (``MIL_weights.csv``).
        candidates: their embeddings [M,512], of unit length.

    Returns:
        Cosine similarities [M] by section; NaN if the study has no view that counts for it.
    """
    section_embeddings = {name: weights[list(views)] @ pooled for name, weights in sections.items()}
    return {name: candidates @ (total / total.norm()) for name, total in section_embeddings.items()}


def echoprime_answer(similarities: Tensor, labels: Tensor, neighbours: int = 50) -> float:
    """Predict a label by k-nearest-neighbour averaging over the candidates. Both tensors are [M]; NaN means unknown."""
    if similarities.isnan().any():
        return torch.nan
    nearest = similarities.topk(neighbours).indices
    return float(labels[nearest].nanmean())
