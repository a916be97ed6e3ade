"""Names that are loaded when first used. docs/write-a-plugin.md says which of them a plugin may import."""

from .shapes import Clicks as Clicks
from .shapes import RotatedBox as RotatedBox
from .shapes import RunLengthMask as RunLengthMask
from .shapes import Shape as Shape
from .video_annotation import VideoAnnotation as VideoAnnotation
from .videos import AnnotatedVideo as AnnotatedVideo
