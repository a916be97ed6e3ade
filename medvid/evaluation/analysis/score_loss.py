"""When a score counts as much worse. Reports use this too, so it must not import PyTorch."""

SCORE_DROP, ERROR_RISE = 0.05, 0.25
"""A loss is large if a score falls by more than the first, or if an error grows by more than the second, as a share."""


def is_large_loss(unchanged: float, changed: float, is_higher_better: bool) -> bool:
    """Whether a value has become much worse, or undefined."""
    if is_higher_better:
        return not round(unchanged - changed, 9) <= SCORE_DROP * max(1, abs(unchanged))
    return not changed - unchanged <= ERROR_RISE * abs(unchanged)
