"""The criterion for a large drop in a score. Reports use this too, so it must not import PyTorch."""

SCORE_DROP = 0.05
"""A score is much worse if it falls by more than this (relative to its value, if that is above 1)."""
ERROR_RISE = 0.25
"""An error is much worse if it grows by more than this fraction."""


def is_large_loss(unchanged: float, changed: float, is_higher_better: bool) -> bool:
    """Whether a value has become much worse, or undefined."""
    if is_higher_better:
        return not round(unchanged - changed, 9) <= SCORE_DROP * max(1, abs(unchanged))
    return not changed - unchanged <= ERROR_RISE * abs(unchanged)
