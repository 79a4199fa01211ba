"""The sections of the commands' configurations, as `decode` and `tracking`; `config.py` has their names too."""

from dataclasses import asdict, dataclass
from typing import Literal

from gwm_model.config import FlowEstimatorConfig, at_least, require


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackingConfig:
    """MLflow: one run per command."""

    uri: str | None = None
    """Tracking server; unset, a sqlite store inside a local `output`; the word `none` tracks nothing."""
    experiment: str = "gwm"
    system_metrics: bool = True
    """Also log, every ten seconds, how busy the machine of the command is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainTrackingConfig(TrackingConfig):
    """MLflow, for a run that makes a model."""

    registered_model: str | None = None
    """The name under which the segmenter is registered, as its newest version; none only logs it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportConfig:
    """report.html beside the results: one page to look at."""

    num_samples: int = 36
    """Images or frames that it shows; 0 writes none."""

    def __post_init__(self) -> None:
        require(0 <= self.num_samples <= 100, f"num_samples must be 0 to 100, not {self.num_samples}")


@dataclass(frozen=True, slots=True, kw_only=True)
class DecodeLimits:
    """How inputs are read. A file that exceeds the limits is broken or hostile, or they are too low for it."""

    timeout_s: float = 600.0
    """Longest time that one clip, run of frames or image may take to decode."""
    max_bytes: int = 2 * 2**30
    """Memory for decoding one of them. An image in an archive or on the web may have an eighth of it."""
    url_timeout_s: float = 10.0
    """Longest wait for an image at a web address; every 32 kB that arrive add a second."""
    value_range: tuple[float, ...] = ()
    """Black and white of images with more than 8 bits, as [0,4095]; without them, some images tell which values all
    use."""
    trust_lists: bool | None = None
    """Whether lists and Parquet files may name any file, bucket or private address, and public addresses redirect to
    private ones. false confines them to their folder and to public addresses; none does so with those that are read
    over the web or from the Hugging Face hub."""
    skip_noai: bool | None = None
    """Skip web images whose X-Robots-Tag says noai, noimageai, noindex or noimageindex. None does so in new outputs."""
    tar_field: str | None = None
    """Which image or video of each sample in a tar is read, as jpg or left.png; or all. None takes the video or the
    photograph, and no mask or depth map."""

    def __post_init__(self) -> None:
        require(self.timeout_s > 0, f"timeout_s must be positive, not {self.timeout_s}")
        require(self.url_timeout_s > 0, f"url_timeout_s must be positive, not {self.url_timeout_s}")
        rises = not self.value_range or (
            len(self.value_range) == 2 and self.value_range[0] < self.value_range[1]
        )
        require(rises, f"value_range must be black and white, as [0,4095], not {list(self.value_range)}")
        at_least(1, max_bytes=self.max_bytes)

    @property
    def max_pixels(self) -> int:
        """Largest frame or image: three bytes a pixel here, and about eight when its mask is computed."""
        return self.max_bytes // 8


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameSelection(DecodeLimits):
    """How inputs are read, which frames of a video are taken, and where in them gwm looks."""

    stride: int = 1
    """Keep every n-th frame in presentation order; gaps count kept frames."""
    fps: float | None = None
    """Keep frames at this rate by presentation time instead (exclusive with stride > 1)."""
    start_s: float = 0.0
    """Keep frames from this time on, in seconds as a player shows them."""
    end_s: float | None = None
    """Keep frames before this time; none goes to the end."""
    roi: str | None = None
    """The region of interest: a mask image that is white there, a LabelMe file, or polygons in pixels, as
    10,20,300,20,300,200 or in a .txt file. Or a folder of such files, each named like a video or a folder of videos."""
    ignore: str | None = None
    """Where not to look, given like `roi`."""

    def __post_init__(self) -> None:
        DecodeLimits.__post_init__(self)
        at_least(1, stride=self.stride)
        at_least(0, start_s=self.start_s)
        require(self.fps is None or self.fps > 0, f"fps must be positive, not {self.fps}")
        require(self.fps is None or self.stride == 1, "stride and fps exclude each other: give one of them")
        is_later = self.end_s is None or self.end_s > self.start_s
        require(is_later, f"end_s must be after start_s={self.start_s:g}, not {self.end_s}")

    @staticmethod
    def of(limits: DecodeLimits) -> "FrameSelection":
        """Limits as a selection; plain ones select everything."""
        return limits if isinstance(limits, FrameSelection) else FrameSelection(**asdict(limits))


