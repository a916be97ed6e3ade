"""Import and export of annotation formats (CVAT, COCO, Label Studio, labelme, 3D Slicer, DICOM SEG).

Every format is read into the same representation, a `VideoAnnotation`: the annotations of one video or image.
``shapes`` and ``video_annotation`` define it, and ``files`` lists the formats and finds their files. ``videos`` assigns
each annotation to its video in four steps: ``picture_clips`` groups loose images into clips, ``names`` finds the video
by name, ``evidence`` finds the frame that an image shows by its pixels, and ``joining`` merges all annotations of one
video. ``dataset`` builds an index of the result, with masks from ``outlines``, labels from ``tags``, or points from
``landmarks``. ``video_listing``, ``file_search``, ``video_finder``, ``image_numbers`` and ``label_spellings`` serve
``videos`` and its steps. The other modules read or write a format, or a part of one.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
