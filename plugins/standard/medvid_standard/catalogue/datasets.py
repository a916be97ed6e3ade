"""The catalogue of standard data sets: each one's tasks, the functions that detect and list it, and its card."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import DatasetSpec
from medvid_standard.catalogue.common import DENSE_TASKS, TASKS, make_card


@hookimpl
def medvid_datasets() -> list[DatasetSpec]:
    """The built-in phantoms and the supported data layouts."""
    layouts = "medvid_standard.datasets.layouts"
    annotations_module = "medvid_standard.annotations.dataset"
    return [
        DatasetSpec(
            name="echo-phantom",
            tasks=DENSE_TASKS,
            index=f"{layouts}.echo_phantom:index",
            config="medvid_standard.phantoms.echo:EchoPhantomConfig",
            card=make_card(summary="Beating hearts in ultrasound, rendered on the fly: nothing to download"),
        ),
        DatasetSpec(
            name="echo-landmarks",
            tasks=("points",),
            index=f"{layouts}.echo_phantom:landmarks",
            config="medvid_standard.phantoms.echo:EchoPhantomConfig",
            card=make_card(
                summary="The same hearts, with apex and mitral annulus of the left ventricle marked in every frame"
            ),
        ),
        DatasetSpec(
            name="segment-phantom",
            tasks=DENSE_TASKS,
            index=f"{layouts}.echo_phantom:segments",
            config="medvid_standard.phantoms.segments:SegmentPhantomConfig",
            card=make_card(summary="Hearts in which one wall segment may stand still; no single frame shows which one"),
        ),
        DatasetSpec(
            name="motion-phantom",
            tasks=("classification", "regression", "anomaly", "frame_classification"),
            index=f"{layouts}.motion_phantom:index",
            config="medvid_standard.phantoms.motion:MotionPhantomConfig",
            card=make_card(
                summary="Beating hearts with questions that only motion can answer: order of frames, ejection "
                "fraction, arrhythmia, a stalled beat, phase, progression over visits; nothing to download"
            ),
        ),
        DatasetSpec(
            name="gait-phantom",
            tasks=("classification",),
            index=f"{layouts}.gait_phantom:index",
            config="medvid_standard.phantoms.gait:GaitPhantomConfig",
            card=make_card(
                summary="People who walk across a room, seen from the side: those with a spinal deformity lean "
                "forward and walk in surges; either cue can be switched off; nothing to download"
            ),
        ),
        DatasetSpec(
            name="vtus",
            tasks=DENSE_TASKS,
            can_read=f"{layouts}.vtus:can_read",
            folders=("Train", "Test", "Train_GT", "Test_GT"),
            index=f"{layouts}.vtus:index",
            config=f"{layouts}.vtus:VTUSConfig",
            # Few sweeps, each of one nodule in one location: without augmentation a network learns the location.
            defaults={
                "clip.sampling": "dense",
                "augment.horizontal_flip": 0.5,
                "augment.vertical_flip": 0.5,
                "augment.scale": 0.4,
                "augment.translate": 0.25,
                "augment.brightness": 0.5,
                "augment.contrast": 0.5,
            },
            card=make_card(
                summary="Frames and masks: Train/<case>/*.jpg, Train_GT/<case>/*.png, Test/…, Test_GT/….",
                paper="Yang et al., Vivim, IEEE TCSVT 2025 (thyroid ultrasound, VTUS)",
                upstream="https://github.com/scott-yjyang/Vivim",
                data_license="CC BY-NC 4.0",
            ),
        ),
        DatasetSpec(
            name="buv",
            tasks=("segmentation", "classification"),
            can_read=f"{layouts}.buv:can_read",
            folders=("rawframes", "masks"),
            index=f"{layouts}.buv:index",
            config=f"{layouts}.buv:BUVConfig",
            card=make_card(
                summary="Breast ultrasound: rawframes/<diagnosis>/<case>/*.png.",
                paper="Lin et al., CVA-Net, MICCAI 2022; Li et al., MICCAI 2022 (masks of 63 videos)",
            ),
        ),
        DatasetSpec(
            name="polyps",
            tasks=DENSE_TASKS,
            can_read=f"{layouts}.polyps:can_read",
            folders=("Frame", "GT"),
            index=f"{layouts}.polyps:index",
            config=f"{layouts}.polyps:PolypsConfig",
            card=make_card(
                summary="Polyp videos: <video>/{Frame,GT}/*, or {Frame,GT}/<video>/* as CVC-612-TV and SUN-SEG.",
                paper="Ji et al., PNS-Net, MICCAI 2021 (CVC-300-TV, CVC-612-V, CVC-612-T); Ji et al., Video polyp "
                "segmentation: a deep learning perspective, Machine Intelligence Research 2022 (SUN-SEG)",
                upstream="https://github.com/GewelsJI/VPS",
            ),
        ),
        DatasetSpec(
            name="ovarian",
            tasks=DENSE_TASKS,
            can_read=f"{layouts}.ovarian:can_read",
            folders=("*/*_frame.*",),
            index=f"{layouts}.ovarian:index",
            config=f"{layouts}.ovarian:OvarianConfig",
            defaults={"clip.sampling": "all"},
            card=make_card(
                summary="One mask file per class: <case>/<number>_frame.png, <number>_<class>.png, fan.png.",
                upstream="https://github.com/Nicolo2277/Vivim",
            ),
        ),
        DatasetSpec(
            name="vos",
            tasks=DENSE_TASKS,
            can_read=f"{layouts}.vos:can_read",
            folders=("JPEGImages", "Annotations"),
            index=f"{layouts}.vos:index",
            config=f"{layouts}.vos:VOSConfig",
            card=make_card(
                summary="Frames and sparse masks: JPEGImages/<case>/*, Annotations/<case>/*.png, ImageSets/*.txt."
            ),
        ),
        DatasetSpec(
            name="videos",
            tasks=DENSE_TASKS,
            can_read=f"{layouts}.videos:recognises",
            fallback=True,
            index=f"{layouts}.videos:index",
            unlabelled=f"{layouts}.unlabelled:index",
            loose=f"{layouts}.unlabelled:find_loose",
            config=f"{layouts}.videos:VideosConfig",
            card=make_card(summary="Video files, each with a mask video name_mask.* or a folder name_mask/ beside it."),
        ),
        DatasetSpec(
            name="paired",
            tasks=DENSE_TASKS,
            can_read=f"{layouts}.paired:can_read",
            fallback=True,
            hint=f"{layouts}.boxes:explain_boxes",
            index=f"{layouts}.paired:index",
            unlabelled=f"{layouts}.paired:list_unlabelled",
            config=f"{layouts}.videos:VideosConfig",
            card=make_card(
                summary="Stills, frames or videos with masks: images/ beside masks/, or NAME.png beside NAME_mask.png."
            ),
        ),
        DatasetSpec(
            name="predicted-masks",
            tasks=DENSE_TASKS,
            can_read=f"{layouts}.predicted:can_read",
            fallback=True,
            index=f"{layouts}.predicted:index",
            config=f"{layouts}.predicted:PredictedConfig",
            card=make_card(
                summary="The masks that medvid-run predict wrote, used as model-labelled masks of their videos."
            ),
        ),
        DatasetSpec(
            name="manifest",
            tasks=TASKS,
            can_read="medvid_standard.datasets.manifest:can_read",
            hint="medvid_standard.datasets.manifest:hint",
            index="medvid_standard.datasets.manifest:index",
            unlabelled="medvid_standard.datasets.manifest:unlabelled",
            config="medvid_standard.datasets.manifest:ManifestConfig",
            card=make_card(
                summary="A CSV table: file, mask, label, frame_labels, anomaly, points or numbers, group_id, split …"
            ),
        ),
        DatasetSpec(
            name="nnunet",
            tasks=DENSE_TASKS,
            can_read="medvid_standard.datasets.manifest_parts.nnunet_folder:can_read",
            folders=("images[TV]*", "labels[TV]*"),
            index="medvid_standard.datasets.manifest:index",
            unlabelled="medvid_standard.datasets.manifest:unlabelled",
            config="medvid_standard.datasets.manifest:ManifestConfig",
            card=make_card(summary="nnU-Net's raw folder."),
        ),
        DatasetSpec(
            name="annotations",
            tasks=(*DENSE_TASKS, "classification", "multilabel", "frame_classification", "instants", "points"),
            can_read=f"{annotations_module}:can_read",
            generic=True,
            sidecars=True,
            index=f"{annotations_module}:index",
            unlabelled=f"{annotations_module}:unlabelled",
            config="medvid_standard.annotations.config:AnnotationsConfig",
            card=make_card(
                summary="Videos with annotations from CVAT, labelme, Label Studio or 3D Slicer, or in COCO or DICOM "
                "SEG."
            ),
        ),
        DatasetSpec(
            name="deeplabcut",
            tasks=("points",),
            can_read=f"{layouts}.deeplabcut:can_read",
            folders=("labeled-data",),
            sidecars=True,
            index=f"{layouts}.deeplabcut:index",
            card=make_card(summary="The labelled images of a DeepLabCut or Lightning Pose project."),
        ),
        DatasetSpec(
            name="annotated",
            tasks=TASKS,
            can_read="medvid_standard.annotated:can_read",
            index="medvid_standard.annotated:index",
            unlabelled="medvid_standard.annotated:unlabelled",
            config="medvid_standard.annotated:AnnotatedConfig",
            card=make_card(summary="Manual and model-labelled masks from medvid-run annotate."),
        ),
        DatasetSpec(
            name="shards",
            tasks=TASKS,
            can_read="medvid_standard.shards.dataset:can_read",
            hint="medvid_standard.shards.dataset:hint",
            index="medvid_standard.shards.dataset:index",
            unlabelled="medvid_standard.shards.dataset:unlabelled",
            origin="medvid_standard.shards.dataset:origin",
            urls=True,
            card=make_card(summary="Tar shards from medvid-run data pack, in a folder or at a URL."),
        ),
        DatasetSpec(
            name="class-folders",
            tasks=("classification", "ordinal"),
            can_read=f"{annotations_module}:can_read_class_folders",
            generic=True,
            index=f"{annotations_module}:index_class_folders",
            unlabelled=f"{layouts}.class_folders:unlabelled",
            config=f"{layouts}.class_folders:ClassFoldersConfig",
            card=make_card(
                summary="One folder per class: <class>/<clip> or <class>/<patient>/<clip>, files or folders of frames.",
                paper="Pogorelov et al., Nerthus, MMSys 2017 (bowel preparation, grades 0 to 3)",
            ),
        ),
        DatasetSpec(
            name="normal-videos",
            tasks=("anomaly",),
            can_read=f"{layouts}.normal_videos:can_read",
            generic=True,
            index=f"{layouts}.normal_videos:index",
            card=make_card(summary="A folder of normal videos, to learn what is an anomaly."),
        ),
        DatasetSpec(
            name="echonet-dynamic",
            tasks=("segmentation", "regression"),
            can_read=f"{layouts}.echonet:can_read",
            folders=("Videos",),
            index=f"{layouts}.echonet:index",
            defaults={
                "clip.frames": 32,
                "clip.stride": 2,
                "clip.size": (112, 112),
                "clip.padding": "zero",
                # over 128 random clips, in the authors' published runs; grey in all three channels
                "clip.mean": (0.1294,),
                "clip.std": (0.1966,),
                "augment.pad": 12,
            },
            card=make_card(
                summary="EchoNet-Dynamic: FileList.csv, VolumeTracings.csv, Videos/*.avi; EF and traced ventricles.",
                paper="Ouyang et al., Video-based AI for beat-to-beat assessment of cardiac function, Nature 2020",
                upstream="https://echonet.github.io/dynamic",
                data_license="Stanford research use agreement: non-commercial, no redistribution",
            ),
        ),
        DatasetSpec(
            name="cardiac-udc",
            tasks=("segmentation", "classification"),
            can_read=f"{layouts}.cardiac_udc:can_read",
            folders=("[Ss]ite_*", "label_all_frame"),
            index=f"{layouts}.cardiac_udc:index",
            config=f"{layouts}.cardiac_udc:CardiacUDCConfig",
            card=make_card(
                summary="CardiacUDC: Site_*/patient-<id>-<view>_image.nii.gz with _label.nii.gz, label_all_frame/.",
                paper="Yang et al., GraphEcho, ICCV 2023",
                upstream="https://github.com/xmed-lab/GraphEcho",
            ),
        ),
        DatasetSpec(
            name="camus",
            tasks=("segmentation", "regression"),
            can_read=f"{layouts}.camus:can_read",
            folders=("database_nifti", "patient*"),
            hint=f"{layouts}.camus:hint",
            index=f"{layouts}.camus:index",
            unlabelled=f"{layouts}.camus:unlabelled",
            config=f"{layouts}.camus:CAMUSConfig",
            card=make_card(
                summary="CAMUS: patient*/patient*_{2CH,4CH}_half_sequence.nii.gz with _gt masks and Info_*.cfg.",
                paper="Leclerc et al., Deep Learning for Segmentation Using an Open Large-Scale Dataset in 2D "
                "Echocardiography, IEEE TMI 2019",
                upstream="https://www.creatis.insa-lyon.fr/Challenge/camus",
                data_license="CC BY-NC-SA 4.0",
            ),
        ),
    ]
