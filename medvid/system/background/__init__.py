"""Background threads that read and write videos while the network runs in the caller's thread.

jobs        a thread with a queue of calls, and `map_in_background`, which writes results behind the network
prefetch    `read_ahead`, which reads the next chunk of frames ahead of the network
readers     which code may run in these threads
"""
