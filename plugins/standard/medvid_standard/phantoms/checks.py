"""Checks of the settings of a phantom."""

from collections.abc import Sequence
from dataclasses import dataclass

from medvid_core.errors import ConfigError, did_you_mean


@dataclass(frozen=True)
class Checker:
    """Its methods raise a `ConfigError` that names the ``phantom``, the setting, its value and what is allowed."""

    phantom: str

    def check_number(self, name: str, value: float, low: float, high: float, why: str = "") -> None:
        """Refuse a number outside its range, or NaN."""
        if not low <= value <= high:
            raise ConfigError(f"{self.phantom}: {name}={value} is out of range; allowed: {low} to {high}{why}.")

    def check_length(self, name: str, pair: Sequence[float]) -> None:
        """Refuse more or fewer numbers than two."""
        if len(pair) != 2:
            raise ConfigError(f"{self.phantom}: {name}={pair} must be two numbers.")

    def check_pair(self, name: str, pair: Sequence[float], low: float, high: float, order: str = "") -> None:
        """Refuse anything but two numbers in a range. With ``order``, which names the two, they must not fall."""
        self.check_length(name, pair)
        for value in pair:
            self.check_number(name, value, low, high)
        if order and pair[0] > pair[1]:
            raise ConfigError(f"{self.phantom}: {name}={pair} must be ({order}).")

    def check_choice(self, name: str, value: str, known: Sequence[str]) -> None:
        """Refuse a word that is not known."""
        if value not in known:
            hint = did_you_mean(value, known)
            raise ConfigError(f"{self.phantom}: {name}={value!r} is unknown; allowed: {', '.join(known)}.{hint}")
