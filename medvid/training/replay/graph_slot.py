"""`GraphSlot` holds the CUDA graph of one kind of call, and decides when to capture another.

A graph can only replay a call with the *signature* for which it was captured: the same shapes and memory addresses.
With signatures A and B, the calls go like this::

    signature   A       A       A         A        B       A
    call        eager   eager   capture   replay   eager   replay
"""

from collections.abc import Callable

from medvid.system.graphs import CapturedGraph, CaptureError

EAGER_CALLS = 2
"""This many calls in a row must share a signature before it is captured. They also tune and compile the kernels."""

_MAX_CAPTURES = 8
"""A signature that changes more often than this is not worth further captures."""


class GraphSlot[T]:
    """Holds at most one graph. Call `begin_call` first in each call: the other members refer to that call.

    Args:
        subject: what is captured, as the beginning of a sentence.
        report: logs whether a capture has succeeded.

    Attributes:
        graph: None while the calls are eager.
    """

    def __init__(self, subject: str, report: Callable[[str], None]) -> None:
        self.graph: CapturedGraph[T] | None = None
        self._subject = subject
        self._report = report
        self._captured_signature: object = None
        self._current_signature: object = None
        self._repeats = 0
        self._captures_left = _MAX_CAPTURES

    def release(self) -> None:
        """Free the graph's memory."""
        self.graph = None
        self._captured_signature = None
        self._repeats = 0

    def begin_call(self, signature: object) -> None:
        """Record the signature of the current call, and how many calls in a row have had it before."""
        self._repeats = self._repeats + 1 if signature == self._current_signature else 0
        self._current_signature = signature

    @property
    def matching_graph(self) -> CapturedGraph[T] | None:
        """The graph, if it was captured for the signature of the current call."""
        return self.graph if self._current_signature == self._captured_signature else None

    @property
    def is_capture_due(self) -> bool:
        """Whether the current call has a new signature, which has been repeated often enough."""
        is_new = self._current_signature != self._captured_signature
        return is_new and self._repeats >= EAGER_CALLS and self._captures_left > 0

    def capture(self, create_graph: Callable[[], CapturedGraph[T]]) -> None:
        """Replace the graph by one for the signature of the current call, or report why that has failed."""
        self.graph = None
        self._captures_left -= 1
        try:
            self.graph = create_graph()
        except CaptureError as error:
            self._report(f"{self._subject} is not replayed as a CUDA graph: {str(error).removesuffix('.')}.")
        else:
            self._report(f"{self._subject} is replayed as a CUDA graph.")
        # Also after a failure, so that the capture is not tried again at once.
        self._captured_signature = self._current_signature
