"""A toy plugin, and a script that trains and scores it with the core alone. `test_core_alone` runs it."""

import json
import sys
from pathlib import Path

import numpy as np
import torch

from medvid_core.cases import Case, Source
from medvid_core.config.settings import LoopConfig
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem, RankBatchSampler
from medvid_core.data.training_clips import TrainingClips
from medvid_core.evaluation.scoring import BaseScorer, score_cases
from medvid_core.hookspecs import hookimpl
from medvid_core.metrics.base import CaseMetric
from medvid_core.models.build import create_model, get_model_info
from medvid_core.models.loading import load_model
from medvid_core.observers import Observers
from medvid_core.plugins import registry
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import Accelerator
from medvid_core.specs import Card, ClipSpec, ModelSpec, OutputSpec, TaskSpec
from medvid_core.tasks import Task
from medvid_core.training.loop import train_loop
from medvid_core.training.trainer import Strategy, Trainer

MEDVID_PLUGIN_API = (2, 0)
CARD = Card(summary="A toy.", code_license="MIT")


@hookimpl
def medvid_tasks():
    return [TaskSpec(name="brightness", task="__main__:Brightness", card=CARD)]


@hookimpl
def medvid_models():
    clip = ClipSpec(frames=2, size=(8, 8))
    return [ModelSpec(name="line", tasks=("brightness",), build="__main__:Line", clip=clip, card=CARD)]


class Brightness(Task):
    name = "brightness"
    numeric = True


class Line(torch.nn.Linear):
    def __init__(self, config, outputs):
        super().__init__(1, 1)

    def forward(self, batch):
        return {"level": super().forward(batch["video"].flatten(1).mean(1, keepdim=True))}


class SquaredError:
    def counts(self, batch):
        return {"squared": torch.tensor(len(batch["case_id"]))}

    def __call__(self, outputs, batch):
        return {"squared": (outputs["level"].flatten() - batch["targets"]["level"].flatten()).square().sum()}


class AbsoluteError(CaseMetric):
    name = "error"

    def per_case(self, case):
        return {"error": float(abs(case.predicted["level"] - case.true["level"]).mean())}


def read_video(source, frames):
    return np.full((len(frames), 8, 8), source.options, np.uint8)


def make_cases(levels):
    videos = {level: {"video": Source(reader="__main__:read_video", options=level)} for level in levels}
    return [
        Case(case_id=f"v{level}", group_id=f"p{level}", frames=2, streams=streams, targets={"level": level / 255})
        for level, streams in videos.items()
    ]


def train_and_score(folder):
    """Return the error on held-out cases before and after training."""
    torch.manual_seed(0)
    outputs = (OutputSpec(name="level", task="brightness", classes=("level",)),)
    network = create_model("line", outputs=outputs)
    clips = ClipPlan(get_model_info(network).clip_config(), get_model_info(network).clip)
    cases = make_cases(range(0, 256, 32))
    held_out = make_cases([50, 200])
    accelerator = Accelerator(cpu=True, mixed_precision="no")
    scorer = BaseScorer(outputs, (AbsoluteError(outputs),), clips, accelerator.device)
    before = scorer.summarise(score_cases(network, held_out, scorer))

    trainer = Trainer(
        accelerator=accelerator,
        run=Run(folder),
        seed=0,
        train=LoopConfig(evaluate_every=10),
        dataset=TrainingClips(cases, [ClipItem(number, 0) for number in range(len(cases))], clips, seed=0),
        batches=RankBatchSampler(
            0, len(cases), batch_size=4, accumulate=1, rank=0, processes=1, first_step=0, last_step=100
        ),
        network=network,
        model=network,
        outputs=outputs,
        loss=SquaredError(),
        loss_name="squared error",
        optimizer=torch.optim.SGD(network.parameters()),
        clip_norm=0,
        learning_rate=lambda step: 0.3,
        strategy=Strategy(accelerator),
        validation_cases=make_cases([20, 120]),
        scorer=scorer,
        higher_is_better=False,
        observers=Observers(registry()),
    )
    train_loop(trainer)

    best = load_model(folder / StoredRun.BEST)
    return before["error"], scorer.summarise(score_cases(best, held_out, scorer))["error"]


if __name__ == "__main__":
    print(json.dumps(train_and_score(Path(sys.argv[1]))))
