"""The record of a video's test-time normalisation: how it was changed to resemble a model's training videos."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from medvid.formatting import joined
from medvid_core.cases import Case, Source, replace_fields

if TYPE_CHECKING:
    from medvid_core.cases import Point, Sample


@dataclass(frozen=True, kw_only=True)
class Adaptation:
    """The normalised streams that the network gets in place of a video, and the geometry to map results back.

    Without arguments, it is the identity.

    Attributes:
        steps: the applied operations, each as a phrase that continues "The video was …".
        streams: the sources that replace the video's streams, with the same number of frames.
        matrix: the two rows of the affine map from a pixel (x, y, 1) of the video to the pixels of these streams. It is
            empty if the geometry is unchanged; only then does ``clip.fan_crop`` apply.
        source_size: the height and width of the video; needed with ``matrix``.
        outline: the corners (x, y) of the polygon in the video outside which masks are background; empty for none.
        clip: values for ``stride`` and ``size`` that override the model's settings.
        segment_adaptations: if the image changes during the video (depth, zoom, layout), one adaptation per temporal
            segment, in order. Masks and points are then predicted as if each segment were a separate video. The other
            attributes are used for outputs that need the whole video.
        frames: for the adaptation of one segment, its frames. Its streams hold only these, and must replace all others.
    """

    steps: tuple[str, ...] = ()
    streams: Mapping[str, Source] = field(default_factory=dict)
    matrix: tuple[tuple[float, ...], ...] = ()
    source_size: tuple[int, int] = (0, 0)
    outline: tuple[Point, ...] = ()
    clip: Mapping[str, Any] = field(default_factory=dict)
    segment_adaptations: tuple[Adaptation, ...] = ()
    frames: range = range(0)

    @property
    def summary(self) -> str:
        """The steps as one phrase, such as "a, b and c"; empty if there are none."""
        return joined(self.steps)

    def find_segment(self, frame: int) -> Adaptation:
        """Return the adaptation of the temporal segment that holds a frame, or else that of the whole video."""
        return next((segment for segment in self.segment_adaptations if frame in segment.frames), self)

    def slice_to_segment(self, video: Case) -> Case:
        """Return the video with the length, times and frame numbers of this segment. `apply` adds the images."""
        if not self.frames:
            return video
        segment = slice(self.frames.start, self.frames.stop)
        return replace_fields(
            video,
            frames=len(self.frames),
            frame_targets={},
            times_s=video.times_s[segment],
            source_frames=video.source_frames[segment] or tuple(self.frames),
        )

    def apply(self, video: Case) -> Case:
        """Return the normalised video. Its annotated masks and points are dropped, since they may no longer align."""
        if not self.streams:
            return video
        return replace_fields(video, streams={**video.streams, **self.streams}, labelled=(), points={})

    def locate(self, sample: Sample) -> Sample:
        """Return a sample of the normalised video with ``affine`` and ``source_size`` relative to the original."""
        import torch

        if not self.matrix or "affine" not in sample:
            return sample
        affine = sample["affine"] @ torch.tensor([*self.matrix, (0, 0, 1)], dtype=torch.float32)
        return sample | {"affine": affine, "source_size": torch.tensor(self.source_size)}

    def to_dict(self) -> dict[str, Any]:
        """Return plain data for a JSON record. The streams are omitted, since their paths may name a patient."""
        data = {name: getattr(self, name) for name in ("steps", "matrix", "source_size", "outline", "clip")}
        if self.segment_adaptations:
            data["stretches"] = [
                {"first_frame": segment.frames.start, **segment.to_dict()} for segment in self.segment_adaptations
            ]
        return data
