"""Convert temporal annotations, from manifest cells or from tools such as BORIS and ELAN, into per-frame labels.

```
a file  →  an event table         →  tracks of spans  →  marks on frames    →  outputs and targets
           `files`, `time_table`     `table_formats`     `span_conversion`     `outputs`, with `unmarked`
```

- A *span* is a labelled interval as it was written, in frames, seconds or timecodes.
- A *track* is a list of spans of one kind and one tier. A tier is a layer of annotation, as in ELAN.
- A *mark* is a span that has been converted to the frame indices of one video.
- A *bout* is one continuous occurrence of a behaviour, and an *instant* is an event without duration.
- A *slip* is an overlap or a gap of one or two frames, which is treated as imprecision.

`medvid_standard.datasets.manifest_parts.frame_column` runs these steps for the cases of a manifest.
"""
