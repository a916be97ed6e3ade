"""Experiments that reproduce tables III and IV of Vivim's paper, and its ovarian extension's. Imports no torch."""

from medvid_core.specs import Row, Table

_NO_EDGES = {"model.edge": False, "loss.edge": "none"}

TABLES = {
    "ablation": Table(
        summary="what each scan and the boundary loss add to SegFormer",
        settings={"train.method": "paper"},
        rows=(
            Row("SegFormer alone", {**_NO_EDGES, "model.mamba_depths": (0, 0, 0, 0)}),
            Row("forward scan", {**_NO_EDGES, "model.scans": ("forward",)}),
            Row("forward and backward scans", {**_NO_EDGES, "model.scans": ("forward", "backward")}),
            Row("all three scans", _NO_EDGES),
            Row("spatial scan alone", {**_NO_EDGES, "model.scans": ("spatial",)}),
            Row("all scans and boundary loss"),
        ),
    ),
    "memory": Table(
        summary="Mamba against global self-attention, whose fused kernel has linear memory and quadratic time",
        settings={"preset": "full"},
        rows=tuple(
            Row(f"{mixer}, {frames} frames", {"model.mixer": mixer, "clip.frames": frames})
            for frames in (5, 16, 32, 64, 128)
            for mixer in ("mamba", "attention")
        ),
        costs_only=True,
    ),
    "ovarian": Table(
        summary="equispaced against random clips, and against a U-Net, by score and frames a second",
        settings={"train.method": "ovarian"},
        rows=(
            Row("equispaced clips"),
            Row("random clips", {"clip.numerosity": "random"}),
            Row("U-Net", model="unet"),
        ),
    ),
}
