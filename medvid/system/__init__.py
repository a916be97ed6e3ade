"""Operating system and hardware support: devices, processes, threads, signals, console output and output folders."""
