"""Notes about data set settings that have no effect, because the data lack what they apply to."""

from medvid.cohort.new_data import NewData

_STORED_DEFAULTS = (("unmarked", "unknown"), ("mask_empty", "absent_in_images"), ("timeline_fps", 0))
"""Earlier defaults, which are filled in when a stored run is loaded. The user did not set them, so they get no note."""


def describe_unused(config: object, missing_input: str, *settings: str) -> list[str]:
    """Return a note for each of these settings that differs from its default.

    New data for a trained model get no notes, since their settings come from the model.
    """
    values = {} if NewData.get_current() else {name: getattr(config, name) for name in settings}
    return [
        f"The setting dataset.{name} has no effect, since no {missing_input} are read."
        for name, value in values.items()
        if value not in (getattr(type(config), name), []) and (name, value) not in _STORED_DEFAULTS
    ]
