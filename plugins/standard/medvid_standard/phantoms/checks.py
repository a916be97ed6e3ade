"""Validation of a phantom's settings."""

from collections.abc import Sequence
from dataclasses import dataclass

from medvid_core.errors import ConfigError, did_you_mean


@dataclass(frozen=True)
class SettingsChecker:
    """Its methods raise a `ConfigError` that names the ``phantom``, the setting, its value and what is allowed."""

    phantom: str

    def check_number(self, name: str, value: float, low: float, high: float, explanation: str = "") -> None:
        """Reject a number outside its range, or NaN."""
        if not low <= value <= high:
            raise ConfigError(f"{self.phantom}: {name}={value} is out of range; allowed: {low} to {high}{explanation}.")

    def check_length(self, name: str, pair: Sequence[float]) -> None:
        """Reject anything but exactly two numbers."""
        if len(pair) != 2:
            raise ConfigError(f"{self.phantom}: {name}={pair} must be two numbers.")

    def check_pair(self, name: str, pair: Sequence[float], low: float, high: float, order: str = "") -> None:
        """Require two numbers in a range. If ``order`` is given, such as "lowest, highest", they must be sorted."""
        self.check_length(name, pair)
        for value in pair:
            self.check_number(name, value, low, high)
        if order and pair[0] > pair[1]:
            raise ConfigError(f"{self.phantom}: {name}={pair} must be ({order}).")

    def check_choice(self, name: str, value: str, choices: Sequence[str]) -> None:
        """Reject a value that is not among the choices."""
        if value not in choices:
            hint = did_you_mean(value, choices)
            raise ConfigError(f"{self.phantom}: {name}={value!r} is unknown; allowed: {', '.join(choices)}.{hint}")
