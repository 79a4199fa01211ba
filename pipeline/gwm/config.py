"""The commands' configurations: frozen dataclasses, composed from gwm_model's configs and the pipeline's own.

Sections come first, then the commands. Where stages run (`placement`) is in `common/placement.py`.
"""

import re
from dataclasses import asdict, dataclass, field
from datetime import datetime, tzinfo
from typing import Literal
from zoneinfo import ZoneInfo

from gwm.common.placement import (
    AdaptPlacement,
    DistillPlacement,
    EvaluatePlacement,
    PreparePlacement,
    SegmentPlacement,
    TrainPlacement,
)
from gwm_model.config import (
    MAX_TILES,
    MIN_CONFIDENCE,
    STATE,
    FlowEstimatorConfig,
    InferencePrecision,
    MergeConfig,
    ObjectiveConfig,
    OptimizerConfig,
    Precision,
    RefineConfig,
    SegmenterConfig,
    at_least,
    require,
)
from gwm_model.image_io.tiff import TIFF_AXES

Device = Literal["auto", "cpu", "cuda"]
"""Where networks run: `auto` uses GPUs if the machine or cluster has any, `cpu` never does, `cuda` requires them."""

LARGEST_SCALE = 4.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackingConfig:
    """MLflow: one run per command."""

    uri: str | None = None
    """The tracking server. By default, runs go to a SQLite store inside a local `output`; `none` disables tracking."""
    experiment: str | None = None
    """The experiment. By default, MLFLOW_EXPERIMENT_NAME or MLFLOW_EXPERIMENT_ID chooses it, or else it is `gwm`."""
    system_metrics: bool = True
    """Also log, every ten seconds, the CPU and memory use of the driver's machine, and that of any GPU in it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainTrackingConfig(TrackingConfig):
    """MLflow, for a run that makes a model."""

    registered_model: str | None = None
    """Register the model under this name, as its newest version. By default, the model is only logged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportConfig:
    """The page report.html, which is written beside the results."""

    num_samples: int = 36
    """How many images or frames the report shows; 0 writes no report."""

    def __post_init__(self) -> None:
        require(0 <= self.num_samples <= 100, f"num_samples must be 0 to 100, not {self.num_samples}")


@dataclass(frozen=True, slots=True, kw_only=True)
class DecodeLimits:
    """How inputs are read, with limits on time and memory that guard against broken or hostile files."""

    timeout_s: float = 600.0
    """Longest time that one clip, run of frames or image may take to decode."""
    max_bytes: int = 2 * 2**30
    """Memory limit for decoding one clip or image. An image in an archive or on the web may have an eighth of it."""
    url_timeout_s: float = 10.0
    """Longest wait for an image at a web address; every 32 kB that arrive add a second."""
    value_range: tuple[float, ...] = ()
    """The values of black and white in images with more than 8 bits, such as [0,4095]. By default, they are estimated
    from a sample of the images."""
    tiff_axes: str | None = None
    """The axes of TIFFs that name theirs wrongly or not at all, in the order of their array: TYX for a time-lapse, CYX
    or YXC for channels, TYXS for a video in colour. Z is depth, and Q any further axis. By default, gwm follows the
    file, and says what it assumes."""
    trust_lists: bool | None = None
    """Whether lists and Parquet files may name any file, bucket or private address, and public addresses redirect to
    private ones. false confines them to their folder and to public addresses. So does the default, except for a list of
    paths alone in your own folder or bucket."""
    skip_noai: bool | None = None
    """Skip web images whose X-Robots-Tag says noai, noimageai, noindex, noimageindex or none; by default in new
    outputs."""
    tar_field: str | None = None
    """Which image or video of each sample in a tar is read, such as jpg or left.png; or all. By default, gwm reads the
    video or the main image, and no mask or depth map."""
    url_column: str | None = None
    """The column of a list or metadata file that names the files, or of a Parquet file that holds the pictures. By
    default, gwm looks for url, path, file_name or the like."""
    clip_column: str | None = None
    """The column of a list with each video's clips, as [[0, 2.5], [4, 6]] in seconds or as HH:MM:SS.mmm. By default it
    is clips, or the pair start and end; the word none reads whole videos."""
    read_annotations: bool = False
    """Also read folders such as Annotations or masks that lie beside JPEGImages or images."""

    def __post_init__(self) -> None:
        require(self.timeout_s > 0, f"timeout_s must be positive, not {self.timeout_s}")
        require(self.url_timeout_s > 0, f"url_timeout_s must be positive, not {self.url_timeout_s}")
        rises = not self.value_range or (
            len(self.value_range) == 2 and self.value_range[0] < self.value_range[1]
        )
        require(
            rises,
            f"value_range must be the values of black and white, such as [0,4095], not {list(self.value_range)}",
        )
        require(
            self.tiff_axes is None or TIFF_AXES.fullmatch(self.tiff_axes) is not None,
            "tiff_axes must be letters among T, Z, C, S and Q around YX, with at most one behind it, such as TYX or "
            f"YXC, not {self.tiff_axes}",
        )
        at_least(1, max_bytes=self.max_bytes)

    @property
    def max_pixels(self) -> int:
        """The most pixels in a frame or image: decoding takes three bytes per pixel, and its mask about eight."""
        return self.max_bytes // 8


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameSelection(DecodeLimits):
    """How inputs are read, which frames of a video are used, and which part of them."""

    stride: int = 1
    """Keep every n-th frame in presentation order; gaps count kept frames."""
    fps: float | None = None
    """Keep frames at this rate by presentation time instead (exclusive with stride > 1)."""
    frame_rate: float | None = None
    """The true frames a second of a time-lapse or a folder of frames, as 0.1 for one in ten seconds. All times follow
    from it. The default is the input's own rate. Without any, frames play at 24 a second, and get no times."""
    start_s: float = 0.0
    """Keep frames from this time on, in seconds as a player shows them."""
    end_s: float | None = None
    """Keep frames before this time; by default, up to the end."""
    roi: str | None = None
    """The region of interest: a mask image that is white there, a LabelMe file, or polygons in pixels, as
    10,20,300,20,300,200 or in a .txt file. Or a folder of such files, each named like a video or a folder of videos."""
    ignore: str | None = None
    """A region to ignore, in the same forms as `roi`."""

    def __post_init__(self) -> None:
        DecodeLimits.__post_init__(self)
        at_least(1, stride=self.stride)
        at_least(0, start_s=self.start_s)
        require(self.fps is None or self.fps > 0, f"fps must be positive, not {self.fps}")
        is_rate = self.frame_rate is None or 1e-8 <= self.frame_rate <= 1e8
        require(is_rate, f"frame_rate must be positive, from 1e-8 to 1e8, not {self.frame_rate}")
        require(self.fps is None or self.stride == 1, "stride and fps exclude each other: give one of them")
        is_later = self.end_s is None or self.end_s > self.start_s
        require(is_later, f"end_s must be after start_s={self.start_s:g}, not {self.end_s}")

    @staticmethod
    def of(limits: DecodeLimits) -> "FrameSelection":
        """Returns `limits` as a `FrameSelection`; plain `DecodeLimits` select all frames."""
        return limits if isinstance(limits, FrameSelection) else FrameSelection(**asdict(limits))


