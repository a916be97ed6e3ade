"""A real lack of memory that passes. The process gets a small allowance, so the card itself is never filled."""

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import medvid

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

CLIP_BYTES = 2**28
SETTINGS = (
    "preset=tiny dataset.name=echo-phantom dataset.cases=12 dataset.frames=4 dataset.size=[32,32] clip.size=[32,32] "
    "clip.frames=2 clip.adapt=false train.max_steps=10 train.batch_size=4 train.evaluate_every=99 train.workers=0 "
    "evaluate.overlays=0 evaluate.changed_cases=0"
)


class Greedy(torch.nn.Module):
    """Takes `CLIP_BYTES` for each training clip, and notes how many clips have passed at once."""

    def __init__(self, classes, passes):
        super().__init__()
        self.layer = torch.nn.Conv3d(3, classes, 1)
        self.note_pass = lambda clips: passes.append(clips)  # copies of the network share the list

    def forward(self, video):
        if self.training and torch.is_grad_enabled():
            video.new_empty(len(video) * CLIP_BYTES, dtype=torch.uint8)
            video.sum().item()  # reading a value keeps the step out of a CUDA graph, whose memory would be set aside
            self.note_pass(len(video))
        return self.layer(video.transpose(1, 2)).transpose(1, 2)


@pytest.fixture
def train(tmp_path):
    """Train with room for so many clips in the third and fourth step; return the clips at a time of each step."""
    passes, clips_by_step = [], []

    def build(outputs):
        return Greedy(len(outputs[0].classes), passes)

    def run(room_in_clips, resume=False):
        def after_step(*_):
            if not passes or not (tmp_path / "run" / "log.txt").exists():  # a trial step
                passes.clear()
                return
            clips_by_step.append(passes[-1])
            passes.clear()
            torch.cuda.empty_cache()
            total = torch.cuda.mem_get_info()[1]
            allowed = torch.cuda.memory_reserved() + (room_in_clips + 0.5) * CLIP_BYTES
            torch.cuda.set_per_process_memory_fraction(allowed / total if len(clips_by_step) in (2, 3) else 1.0)

        clips_by_step.clear()
        try:
            with register_optimizer_step_post_hook(after_step):
                if resume:
                    medvid.train(build, resume=tmp_path / "run", device="cuda")
                else:
                    medvid.train(build, None, SETTINGS.split(), out=tmp_path / "run", device="cuda")
        finally:
            torch.cuda.set_per_process_memory_fraction(1.0)
        return clips_by_step

    return run


def test_a_run_returns_to_whole_batches(train):
    assert train(room_in_clips=2) == [4, 4, 2, 2, 2, 4, 4, 4, 4, 4]


def test_a_run_that_had_no_room_at_all_resumes_with_whole_batches(train):
    with pytest.raises(medvid.MedvidError, match=r"full at step 3, even with one clip.*CUDA out of memory"):
        train(room_in_clips=0)
    assert set(train(room_in_clips=4, resume=True)) == {4}
