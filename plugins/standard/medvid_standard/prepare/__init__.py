"""Cached preprocessing: whole videos pass once through a pipeline of stages, and frozen encoders once over frames."""

from medvid.system.cache_folder import get_default_cache_root
from medvid_core.data.loader import ClipPlan
from medvid_standard.prepare.features import CachedFeatures
from medvid_standard.prepare.staged import Staged, in_stages
from medvid_standard.prepare.stages import Made, Stage, Work, to_plain_data

__all__ = [
    "CachedFeatures",
    "ClipPlan",
    "Made",
    "Stage",
    "Staged",
    "Work",
    "get_default_cache_root",
    "in_stages",
    "to_plain_data",
]