@dataclass(frozen=True, slots=True, kw_only=True)
class DecodeConfig(FrameSelection):
    """Which frames of a video get optical flow, and at what size it is estimated."""

    short_side_px: int | None = 240
    """The frames' shorter side for flow estimation, where neither height nor width is given; null keeps the source's
    size. RAFT is best at about 400, but costs grow with the area, and masks are learned on a coarser grid than this."""
    height_px: int | None = None
    """Frame height for flow estimation; one of height and width follows from the other."""
    width_px: int | None = None
    clip_frames: int = 32
    """Frames in one clip, the unit of work. It bounds memory, and the work that is lost if a worker is killed."""
    max_clips: int | None = None
    """The most clips taken from one video, spread evenly over it; by default, all of them."""
    spread_frames: int | None = field(default=None, metadata=STATE)
    """Take single frames from all over each video, first this many, instead of consecutive ones. max_frames sets it
    for a new output, unless clip_frames or max_clips asks for consecutive frames."""

    def __post_init__(self) -> None:
        FrameSelection.__post_init__(self)
        at_least(1, clip_frames=self.clip_frames, max_clips=self.max_clips, spread_frames=self.spread_frames)
        at_least(1, short_side_px=self.short_side_px, height_px=self.height_px, width_px=self.width_px)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockConfig:
    """How the time of day of a recording is found."""

    pattern: str | None = None
    """The format of a video's start time in its path, in strftime codes, such as %d-%m-%Y/*_%H%M%S.

    Common formats are recognised without it.
    """
    from_names: bool = True
    """Whether the time may be read from names and folders; false uses only a file's metadata."""
    time_zone: str | None = None
    """The time zone of the cameras and of all reported times, such as Europe/Berlin, or UTC+01:00 (no summer time)."""

    def __post_init__(self) -> None:
        self.zone()
        if self.pattern is not None:
            require(self.from_names, "pattern and from_names=false exclude each other: give one of them")
            codes, known = {*re.findall(r"%(.?)", self.pattern)}, "YymbdjHIpMSfzs"
            require(
                codes <= {*known},
                f"pattern may only use the codes %{' %'.join(known)}, unlike {self.pattern}",
            )
            is_whole = "s" in codes or all(codes & {*each} for each in ("Yy", "mbj", "dj", "HI", "Hp"))
            require(is_whole, f"pattern needs a year, a day and an hour (%I with %p), unlike {self.pattern}")

    def zone(self) -> tzinfo | None:
        """Returns `time_zone` as a tzinfo, or None if it is unset. Raises ValueError if it is unknown."""
        try:
            if fixed := re.fullmatch(r"UTC|(?:UTC)?([-+]\d\d:?\d\d)", self.time_zone or ""):
                return datetime.strptime(fixed[1] or "Z", "%z").tzinfo
            return None if self.time_zone is None else ZoneInfo(self.time_zone)
        except (KeyError, ValueError, OSError) as error:
            raise ValueError(
                f"time_zone must be one that this machine knows, as Europe/Berlin or UTC+01:00, not {self.time_zone}"
            ) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class EventsConfig:
    """What counts as an event in a video."""

    min_length_s: float = 0.5
    """The minimum length of an event: an object must be visible for this long in total."""
    max_pause_s: float = 1.0
    """The longest pause within an event."""
    min_area: float = 0.0002
    """The fraction of a frame that a mask must cover."""

    def __post_init__(self) -> None:
        at_least(0, min_length_s=self.min_length_s, max_pause_s=self.max_pause_s, min_area=self.min_area)


