"""Graceful handling of Ctrl-C and SIGTERM, even if a read hangs, as it may on an unresponsive network drive.

- ``watchdog.py`` ends a process that hangs after a signal. Every command runs inside a `Watchdog`.
- ``stop_request.py`` extends that for training, so that the loop can finish its step and save a checkpoint.
- ``timeouts.py`` says how long both wait.
"""
