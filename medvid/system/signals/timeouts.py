"""How long a process may take to stop after Ctrl-C or SIGTERM, before it is ended by force."""

GRACE_S = 10.0
"""Seconds after a signal until a process that only waits is ended."""

GRACE_BEFORE_KILL_S = 0.5
"""Replaces `GRACE_S` if the launcher is about to kill the process."""

STALLED_S = 40.0
"""Seconds without computing after which a training step counts as hung."""

MAX_STOP_DELAY_S = 300.0
"""Seconds that a step which still computes, or the writing of a checkpoint, may take after a signal."""

DUPLICATE_SIGNAL_S = 2.0
"""Seconds within which a second signal is a mere duplicate: SIGTERM often comes from a scheduler and from torchrun.

A process also gets this long to react to a signal that was repeated on purpose.
"""
