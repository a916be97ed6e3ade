"""How one video is brought into the form of a model's training videos."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch

from medvid.formatting import joined
from medvid_core.cases import Case, Point, Sample, Source, replace_fields


@dataclass(frozen=True, kw_only=True)
class Adaptation:
    """What the network sees in place of a video, and how to get back. Without arguments, it changes nothing.

    Attributes:
        steps: what is done, each in words that continue "The video was …".
        streams: the sources that replace the video's own, with as many frames.
        matrix: the two rows of the affine map from a pixel (x, y, 1) of the video to the pixels of these streams. It is
            empty if they have the video's own pixels; only then does ``clip.fan_crop`` apply.
        source_size: the height and width of the video; needed with ``matrix``.
        outline: the corners (x, y) of the polygon in the video outside which masks are background; empty for none.
        clip: values for ``stride`` and ``size`` that replace the model's own.
        stretches: if the picture changes, an adaptation for each stretch of the video, in order. Masks and points are
            then predicted as if each stretch were a video. The other attributes serve whatever needs the whole video.
        frames: for one of these, the frames of its stretch. Its streams hold only these, and must replace all others.
    """

    steps: tuple[str, ...] = ()
    streams: Mapping[str, Source] = field(default_factory=dict)
    matrix: tuple[tuple[float, ...], ...] = ()
    source_size: tuple[int, int] = (0, 0)
    outline: tuple[Point, ...] = ()
    clip: Mapping[str, Any] = field(default_factory=dict)
    stretches: tuple[Adaptation, ...] = ()
    frames: range = range(0)

    @property
    def summary(self) -> str:
        """The steps as a list in words; empty if there are none."""
        return joined(self.steps)

    def shorten(self, video: Case) -> Case:
        """Return the video with the length, times and frame numbers of this stretch. `apply` adds the pictures."""
        part = slice(self.frames.start, self.frames.stop)
        kept = {"times_s": video.times_s[part], "source_frames": video.source_frames[part] or tuple(self.frames)}
        return replace_fields(video, frames=len(self.frames), frame_targets={}, **kept) if self.frames else video

    def apply(self, video: Case) -> Case:
        """Return the video as the network sees it. Its masks and points are dropped, since they may no longer fit."""
        if not self.streams:
            return video
        return replace_fields(video, streams={**video.streams, **self.streams}, labelled=(), points={})

    def locate(self, sample: Sample) -> Sample:
        """Return a sample of the adapted video whose ``affine`` and ``source_size`` refer to the video itself."""
        if not self.matrix or "affine" not in sample:
            return sample
        affine = sample["affine"] @ torch.tensor([*self.matrix, (0, 0, 1)], dtype=torch.float32)
        return sample | {"affine": affine, "source_size": torch.tensor(self.source_size)}

    def to_dict(self) -> dict[str, Any]:
        """Return plain data for a record. The streams are left out, since their paths may name a patient."""
        data = {name: getattr(self, name) for name in ("steps", "matrix", "source_size", "outline", "clip")}
        stretches = [{"first_frame": each.frames.start, **each.to_dict()} for each in self.stretches]
        return data | ({"stretches": stretches} if stretches else {})