@dataclass(frozen=True, slots=True, kw_only=True)
class DecodeConfig(FrameSelection):
    """Which frames of a video, and at what size flow is estimated."""

    short_side_px: int | None = 240
    """The frames' shorter side for flow estimation, where neither height nor width is given; none keeps the source's
    size. RAFT is best at about 400, but costs grow with the area, and masks are learned on a coarser grid than this."""
    height_px: int | None = None
    """Frame height for flow estimation; one of height and width follows from the other."""
    width_px: int | None = None
    clip_frames: int = 32
    """Frames owned by one clip, the unit of work: bounds memory and the work lost in a kill."""
    max_clips: int | None = None
    """The most clips taken from one video, spread evenly over it; none takes them all."""

    def __post_init__(self) -> None:
        FrameSelection.__post_init__(self)
        at_least(1, clip_frames=self.clip_frames, max_clips=self.max_clips)
        at_least(1, short_side_px=self.short_side_px, height_px=self.height_px, width_px=self.width_px)


@dataclass(frozen=True, slots=True, kw_only=True)
class EventsConfig:
    """What counts as an event in a video."""

    min_length_s: float = 0.5
    """The shortest event: something must be seen for so long in all."""
    max_pause_s: float = 1.0
    """The longest pause within an event."""
    min_area: float = 0.0002
    """The fraction of a frame that a mask must cover."""

    def __post_init__(self) -> None:
        at_least(0, min_length_s=self.min_length_s, max_pause_s=self.max_pause_s, min_area=self.min_area)


@dataclass(frozen=True, slots=True, kw_only=True)
class EstimateFlowConfig(FlowEstimatorConfig):
    """Optical flow of each frame to its neighbours."""

    gaps: tuple[int, ...] = (1, -1)
    """Frame gaps: +1 is the flow from a frame to the next, -1 to the previous."""
    files: str | None = None
    """Flow that is there already, instead of an estimator: a folder with VIDEO/FRAME.flo or .png (KITTI) for each
    gap, its number as {gap} in the name."""

    def __post_init__(self) -> None:
        FlowEstimatorConfig.__post_init__(self)
        different = len(set(self.gaps)) == len(self.gaps) > 0
        require(different and 0 not in self.gaps, f"gaps must be different and not 0, not {list(self.gaps)}")
        named = self.files is None or len(self.gaps) == 1 or "{gap}" in self.files
        require(named, "files must have {gap} in its name, where there are several gaps")

    @property
    def has_network(self) -> bool:
        """Whether a network finds the flow, for which a GPU is of use."""
        return self.estimator != "dis" and self.files is None


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreConfig:
    """The size at which frames and flow are stored."""

    height_px: int | None = None
    """None keeps the size at which flow was estimated."""
    width_px: int | None = None

    def __post_init__(self) -> None:
        at_least(1, height_px=self.height_px, width_px=self.width_px)


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheConfig:
    """Training frames kept on the worker: decoded images, flow, and the features of a frozen backbone."""

    directory: str | None = None
    """Folder on a local disk; none uses ~/.cache/gwm. Nothing is left there when training ends."""
    max_bytes: int = 64 * 2**30
    """Disk that the frames may take, at most half of what is free; others are read and computed again each epoch."""

    def __post_init__(self) -> None:
        at_least(0, max_bytes=self.max_bytes)


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingConfig:
    """Which frames a batch holds, and to which of its neighbours a frame's flow is shown."""

    frames: Literal["epochs", "by_video"] = "epochs"
    """Every frame once before any comes again; or one of a video that is drawn whatever its length (paper's code)."""
    gaps: Literal["all", "first_of_pair"] = "all"
    """All at once; or one, the first of two drawn (paper's code: gaps 1, 2, -1, -2 in 50, 33, 17, 0 per cent)."""
