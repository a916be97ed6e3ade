"""The rows of ``waiting.py``: each feature with its plain job, for each system, size and way of calling it."""

from dataclasses import dataclass

TEN_FOLD = ("usual", "cases", "frames", "pixels")


@dataclass(frozen=True)
class System:
    """The inputs of a system, by their kinds in ``inputs.py``, and the budget of its training."""

    data: str
    videos: str
    minutes: float


SYSTEMS = {
    "vivim": System("hearts", "echo", minutes=1),
    "medivista-sam": System("hearts", "echo", minutes=0.5),
    "two-stream": System("walks", "walk", minutes=0.5),
    "cnn-mamba": System("operations", "operation", minutes=0.5),
}


@dataclass(frozen=True)
class Feature:
    """Something that users wait for."""

    plain_job: str
    """Its name in ``plain_jobs.py``; empty if it does nothing but start."""
    description: str
    """What the plain job does."""
    sizes: tuple[str, ...] = TEN_FOLD
    systems: tuple[str, ...] = tuple(SYSTEMS)
    has_function: bool = True
    reads_labels: bool = False
    imports: str = ""
    """All that the plain job imports at its start, if it needs no network."""


FEATURES = {
    "help": Feature(
        "", "starts Python, and imports argparse", ("usual",), ("vivim",), has_function=False, imports="argparse"
    ),
    "load": Feature("load", "builds the network, and reads its weights", ("usual",), has_function=False),
    "check": Feature("check", "decodes every frame and mask", has_function=False, reads_labels=True, imports="av, cv2"),
    "train": Feature(
        "train",
        "decodes the data, takes as many steps with AdamW on a batch in memory, and scores as many test cases; "
        "with a frozen encoder, it runs the network once over the data",
        reads_labels=True,
    ),
    "evaluate": Feature("evaluate", "decodes all cases, runs the network, and counts right pixels", reads_labels=True),
    "predict": Feature(
        "predict",
        "decodes, computes any optical flow, runs the network, and writes its scores, or a PNG for each frame",
    ),
    "report": Feature(
        "report", "reads the run's tables, and plots its loss", ("usual",), has_function=False, imports="csv, json"
    ),
    "cv": Feature("train", "is that of `train`, for each of two folds", reads_labels=True),
    "compare": Feature(
        "compare", "is that of `report` for two runs, with a clip through each network, and a bootstrap", ("usual",)
    ),
    "export": Feature("export", "calls `torch.onnx.export` for one length of clips, and checks nothing", ("usual",)),
    "stream": Feature(
        "stream", "is that of `predict`, with one clip at a time", ("usual", "frames", "pixels"), ("vivim", "cnn-mamba")
    ),
    "serve": Feature(
        "serve",
        "is that of `predict` for three requests, and writes no file",
        ("usual", "frames", "pixels"),
        has_function=False,
    ),
    "annotate": Feature(
        "predict",
        "is that of `predict`, since the run's model proposes the masks",
        systems=("vivim", "medivista-sam"),
        has_function=False,
    ),
}
FURTHER_PREDICTIONS = {
    ("vivim", "12-frames"): ("echo", "short"),
    ("vivim", "1408x1080"): ("echo", "large"),
    ("vivim", "50-stills"): ("stills", "usual"),
    ("cnn-mamba", "5000-frames"): ("operation", "long"),
    ("cnn-mamba", "10000-frames"): ("recording", "usual"),
    ("cnn-mamba", "100000-frames"): ("recording", "frames"),
}
"""The kind and the size of the input, by the system and the name of the row's size."""
GROWTHS = {
    "if one frame in 100 is analysed": ("10000-frames", "100000-frames", 90_000),
    "if every frame is analysed": ("frames", "5000-frames", 4_000),
}
"""The sizes of a shorter and a longer video of phases, and the number of frames by which they differ."""


@dataclass(frozen=True)
class Row:
    feature: str
    system: str
    size: str
    way: str
    """``command`` or ``python``."""

    @property
    def name(self) -> str:
        return f"{self.feature}.{self.system}.{self.size}.{self.way}"

    @property
    def input(self) -> tuple[str, str]:
        """The kind and the size, as ``inputs.py`` takes them."""
        system = SYSTEMS[self.system]
        kind = system.data if FEATURES[self.feature].reads_labels else system.videos
        return FURTHER_PREDICTIONS.get((self.system, self.size), (kind, self.size))


def list_rows() -> list[Row]:
    rows = []
    for name, feature in FEATURES.items():
        jobs = [(system, size) for system in feature.systems for size in feature.sizes]
        if name == "predict":
            jobs += FURTHER_PREDICTIONS
        ways = ("command", "python") if feature.has_function else ("command",)
        rows += [Row(name, system, size, way) for system, size in jobs for way in ways]
    return rows
