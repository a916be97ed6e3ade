"""Match annotations to videos by name: ``videos`` those of whole videos, and ``images`` those of single images."""

from medvid_standard.annotations.names.match import AnnotationMatch
from medvid_standard.annotations.names.videos import VideoMatcher

__all__ = ["AnnotationMatch", "VideoMatcher"]
