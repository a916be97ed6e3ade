"""The context that tells a data set's indexing code that it reads data for a model that is already trained.

For training, the files alone define the classes, and they must be good enough to learn from. *New data* are the files
that a trained model is scored or predicts on. They may show only one class, or have no labels, and they may leave open
what the model's training run had settled, such as which mask value is which class.

The function that indexes a data set receives only a path and settings, so the description of the model reaches it
through a context variable::

    with NewData.read_as(context):  # set by the command, see `medvid.cohort.inheritance`
        index = index_data(config)

    # in the function that indexes the data set
    if context := NewData.get_current():  # None in training
        settings = context.inherit("label_column")  # {"label_column": "diagnosis"}, or {} if the run did not set it

A *layout* is a kind of data set, such as ``manifest`` or ``videos``. The standard layouts follow these rules:

- The classes are those that occur in the new data.
- The run's ``mask_values``, ``mask_nonzero`` and ``mask_ignore`` apply if they fit the new masks.
- Its ``label_column``, ``group_column`` and ``annotations`` apply if the new data have that column or file.
- Mask values and regression targets are named as in the model. The exception is a layout that has fixed names for
  them, and that the run did not use: then the layout's names apply.
- All other settings are the run's if the new data have the run's layout.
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
    """What indexing code may know about the trained model for which it reads new data.

    Some settings describe one particular folder rather than a layout. The configuration class of a data set lists them
    in ``OF_FOLDER``. New data do not get the run's values of these automatically, but the indexing code may take one
    with `inherit` if the files are ambiguous.

    Attributes:
        outputs: the model's outputs that are scored; empty for prediction, which needs no labels.
        streams: the names of the model's inputs, such as ``video``.
        layout: the name of the data set that the model was trained with; empty if it is unknown.
        run_settings: the training run's ``dataset.…`` settings, without that prefix. Those that have their default
            value, or that the user has set in the current command, are not included.
        mapped_names: the words of the setting ``evaluate.map``, in lower case. It pairs names in the data with the
            model's.
        inherited_settings: an output. The indexing code adds each setting that it takes from the run or the model, and
            the command reports them to the user afterwards.
    """

    outputs: tuple[OutputSpec, ...]
    streams: tuple[str, ...]
    layout: str
    run_settings: Mapping[str, Any]
    mapped_names: frozenset[str]
    inherited_settings: dict[str, Any] = field(default_factory=dict)

    @staticmethod
    def get_current() -> NewData | None:
        """Return the active context; None if data are read as for training."""
        return _CURRENT.get()

    @staticmethod
    @contextmanager
    def read_as(new_data: NewData | None) -> Iterator[None]:
        """Make a context active until the block ends. With None, data are read as for training."""
        with _CURRENT.set(new_data):
            yield

    @staticmethod
    def list_videos(spec: DatasetSpec, root: Path | str | None, settings: object) -> Index:
        """Return all videos of a data set as ``predict`` finds them, also those without labels.

        A data set may have a function for this, ``spec.unlabelled``. Otherwise its usual index function is called in a
        context without outputs, in which it requires no labels.
        """
        prediction_context = NewData(
            outputs=(), streams=("video",), layout="", run_settings={}, mapped_names=frozenset()
        )
        context = None if spec.unlabelled else prediction_context
        with open_file_cache(root), NewData.read_as(context):
            index: Index = resolve(spec.unlabelled or spec.index)(root, settings)
        return convert_fields(index)

    def inherit(self, *names: str) -> dict[str, Any]:
        """Return the run's values of the named settings, where it has any, and record them in `inherited_settings`."""
        inherited = {name: self.run_settings[name] for name in names if name in self.run_settings}
        self.inherited_settings.update(inherited)
        return inherited

    def list_classes(self, *tasks: str) -> tuple[str, ...]:
        """Return the class names of the model's outputs with these tasks, in the model's order and each once."""
        names = (name for output in self.outputs if output.task in tasks for name in output.classes)
        return tuple(dict.fromkeys(names))
