"""The context in which a data set is read for a model that was trained on other data.

- Classes come from the new data.
- The run's ``mask_values``, ``mask_nonzero`` and ``mask_ignore`` apply if they fit the masks.
- Its ``label_column``, ``group_column`` and ``annotations`` apply if the data have that column or file.
- The names of mask values and of regression targets come from the model, unless the data have another layout than the
  run's, which defines them.
- All other settings are the run's if the layout is the same.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from medvid.cohort.fields import convert_fields
from medvid.cohort.file_cache import open_file_cache
from medvid_core.data.cases import Index
from medvid_core.specs import DatasetSpec, OutputSpec, resolve

_CURRENT: ContextVar[NewData | None] = ContextVar("new_data", default=None)


@dataclass(frozen=True)
class NewData:
    """Describes the trained model for which new data are being read.

    The requirements of training, such as at least two classes, do not apply to these data.

    The configuration class of a data set lists in ``OF_FOLDER`` the settings that describe one particular folder. New
    data do not inherit these automatically, but the data set may request one with `inherit` if the files are ambiguous.

    Attributes:
        outputs: what is scored; empty if the videos are only predicted on.
        streams: the inputs of the model.
        layout: the name of the run's data set; empty if it is unknown.
        of_run: the run's ``dataset.…`` settings, without the defaults and without those that the user has set now.
        mapped: the names that ``evaluate.map`` mentions, in lower case.
        assumed: collects the settings that were taken from the run or the model, which are reported to the user.
    """

    outputs: tuple[OutputSpec, ...]
    streams: tuple[str, ...]
    layout: str
    of_run: Mapping[str, Any]
    mapped: frozenset[str]
    assumed: dict[str, Any] = field(default_factory=dict)

    @staticmethod
    def get_current() -> NewData | None:
        """Return the model that data are being read for; None if they are read as for training."""
        return _CURRENT.get()

    @staticmethod
    @contextmanager
    def read_as(new_data: NewData | None) -> Iterator[None]:
        """Read data for this model until the block ends or, with None, as for training."""
        with _CURRENT.set(new_data):
            yield

    @staticmethod
    def list_videos(spec: DatasetSpec, root: Path | str | None, settings: object) -> Index:
        """Return all videos of a data set as ``predict`` finds them, also those without labels."""
        for_prediction = NewData(outputs=(), streams=("video",), layout="", of_run={}, mapped=frozenset())
        with open_file_cache(root), NewData.read_as(None if spec.unlabelled else for_prediction):
            index: Index = resolve(spec.unlabelled or spec.index)(root, settings)
        return convert_fields(index)

    def inherit(self, *names: str) -> dict[str, Any]:
        """Return the run's values of those named settings that it has, and record them in ``assumed``."""
        inherited = {name: self.of_run[name] for name in names if name in self.of_run}
        self.assumed.update(inherited)
        return inherited

    def list_classes(self, *tasks: str) -> tuple[str, ...]:
        """Return the model's classes for some tasks, in its order."""
        return tuple(dict.fromkeys(name for output in self.outputs if output.task in tasks for name in output.classes))