@dataclass(frozen=True, slots=True, kw_only=True)
class TracksConfig:
    """How the objects in a video's frames are linked into tracks."""

    max_hidden_s: float = 4.0
    """The longest time for which an object may be hidden and still keep its track ID."""
    min_length_s: float = 0.1
    """An object that is visible for less time in total counts as flicker, and gets no track ID."""
    num_objects: int | None = None
    """How many objects each video has, if that is known. It limits the track IDs, and saves tracks that it needs."""

    def __post_init__(self) -> None:
        at_least(0, max_hidden_s=self.max_hidden_s, min_length_s=self.min_length_s)
        at_least(1, num_objects=self.num_objects)


@dataclass(frozen=True, slots=True, kw_only=True)
class EstimateFlowConfig(FlowEstimatorConfig):
    """Optical flow of each frame to its neighbours."""

    gaps: tuple[int, ...] = (1, -1)
    """Frame gaps: +1 is the flow from a frame to the next, -1 to the previous."""
    files: str | None = None
    """Read existing flow instead of estimating it: a folder with VIDEO/FRAME.flo or .png (KITTI) for each
    gap, its number as {gap} in the name."""

    def __post_init__(self) -> None:
        FlowEstimatorConfig.__post_init__(self)
        different = len(set(self.gaps)) == len(self.gaps) > 0
        require(different and 0 not in self.gaps, f"gaps must be different and not 0, not {list(self.gaps)}")
        named = self.files is None or len(self.gaps) == 1 or "{gap}" in self.files
        require(named, "files must have {gap} in its name, where there are several gaps")

    @property
    def has_network(self) -> bool:
        """Whether a neural network estimates the flow, so that a GPU helps."""
        return self.estimator != "dis" and self.files is None


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreConfig:
    """The size at which frames and flow are stored."""

    height_px: int | None = None
    """The height of stored frames and flow; null keeps that at which flow was estimated, or a smaller video's."""
    width_px: int | None = None

    def __post_init__(self) -> None:
        at_least(1, height_px=self.height_px, width_px=self.width_px)


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheConfig:
    """Training frames kept on the worker: decoded images, flow, and the features of a frozen backbone."""

    directory: str | None = None
    """A folder on a local disk, by default ~/.cache/gwm. Nothing is left there when training ends."""
    max_bytes: int = 64 * 2**30
    """Disk space for cached frames, at most half of what is free. Frames that do not fit are recomputed each epoch."""

    def __post_init__(self) -> None:
        at_least(0, max_bytes=self.max_bytes)


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingConfig:
    """How the frames of a batch, and their flow gaps, are sampled."""

    frames: Literal["epochs", "by_video"] = "epochs"
    """`epochs` uses every frame once per epoch; `by_video` draws a video, then one of its frames (paper's code)."""
    gaps: Literal["all", "first_of_pair"] = "all"
    """`all` uses every gap at once; `first_of_pair` draws two and uses the first (paper's code)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrepareConfig:
    """gwm prepare: videos -> flow shards."""

    videos: str
    """A file, a folder, a glob or a prefix, also of archives or lists; a folder of frames is a video."""
    output: str
    """Folder or bucket prefix of the flow dataset."""
    device: Device = "auto"
    """Where flow is estimated: auto uses GPUs if there are any; cpu or cuda forces the choice."""
    decode: DecodeConfig = DecodeConfig()
    estimate_flow: EstimateFlowConfig = EstimateFlowConfig()
    store: StoreConfig = StoreConfig()
    max_frames: int | None = None
    """The frame budget: about this many single frames get flow, spread over as many videos as possible. Clips, copies
    and resolutions of one video have one share. A rerun with a larger budget adds frames. By default, all frames get
    flow; gwm train reads at most 160,000 of them."""
    skip_motionless: bool = True
    """Estimate no flow for clips in which nothing moves."""
    frames: bool | None = None
    """Whether folders of images are videos. By default, numbered images of one size and without camera tags are."""
    part: str | None = None
    """3/8 processes the third of eight parts of the videos, so that eight jobs can share the work."""
    prune: bool = False
    """Remove the flow of videos that no longer exist, or that their list no longer names."""
    retry_quarantined: bool = False
    """Try quarantined units again."""
    max_failed_share: float = 0.0
    """The share of the inputs, from 0 to 1, that may fail while the command still exits with 0. They are reported."""
    tracking: TrackingConfig = TrackingConfig()
    placement: PreparePlacement = PreparePlacement()

    def __post_init__(self) -> None:
        _check_part(self.part)
        _check_scores(max_failed_share=self.max_failed_share)
        at_least(1, max_frames=self.max_frames)
        every = self.decode.stride == 1 and self.decode.fps is None
        require(
            every or self.estimate_flow.files is None,
            "estimate_flow.files has flow between a video's consecutive frames, so it cannot be combined with "
            "decode.stride or decode.fps",
        )


MAY_DIFFER = ("height_px", "width_px", "backbone.frozen", "backbone.patch_stride_px")
"""Segmenter options that may differ from `initial_model`, as its weights' shapes and meaning do not depend on them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig:
    """gwm train: flow shards -> segmenter."""

    flow: str
    """A flow dataset written by gwm prepare; or several, as a list [a,b], a pattern, or the folder that holds them."""
    output: str
    allow_unfinished: bool = False
    """Use what exists of unfinished flow, or the checkpoint of an unfinished `initial_model`. The summary says so."""
    device: Device = "auto"
    """Where the segmenter is trained: auto uses GPUs if there are any; cpu or cuda forces the choice."""
    initial_model: str | None = None
    """A segmenter to start from, as `model` of segment, instead of a fresh head. It brings its own `segmenter` options;
    the input size, backbone.frozen and backbone.patch_stride_px may be changed."""
    given_defaults: tuple[str, ...] = field(default=(), metadata=STATE)
    """Those of MAY_DIFFER that the user has given with their default values, which then replace `initial_model`'s."""
    validation: str | None = None
    """Images with true masks or boxes, in a layout that gwm evaluate reads: images/ beside masks/, COCO or YOLO. The
    trained and the built-in model are scored on up to 200 of them; they never enter training. A rerun without this
    option scores the same folder again."""
    classes: tuple[str, ...] = ()
    """The categories of `validation` that count as objects, by name; by default all."""
    segmenter: SegmenterConfig = SegmenterConfig()
    objective: ObjectiveConfig = ObjectiveConfig()
    optimizer: OptimizerConfig = OptimizerConfig()
    sampling: SamplingConfig = SamplingConfig()
    cache: CacheConfig = CacheConfig()
    num_steps: int = 0
    """0 takes one step for each frame, at most 20,000, with batch_size=8. A larger batch takes proportionally fewer,
    but at least 300 (800 for most heads from scratch). A larger number continues a training, also a finished one."""
    instance_steps: int | None = None
    """Training steps of the instance head, which tells objects apart. It is trained after the default
    model, by default for as many steps; 0 trains none."""
    instance_labels: Literal["auto", "components", "sam2"] = "auto"
    """What the instance head learns from: the connected components of the pseudo-labels, or the objects that SAM 2
    outlines in them. auto takes SAM 2 where the two disagree, as in crowds."""
    batch_size: int = 8
    """Global batch: divided over the workers."""
    precision: Precision = "auto"
    """The network's precision: auto is bfloat16 on GPUs. CPUs train in float32, and pass only a frozen
    backbone in a lower precision. The objective is always float32."""
    int8_features: bool = True
    """With precision=auto, a frozen backbone computes in int8 where that is faster, as in gwm segment."""
    seed: int = 0
    num_workers: int = 1
    """The number of training workers; without a cluster, a single worker trains in the command's own process."""
    max_bad_batches: int = 20
    """Batches whose loss or gradient is not finite are skipped; more than this many end the run."""
    checkpoint_every_steps: int = 500
    log_every_steps: int = 20
    picture_every_steps: int = 500
    report: ReportConfig = ReportConfig(num_samples=12)
    tracking: TrainTrackingConfig = TrainTrackingConfig()
    placement: TrainPlacement = TrainPlacement()

    def __post_init__(self) -> None:
        at_least(0, num_steps=self.num_steps, instance_steps=self.instance_steps)
        at_least(1, batch_size=self.batch_size, num_workers=self.num_workers)
        at_least(1, checkpoint_every_steps=self.checkpoint_every_steps, log_every_steps=self.log_every_steps)
        at_least(1, picture_every_steps=self.picture_every_steps)
        at_least(0, max_bad_batches=self.max_bad_batches)
        has_labels = self.segmenter.uses_general_model and self.objective.pseudo_label_weight > 0
        require(
            self.objective.motion_weight > 0 or has_labels,
            "objective.motion_weight=0 needs pseudo-labels, and so segmenter.architecture=residual",
        )
        whole = self.batch_size % self.num_workers == 0
        require(whole, f"batch_size must be a multiple of num_workers ({self.num_workers})")


