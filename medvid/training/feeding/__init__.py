"""How frames reach the network quickly.

Decoded frames are kept on disk at the clip's size while a training lasts. Training reads all files through this one
store, shards and prepared videos too. It is not compressed: a clip is read 50 to 100 times as fast as from those,
which are compressed because they last.

- ``folder.py``: where they lie, and when they go
- ``budget.py``: how processes share the room
- ``cache.py``: which frames are kept, and when they count as outdated
- ``chunks.py``: the files

A CUDA GPU has a feeder of its own.

- ``cuda.py``: copies batches on a side stream, and augments them there
- ``deferred.py``: the clips whose changes are left to the GPU
- ``augmenter.py``: applies these changes
- ``parcels.py``: how their pixels leave a worker
- ``processes.py``: how workers start
"""
