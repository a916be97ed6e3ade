"""What a data set may know when it is read for a model that was trained on other data.

Classes come from the new data. The run's ``mask_values``, ``mask_nonzero`` and ``mask_ignore`` apply if they fit, and
its ``label_column``, ``group_column`` and ``annotations`` if the data have that column or file. The model names the
values of masks and the numbers to predict, unless another layout than the run's names them. Other settings are the
run's if the layout is the same.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from medvid.cohort.fields import convert_fields
from medvid.cohort.known_files import remembering_files
from medvid_core.data.cases import Index
from medvid_core.specs import DatasetSpec, OutputSpec, resolve

_CURRENT: ContextVar[NewData | None] = ContextVar("new_data", default=None)


@dataclass(frozen=True)
class NewData:
    """The model that new data are read for. The rules of training, such as two classes at least, do not apply to them.

    The configuration class of a data set lists in ``OF_FOLDER`` the settings that describe one folder. New data do not
    inherit these, but the data set may ask for one with `inherit` where the files leave it open.

    Attributes:
        outputs: what is scored; nothing if the videos are only predicted on.
        streams: the inputs of the model.
        layout: the data set of the run; empty if it is unknown.
        of_run: the run's ``dataset.…`` settings, without the defaults and without those that the user has set now.
        mapped: the names that ``evaluate.map`` mentions, in lower case.
        assumed: receives the settings that were taken from the run or the model. The user is told about each.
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
    def read_as(new: NewData | None) -> Iterator[None]:
        """Read data for this model until the block ends or, with None, as for training."""
        with _CURRENT.set(new):
            yield

    @staticmethod
    def list_videos(spec: DatasetSpec, root: Path | str | None, settings: object) -> Index:
        """Return all videos of a data set as ``predict`` finds them, also those without labels."""
        for_prediction = NewData(outputs=(), streams=("video",), layout="", of_run={}, mapped=frozenset())
        with remembering_files(root), NewData.read_as(None if spec.unlabelled else for_prediction):
            found: Index = resolve(spec.unlabelled or spec.index)(root, settings)
        return convert_fields(found)

    def inherit(self, *names: str) -> dict[str, Any]:
        """Return those of some settings that the run has, and record that they are used."""
        found = {name: self.of_run[name] for name in names if name in self.of_run}
        self.assumed.update(found)
        return found

    def list_classes(self, *tasks: str) -> tuple[str, ...]:
        """Return the model's classes for some tasks, in its order."""
        return tuple(dict.fromkeys(name for output in self.outputs if output.task in tasks for name in output.classes))
