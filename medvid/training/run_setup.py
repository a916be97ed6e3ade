"""The settings, folder and device of a run, which exist before its data are loaded and its network is built."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from medvid.settings.origins import Origin
from medvid.settings.resolved import ResolvedConfig
from medvid.system.clocks import Clock
from medvid.system.progress import Progress
from medvid.system.signals.stop_request import StopRequest
from medvid.training.resume import ResumeState
from medvid_core.runs.record import Run
from medvid_core.runtime.processes import Accelerator


@dataclass(frozen=True, kw_only=True)
class RunSetup:
    """The inputs from which a `Session` is built, once the settings are final. The session shares these objects.

    Attributes:
        resolved: the settings of the run.
        run: the folder of the run and its record, which is empty unless the run is resumed.
        accelerator: the device and the other processes.
        progress: the console, which is enabled only in the main process.
        stop: handles Ctrl-C and SIGTERM while it is entered as a context manager.
        clock: measures the time since the set-up began.
        resume_state: what was stored by the run that is being resumed; None for a new run.
        weights: the file of the initial weights; None for random initialisation.
        source: the name of the importer that reads that file; None if it is a model file of medvid.
    """

    resolved: ResolvedConfig
    run: Run
    accelerator: Accelerator
    progress: Progress
    stop: StopRequest = field(default_factory=StopRequest)
    clock: Clock = field(default_factory=Clock)
    resume_state: ResumeState | None = None
    weights: Path | None = None
    source: str | None = None

    @property
    def initial_origins(self) -> Mapping[str, Origin]:
        """The origin of each setting when the run began."""
        stored_origins = self.resume_state.origins if self.resume_state else {}
        return stored_origins or self.resolved.origins