@dataclass(frozen=True, slots=True, kw_only=True)
class AdaptConfig:
    """gwm adapt: images or videos -> a model trained on them, without labels."""

    images: str
    """Images and videos: a file, a folder, a glob or a prefix, also of archives or lists."""
    output: str
    model: str | None = None
    """A model to start from, as in gwm segment. By default, training starts from the pretrained backbone."""
    allow_unfinished: bool = False
    """Use the latest checkpoint if `model` is an unfinished training."""
    examples: str | None = None
    """Masks of some of the images, to which the model is then fitted: a folder of them, or a COCO file. Boxes
    in COCO, YOLO, Pascal VOC or LabelMe files teach the instance head."""
    classes: tuple[str, ...] = ()
    """The categories of `examples` to find, by name; by default all. Objects of the others are negative examples."""
    frames: bool | None = None
    """Whether folders of images are videos. By default, numbered images of one size and without camera tags are."""
    device: Device = "auto"
    """Where the model is trained: auto uses GPUs if there are any; cpu or cuda forces the choice."""
    max_photographs: int = 400
    """The maximum number of still images to train on, sampled evenly; twice as many gain half a point of J."""
    max_frames: int = 320
    """The maximum number of video frames to train on, in short clips of which three quarters show motion. Long videos,
    and a few short ones, give half as many."""
    num_steps: int = 200
    """Training steps on the videos' motion. Videos of up to 64 frames in all take three fifths of them, in smaller
    batches."""
    estimator: Literal["auto", "raft_large", "raft_small", "dis"] = "auto"
    """The optical flow estimator: auto is raft_large on a GPU, and on CPUs raft_small, which takes a third of the time
    and finds worse masks; or the network whose weights GWM_RAFT_WEIGHTS names."""
    segmenter: SegmenterConfig = SegmenterConfig()
    """The network to train if no `model` is given."""
    precision: InferencePrecision = "auto"
    """The precision for still images, as in gwm segment. With auto or int8, training on videos uses int8_features."""
    decode: FrameSelection = FrameSelection()
    report: ReportConfig = ReportConfig(num_samples=12)
    tracking: TrainTrackingConfig = TrainTrackingConfig()
    placement: AdaptPlacement = AdaptPlacement()

    def __post_init__(self) -> None:
        object.__setattr__(self, "decode", FrameSelection.of(self.decode))
        at_least(
            1, max_photographs=self.max_photographs, max_frames=self.max_frames, num_steps=self.num_steps
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DistillConfig:
    """gwm distill: videos, or images with a teacher or example boxes -> a compact detector."""

    images: str
    """Images and videos, without labels: a file, a folder, a glob or a prefix, also of archives or lists."""
    output: str
    model: str | None = None
    """The teacher: a model with an instance head, named as in gwm segment. By default, one is trained on the
    videos, or with `examples`, builtin is fitted to them."""
    allow_unfinished: bool = False
    """Use the latest checkpoint if `model` is an unfinished training."""
    examples: str | None = None
    """Boxes or instance masks of a few images, in COCO, YOLO, Pascal VOC or LabelMe files. The teacher is first fitted
    to them, and the detector learns their classes."""
    use_teacher: bool = True
    """With false, the detector learns from `examples` alone, which is several times as fast."""
    keep_empty: bool = False
    """Train on the examples without any box as background, also if they are the majority. By default, so many count as
    not labelled, because labelling tools export all images of a task."""
    classes: tuple[str, ...] = ()
    """The categories of `examples` and `validation` to find, by name; by default all. The others are background."""
    validation: str | None = None
    """Images with true boxes, as gwm evaluate reads them. The detector and its teacher are scored on up to 200 of them,
    also if the detector is finished already."""
    frames: bool | None = None
    """Whether folders of images are videos. By default, numbered images of one size and without camera tags are."""
    device: Device = "auto"
    """Where the networks run: auto uses GPUs if there are any; cpu or cuda forces the choice."""
    max_frames: int = 64
    """The most images and frames that the teacher labels. They are spread over the videos and folders. With examples
    whose objects need tiles, this default becomes 32. Without a teacher, they only calibrate the detector."""
    tiles: int | None = None
    """The teacher looks at N x N tiles of each image, as in gwm segment; by default as many as it was trained with."""
    num_steps: int = 0
    """0 takes 800 steps for up to 64 labelled images, and grows with the square root of their number, or of the
    examples' area. Without a teacher, it starts at 600."""
    batch_size: int = 8
    """The crops of one step: divided over the workers."""
    num_workers: int = 1
    """The number of training workers; without a cluster, a single worker trains in the command's own process."""
    seed: int = 0
    decode: FrameSelection = FrameSelection()
    report: ReportConfig = ReportConfig(num_samples=6)
    tracking: TrainTrackingConfig = TrainTrackingConfig()
    placement: DistillPlacement = DistillPlacement()

    def __post_init__(self) -> None:
        at_least(0, num_steps=self.num_steps, seed=self.seed)
        at_least(1, max_frames=self.max_frames, batch_size=self.batch_size, num_workers=self.num_workers)
        _check_tiles(self.tiles)
        whole = self.batch_size % self.num_workers == 0
        require(whole, f"batch_size must be a multiple of num_workers ({self.num_workers})")


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentConfig:
    """gwm segment: images or videos and a segmenter -> mask shards."""

    images: str
    """Images or videos: a file, a folder, a glob or a prefix, also of archives or lists."""
    output: str
    model: str | None = None
    """A segmenter folder, local or in a bucket; builtin; or models:/NAME@ALIAS, models:/NAME/VERSION or
    models:/MODEL_ID of an MLflow server. By default, gwm first trains a model on `images`, and saves it in the
    output's folder `model`."""
    examples: str | None = None
    """Masks of some of the images, to which the model is first fitted: a folder of them, or a COCO file. With
    write_objects=true, boxes or instance masks in COCO, YOLO, Pascal VOC or LabelMe files teach the instance head."""
    classes: tuple[str, ...] = ()
    """The categories of `examples` to find, by name; by default all. Objects of the others are negative examples."""
    flow: str | None = None
    """With refine.use_flow: a flow dataset of the same videos."""
    allow_unfinished: bool = False
    """Use what exists of unfinished `flow`, or the checkpoint of an unfinished `model`. The summary says so."""
    device: Device = "auto"
    """Where the model runs: auto uses GPUs if there are any; cpu or cuda forces the choice."""
    merge: MergeConfig = MergeConfig()
    refine: RefineConfig = RefineConfig()
    min_object_score: float | None = None
    """Images with a lower object_score, 0 to 1, get an empty mask. The report of gwm train suggests a value."""
    input_scales: tuple[float, ...] = ()
    """The network sees an image at its own input size times each of these; the logits are averaged. The default is 1,
    but on a GPU, a trained model sees the crops of large frames 1.44 times as wide. An output keeps that."""
    batch_size: int | None = None
    """Images in one forward pass; by default 2 on CPUs and 128 on a GPU."""
    precision: InferencePrecision = "auto"
    """The network's precision. auto is the fastest on the device: bfloat16, float16, int8 or float32."""
    chunk_images: int = 64
    """Images in one chunk, the unit of work. For a new output of 20,000 images or more, this default becomes 256;
    with `tiles`, it is 128 on GPUs and falls on CPUs. A rerun may change it, except for videos that were started."""
    anchor_frames: int = 16
    """For MaskFormer and the U-Net: frames that decide which regions are the object, for every 512 frames of a video;
    at least 4 for a shot."""
    every_frame: bool | None = None
    """Whether the network sees every frame of a video, which keeps thin, fast parts better, or only keyframes, whose
    masks optical flow carries to the others. A new output gets every frame on GPUs, and keyframes on CPUs unless the
    model or an option needs every frame. It keeps that choice on any device."""
    fast_path: bool | None = None
    """Segment each static camera with a small network, trained on its footage or distilled from the given model. This
    is the default for new outputs, unless an option needs the full model, or an instance head finds the objects."""
    decode: FrameSelection = FrameSelection()
    report: ReportConfig = ReportConfig()
    clock: ClockConfig = ClockConfig()
    events: EventsConfig = EventsConfig()
    """What counts as an event in the report's timelines."""
    keep_columns: tuple[str, ...] = ()
    """Columns of lists, metadata and Parquet files, or fields of a tar's samples, to copy to the masks' rows."""
    write_segments: bool = False
    """Also write the K regions (column segments_rle)."""
    write_objects: bool = False
    """Also write separate objects (columns object_ids, objects_rle), each with one track ID throughout a video."""
    min_confidence: float = MIN_CONFIDENCE
    """Objects with a lower confidence, 0 to 1, are left out. It needs a model with an instance head."""
    tiles: int | Literal["auto"] | None = None
    """Also look at N x N overlapping tiles of each image, to find small objects; up to 8. It takes about N x N times as
    long. auto chooses N once for an output, from a sample of its images. The default is the number that the model
    was trained with, but without write_objects it is 1 if those tiles did not improve the model's masks."""
    tracks: TracksConfig = TracksConfig()
    """Options of write_objects. Changing them reruns tracking, without recomputing the masks."""
    write_alpha: bool = False
    """Also write soft edges for cut-outs, as of hair and fur (column alpha_png)."""
    write_embeddings: bool = False
    """Also write the mean DINO feature of each image and of its mask (columns image_embedding, mask_embedding), by
    which copies of an image and other images of an object can be found."""
    write_files: bool | None = None
    """Also write a PNG mask for each image, and an overlay video for each video. By default, this is done in local
    folders, with reduced videos and for at most two hours of them, but not in buckets."""
    cutouts: bool = False
    """Also write each object on a transparent background, into the folder cutouts."""
    names: Literal["stem"] | None = None
    """With stem, the mask of DSC_1.JPG is DSC_1.png instead of DSC_1.JPG.png, unless another input has that stem."""
    frames: bool | None = None
    """Whether folders of images are videos. By default, numbered images of one size and without camera tags are."""
    part: str | None = None
    """3/8 processes the third of eight parts of the inputs, so that eight jobs can share the work."""
    prune: bool = False
    """Remove the masks of images and videos that no longer exist, or that their list no longer names."""
    retry_quarantined: bool = False
    """Try quarantined units again, and images that got no mask."""
    max_failed_share: float = 0.0
    """The share of the inputs, from 0 to 1, that may fail while the command still exits with 0. They are reported."""
    tracking: TrainTrackingConfig = TrainTrackingConfig()
    """If this command trains a model, tracking.registered_model is the name to register it under."""
    placement: SegmentPlacement = SegmentPlacement()

    def __post_init__(self) -> None:
        object.__setattr__(self, "decode", FrameSelection.of(self.decode))
        at_least(1, batch_size=self.batch_size, chunk_images=self.chunk_images)
        needs = self.needs_full_model
        require(
            not (self.fast_path and needs), f"fast_path=true and {needs} exclude each other: give one of them"
        )
        at_least(1, anchor_frames=self.anchor_frames)
        _check_scales(self.input_scales)
        _check_part(self.part)
        _check_scores(max_failed_share=self.max_failed_share)
        _check_scores(min_object_score=self.min_object_score, min_confidence=self.min_confidence)
        _check_tiles(self.tiles)
        require(
            self.write_objects or self.min_confidence == MIN_CONFIDENCE,
            "min_confidence needs write_objects=true",
        )
        require(
            self.min_object_score is None or not self.makes_model,
            "min_object_score needs model= with the output of gwm train",
        )
        require(self.write_objects or self.tracks == TracksConfig(), "tracks.* needs write_objects=true")
        require(
            self.part is None or not self.makes_model,
            "part needs a model: without model=, every part would train its own",
        )
        has_flow = (self.flow is not None) == self.refine.use_flow
        require(has_flow, "refine.use_flow=true and flow=DATASET belong together: give both or neither")

    @property
    def makes_model(self) -> bool:
        """Whether the command trains a model of its own, or fits the given one to examples."""
        return self.model is None or self.examples is not None

    @property
    def needs_full_model(self) -> str:
        """The first option that is set and that a per-camera network cannot serve; empty if there is none."""
        asked = {
            "write_segments=true": self.write_segments,
            "write_alpha=true": self.write_alpha,
            "write_embeddings=true": self.write_embeddings,
            "min_object_score": self.min_object_score is not None,
            "refine.use_flow=true": self.refine.use_flow,
            f"refine.method={self.refine.method}": self.refine.method in ("crf", "sam2"),
        }
        return next(filter(asked.get, asked), "")

    @property
    def allows_keyframes(self) -> bool:
        """Whether no option needs the network's own output for every frame of a video."""
        needs_features = self.write_segments or self.write_embeddings or self.min_object_score is not None
        return self.refine.allows_keyframes and not (self.every_frame or needs_features)

    @property
    def allows_head_on_frames(self) -> bool:
        """Whether no option asks for a way of segmenting videos in which the instance head has no part."""
        return not (self.fast_path or self.refine.use_flow)

    @property
    def loads_pictures(self) -> bool:
        """Whether postprocessing needs the downscaled images, in addition to the network's input."""
        return self.refine.needs_image or self.write_alpha

    @property
    def refines_apart(self) -> bool:
        """Whether postprocessing is a separate stage: always for the CRF, and with a GPU unless SAM 2 runs on it."""
        is_beside_gpu = bool(self.placement.segment_images.num_gpus) and self.refine.method != "sam2"
        return is_beside_gpu or self.refine.method == "crf"


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluateConfig:
    """gwm evaluate: masks, or a segmenter, against ground truth, pseudo-labels or other masks -> scores."""

    dataset: str = "auto"
    """davis2016, segtrackv2, fbms59, images (folders images/ and masks/), coco, yolo, voc or labelme (boxes or
    instances), or mot (tracks); auto finds out."""
    data: str
    """Root of the ground truth, or its COCO JSON file or YOLO data.yaml. Without ground truth: flow, on whose
    pseudo-labels a model is scored, or the earlier masks with which `masks` are compared."""
    classes: tuple[str, ...] = ()
    """The categories of the ground truth that count as objects, by name; by default all."""
    masks: str | None = None
    """Mask shards written by gwm segment, or a folder or zip of PNG predictions, or MOTChallenge files."""
    model: str | None = None
    """A segmenter to score instead of masks, as in gwm segment."""
    images: str | None = None
    """With model: the frames to segment; none takes those beside the ground truth."""
    flow: str | None = None
    """With model: the flow dataset whose stored frames are segmented, or with refine.use_flow, only its flow."""
    output: str
    allow_unfinished: bool = False
    """Use what exists of unfinished masks or flow, or a checkpoint of an unfinished `model`. The summary says so."""
    device: Device = "auto"
    """With model: where it runs; auto uses GPUs if there are any; cpu or cuda forces the choice."""
    protocol: str = "label_free"
    """official (given binary masks), label_free, paper (ground truth picks the cluster, per frame), or oracle."""
    merge: MergeConfig = MergeConfig()
    refine: RefineConfig = RefineConfig()
    input_scales: tuple[float, ...] = ()
    """With model: the scales at which the network sees an image, as in gwm segment, and by default the same."""
    tiles: int | None = None
    """With model: also look at N x N overlapping tiles of each image, as in gwm segment, and by default as
    many."""
    batch_size: int | None = None
    """Images in one forward pass; by default 2 on CPUs and 128 on a GPU."""
    precision: InferencePrecision = "auto"
    """The network's precision. auto is the fastest on the device: bfloat16, float16, int8 or float32."""
    anchor_frames: int = 16
    report: ReportConfig = ReportConfig()
    decode: DecodeLimits = DecodeLimits()
    tracking: TrackingConfig = TrackingConfig()
    placement: EvaluatePlacement = EvaluatePlacement()

    def __post_init__(self) -> None:
        at_least(1, batch_size=self.batch_size, anchor_frames=self.anchor_frames)
        _check_tiles(self.tiles)
        _check_scales(self.input_scales)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportConfig:
    """gwm export: masks, flow or a segmenter -> a format of other tools."""

    format: str
    """For masks: cutouts, web_cutouts, coco, png, webdataset, davis, youtube_vos, prompts, youtube_vis, yolo,
    yolo_boxes, label_studio, cvat, images, parquet, counts, videos, events, tracks, objects, mot, cvat_mot; for flow:
    flo, kitti; for models: torch_export, onnx, onnx_network."""
    masks: str | None = None
    """A mask dataset written by gwm segment."""
    flow: str | None = None
    """A flow dataset written by gwm prepare."""
    model: str | None = None
    """A segmenter, as in gwm segment; MLFLOW_TRACKING_URI names the server of models:/..."""
    images: str | None = None
    """The images or videos of the masks, if they have moved since gwm segment read them; or a list of some of them, to
    export only these."""
    output: str
    """A file for coco, youtube_vis, label_studio, cvat, prompts, torch_export, onnx and onnx_network, and a .csv or
    .parquet file for counts, videos, events, tracks and objects; a folder or bucket prefix for the others. The format
    parquet takes a .parquet file or a folder."""
    allow_unfinished: bool = False
    """Use what exists of unfinished masks or flow, or a checkpoint of an unfinished `model`. The summary says so."""
    min_quality: float = 0.0
    """Masks of a lower quality, which is their sharpness from 0 to 1, are left out."""
    min_object_score: float | None = None
    """Masks of images with a lower object_score, 0 to 1, are left out. The report of gwm train suggests a value."""
    min_confidence: float | None = None
    """Objects with a lower confidence, 0 to 1, are left out. By default, all that gwm segment has written are kept."""
    tiles: int | None = None
    """A graph has no tiles, so a model that needs them is exported only with tiles=1, for images that you cut up."""
    crop: bool = False
    """Crop cut-outs to the object's bounding box."""
    background: str | None = None
    """The background of cut-outs: a colour, as white or #ffd700, or an image file; none is transparent."""
    polygons: bool = False
    """Write polygons instead of run lengths in coco, youtube_vis and cvat; holes are lost."""
    zones: str | None = None
    """Named regions, in the forms of decode.roi, by which events, tracks and objects are broken down."""
    hidden: bool = False
    """Give tracks a row for each frame in which an object is hidden too."""
    metres_per_px: float | None = None
    """Give the paths, speeds and sizes of objects in metres."""
    spreadsheet: bool = False
    """Write CSV with a byte order mark, and with times in whole seconds, as spreadsheets show them."""
    decimal_comma: bool = False
    """Write CSV with semicolons between cells, and commas in numbers."""
    clock: ClockConfig = ClockConfig()
    events: EventsConfig = EventsConfig()
    decode: DecodeLimits = DecodeLimits()

    def __post_init__(self) -> None:
        require(0 <= self.min_quality <= 1, f"min_quality must be 0 to 1, not {self.min_quality:g}")
        _check_scores(min_object_score=self.min_object_score, min_confidence=self.min_confidence)
        require(self.tiles in (None, 1), f"tiles must be 1, not {self.tiles}: an exported graph has no tiles")
        scale, tables = self.metres_per_px, ("videos", "events", "tracks", "objects")
        require(scale is None or 0 < scale < float("inf"), f"metres_per_px must be positive, not {scale}")
        require(scale is None or self.format == "objects", "metres_per_px is for format=objects")
        require(not self.zones or self.format in tables, f"zones is for the formats {', '.join(tables)}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServeConfig:
    """gwm serve: a model -> a server that finds the objects in images."""

    model: str | None = None
    """A model, as in gwm segment; by default, the built-in model."""
    allow_unfinished: bool = False
    """Use the latest checkpoint if `model` is an unfinished training."""
    host: str = "127.0.0.1"
    """The address to listen on. The default accepts only local connections; 0.0.0.0 accepts those of other machines."""
    port: int = 8000
    device: Device = "auto"
    """Where the model runs: auto uses a GPU if there is one; cpu or cuda forces the choice."""
    merge: MergeConfig = MergeConfig()
    refine: RefineConfig = RefineConfig()
    input_scales: tuple[float, ...] = (1.0,)
    """Input scales whose logits are averaged, as in gwm segment."""
    min_confidence: float = MIN_CONFIDENCE
    """Objects with a lower confidence, 0 to 1, are left out."""
    tiles: int | None = None
    """Also look at N x N overlapping tiles of each image, as in gwm segment. By default, it takes as many as the
    model was trained with."""
    precision: InferencePrecision = "auto"
    """The network's precision. auto is the fastest on the device: bfloat16, float16, int8 or float32."""
    decode: DecodeLimits = DecodeLimits()
    max_bytes: int = 2**26
    """The largest upload, in bytes."""
    max_requests: int = 32
    """The most concurrent uploads; more get status 503."""
    timeout_s: float = 60.0
    """The longest time that an upload may take."""

    def __post_init__(self) -> None:
        at_least(1, max_bytes=self.max_bytes, max_requests=self.max_requests)
        _check_scores(min_confidence=self.min_confidence)
        _check_tiles(self.tiles)
        require(0 < self.port < 2**16, f"port must be 1 to 65535, not {self.port}")


def _check_part(part: str | None) -> None:
    found = re.fullmatch(r"([1-9]\d{0,5})/([1-9]\d{0,5})", part or "1/1")
    is_valid = found is not None and int(found[1]) <= int(found[2])
    require(is_valid, f"part must be a part's number and the number of parts, such as 3/8, not {part}")


def _check_scores(**scores: float | None) -> None:
    for name, score in scores.items():
        require(score is None or 0 <= score <= 1, f"{name} must be 0 to 1, not {score}")


def _check_tiles(tiles: int | str | None) -> None:
    require(
        not isinstance(tiles, int) or 1 <= tiles <= MAX_TILES, f"tiles must be 1 to {MAX_TILES}, not {tiles}"
    )


def _check_scales(scales: tuple[float, ...]) -> None:
    fits = all(0 < scale <= LARGEST_SCALE for scale in scales)
    require(fits, f"input_scales must be numbers above 0 and up to {LARGEST_SCALE:g}, not {list(scales)}")
