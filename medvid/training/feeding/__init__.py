"""Fast data loading for training: a disk cache of decoded frames, and a batch feeder for CUDA GPUs.

Decoded frames are cached on disk at the clip's size while a training lasts. Training reads all files through this one
cache, including shards and preprocessed videos. Those are compressed for long-term storage, while the cache is not, so
a clip is read from it 50 to 100 times as fast.

- ``folder.py``: where the cache is, and when it is deleted
- ``budget.py``: how processes share its disk space
- ``cache.py``: which frames are cached, and when they are stale
- ``chunks.py``: its file format

``handover.py`` passes batches from the data loader's workers to the training process. A CUDA GPU has its own feeder:

- ``cuda.py``: copies batches on a side stream, and augments them there
- ``deferred.py``: the data set whose augmentation is deferred to the GPU
- ``augmenter.py``: applies that augmentation
- ``parcels.py``: transfers the pixels from a worker through reusable shared memory
- ``processes.py``: starts the workers
"""
