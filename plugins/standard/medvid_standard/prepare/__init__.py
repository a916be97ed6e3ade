"""Cached preprocessing: whole videos pass once through a pipeline of stages, and frozen encoders once over frames."""

from medvid.system.cache_folder import default_root
from medvid_core.data.loader import ClipPlan
from medvid_standard.prepare.features import CachedFeatures
from medvid_standard.prepare.staged import Staged, in_stages
from medvid_standard.prepare.stages import Made, Stage, Work, plain

__all__ = ["CachedFeatures", "ClipPlan", "Made", "Stage", "Staged", "Work", "default_root", "in_stages", "plain"]
