"""Runtime support for the loops: distributed processes, host-GPU copies, a progress display, and requests to stop."""
