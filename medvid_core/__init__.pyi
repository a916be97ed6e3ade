"""The public names: ``__init__.py`` imports each of them from here when it is first used."""

from .data.cases import Batch as Batch
from .data.cases import Case as Case
from .data.cases import Index as Index
from .data.cases import Source as Source
from .data.readers import read_images as read_images
from .errors import CheckpointError as CheckpointError
from .errors import ConfigError as ConfigError
from .errors import DataError as DataError
from .errors import MedvidError as MedvidError
from .errors import PluginError as PluginError
from .hookspecs import hookimpl as hookimpl
from .inference.predicted_masks import PredictedMasks as PredictedMasks
from .inference.running import Answers as Answers
from .losses.base import Loss as Loss
from .measurements import Event as Event
from .measurements import Measurements as Measurements
from .measurements import Value as Value
from .metrics.base import CaseMetric as CaseMetric
from .metrics.base import Metric as Metric
from .metrics.scored_frames import ScoredFrames as ScoredFrames
from .models.build import config_from_upstream as config_from_upstream
from .models.build import create_model as create_model
from .models.build import list_models as list_models
from .models.loading import import_weights as import_weights
from .models.loading import load_model as load_model
from .models.saving import save_model as save_model
from .runs.stored import StoredRun as StoredRun
from .runtime.transfers import on_host as on_host
from .runtime.transfers import send as send
from .specs import Card as Card
from .specs import ClipSpec as ClipSpec
from .specs import DatasetSpec as DatasetSpec
from .specs import LossSpec as LossSpec
from .specs import MetricSpec as MetricSpec
from .specs import ModelSpec as ModelSpec
from .specs import OutputSpec as OutputSpec
from .specs import PreprocessorSpec as PreprocessorSpec
from .specs import TaskSpec as TaskSpec
from .specs import Weights as Weights
from .tasks import Task as Task
from .tasks.scored_case import ScoredCase as ScoredCase

__version__: str
from .remarks import Remark as Remark
