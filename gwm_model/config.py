"""The method's configs: frozen dataclasses, importable without torch so that a command line can read them at once."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from typing import Any, Literal, NamedTuple, TypeVar, get_args

from gwm_model.recipe import SMALLEST, Recipe

T = TypeVar("T")

Motion = Literal["constant", "affine", "quadratic"]
Objective = Literal["expected", "composite"]
Residual = Literal["squared", "root", "log"]
MergeMethod = Literal["exact", "scikit_learn"]
Precision = Literal["auto", "float32", "bfloat16"]
"""A network's numeric precision: `auto` is bfloat16 on GPUs and CPUs that have instructions for it, else float32."""
InferencePrecision = Literal[Precision, "int8"]
"""A trained segmenter's precision; here `auto` also takes int8, on CPUs where that is faster than float32."""
RefineStep = Literal["crop_refinement", "colour_cut", "remove_specks", "remove_faint_components"]

NewerEstimator = Literal["neuflow2", "rpknet", "sea_raft_s", "dpflow", "waft_dav2_a2"]
"""Optical flow networks of the package ptlflow, under its names."""
FlowNetwork = Literal["raft_large", "raft_small", NewerEstimator]
ESTIMATORS: tuple[str, ...] = (*get_args(FlowNetwork), "dis")
IMPORT_PATH = re.compile(r"\w+(\.\w+)*:\w+(\.\w+)*")
"""The form of `package.module:name`."""

STATE = {"is_state": True}
"""The metadata of a config's field that gwm sets itself. It is stored with a result, but is no option."""

MIN_CONFIDENCE = 0.3
"""The default lowest confidence of an object. On new scenes, it balances missed and false objects."""
MAX_TILES = 8
"""The most tiles along each side of an image."""

CONFIG_FILE = "segmenter.json"
WEIGHTS_FILE = "segmenter.safetensors"
"""The files of a segmenter's folder."""

MOBILENET = "mobilenetv3_large_100.ra_in1k"
"""The pretrained backbone for small networks, as timm names it."""
BACKBONE_VARIABLE = "GWM_BACKBONE_WEIGHTS"
RAFT_VARIABLE = "GWM_RAFT_WEIGHTS"
"""Environment variables that each name a weights file or an http(s) URL to use instead of the default download."""


def require(holds: bool, sentence: str) -> None:
    """Raises ValueError with this error message unless the condition holds."""
    if not holds:
        raise ValueError(sentence)


def at_least(smallest: float, **values: float | Literal["auto"] | None) -> None:
    """Raises ValueError for a value below `smallest`; None and `auto` are not checked."""
    for name, value in values.items():
        if value is not None and value != "auto":
            require(value >= smallest, f"{name} must be at least {smallest:g}, not {value}")


def unless_auto(value: T | Literal["auto"], otherwise: T) -> T:
    """Returns an option's value, or `otherwise` if that is `auto`."""
    return otherwise if value == "auto" else value


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowEstimatorConfig:
    """The optical flow estimator, with its weights, iterations and precision."""

    estimator: Literal[FlowNetwork, "dis"] | str = "raft_large"
    """RAFT, OpenCV's `dis`, a newer network of the package ptlflow, or `package.module:name` for a function that
    returns a network of your own."""
    weights: str = "pretrained"
    """`pretrained`, a torchvision weights name, or a path or URL to a checkpoint; unused by `dis`."""
    iterations: int | Literal["auto"] = "auto"
    """The number of RAFT's updates. auto is what an existing output has, or else 12 on GPUs, and on CPUs 3 to 12
    in each part of a frame, until its flow has settled. Other estimators use their own defaults."""
    precision: Precision = "auto"
    """auto: bfloat16 where that is faster, which moves the flow by 0.01 px on average, and else float32."""

    def __post_init__(self) -> None:
        at_least(1, iterations=self.iterations)
        require(
            self.estimator in ESTIMATORS or self.is_own_network,
            f"estimator must be {', '.join(ESTIMATORS)} or a package.module:name, not {self.estimator}",
        )
        require(
            not self.estimator.startswith("__main__:"),
            "estimator must name a module that workers can import, and so not __main__",
        )
        installed = self.estimator not in get_args(NewerEstimator) or find_spec("ptlflow") is not None
        require(
            installed,
            f"estimator={self.estimator} needs ptlflow: pip install einops jsonargparse 'lightning<2.7' loguru && "
            "pip install --no-deps ptlflow",
        )

    @property
    def is_own_network(self) -> bool:
        """Whether `estimator` is the import path of a user's network."""
        return IMPORT_PATH.fullmatch(self.estimator) is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class BackboneConfig:
    """A self-supervised image network from timm, used to extract maps of patch features."""

    name: str = "vit_small_patch14_dinov2.lvd142m"
    """timm model name."""
    weights: str = "pretrained"
    """`pretrained` (from the Hugging Face hub), `none` (random), or a path or URL to a checkpoint."""
    frozen: bool = True
    """Frozen features are computed once per frame and kept; otherwise the backbone is fine-tuned."""
    blocks: tuple[int, ...] = (7, 11)
    """Transformer blocks, 0-based, whose features are used."""
    features: Literal["tokens", "keys"] = "tokens"
    """Block outputs after the final norm, or the keys of the block's attention."""
    patch_stride_px: int | None = None
    """Stride of the patch embedding; smaller than the patch gives overlapping patches and a finer map."""

    def __post_init__(self) -> None:
        at_least(1, patch_stride_px=self.patch_stride_px)
        require(len(self.blocks) > 0 and min(self.blocks) >= 0, "blocks must name blocks, counted from 0")


class HeadSizes(NamedTuple):
    """The options of `SegmenterConfig` that shape a head, with a number for each `auto`."""

    num_masks: int
    hidden_channels: int
    decoder_layers: int
    reduced_channels: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmenterConfig:
    """An image segmentation network with K mask logits."""

    architecture: Literal["auto", "residual", "maskformer", "unet", "linear"] = "auto"
    """`residual` is a MaskFormer that starts from the built-in model. `maskformer` and `unet` are trained from
    scratch, as in the paper, and `linear` is a linear probe.

    `auto` is `residual`, unless the backbone is fine-tuned or has random weights, or the objective is the paper's.
    """
    photo_layer: bool = field(default=False, metadata=STATE)
    """A linear probe beside the head: it finds the object in still images, and the head in frames of videos."""
    num_masks: int | Literal["auto"] = "auto"
    """K, the number of regions; auto is 4 for `residual`, and else 2."""
    height_px: int = 252
    """Height to which the network resizes its input."""
    width_px: int = 448
    """Width to which the network resizes its input."""
    backbone: BackboneConfig = BackboneConfig()
    """The feature extractor; unused by `unet`, which is trained from scratch."""
    hidden_channels: int | Literal["auto"] = "auto"
    """Channels of the pixel decoder and of the queries, or of the U-Net's first level. auto grows with the videos for
    a head on principal components, and is else 64."""
    decoder_layers: int | Literal["auto"] = "auto"
    """Layers of the query decoder; with 0 the K queries are the same for every image. auto is 1 for `residual`, and
    else 6, as in the paper."""
    image_skip: bool = True
    """The image is an extra input of the pixel decoder of `maskformer`, at mask resolution (paper: no)."""
    reduced_channels: int | Literal["auto"] | None = None
    """MaskFormer reads only so many principal components of its frozen features, with a small pixel decoder that
    ignores `image_skip`. Its regions are merged by the affinities of single patches (paper: none). auto grows with
    the videos, and is the default of `residual`."""

    def __post_init__(self) -> None:
        at_least(1, reduced_channels=self.reduced_channels)
        require(
            self.reduced_channels is None
            or (self.architecture not in ("unet", "linear") and self.backbone.frozen),
            "reduced_channels needs architecture=residual or maskformer, and a frozen backbone",
        )
        at_least(2, num_masks=self.num_masks)
        at_least(1, height_px=self.height_px, width_px=self.width_px)
        at_least(1, hidden_channels=self.hidden_channels)
        at_least(0, decoder_layers=self.decoder_layers)
        is_linear = self.architecture == "linear"
        require(
            not is_linear or self.num_masks in ("auto", 2),
            "architecture=linear has two regions: num_masks must be 2",
        )
        require(
            self.architecture != "residual" or self.backbone.frozen,
            "architecture=residual needs a frozen backbone",
        )
        stands = self.architecture not in ("unet", "linear") or not self.photo_layer
        require(stands, "photo_layer=true needs architecture=maskformer or residual")

    def head_sizes(self, recipe: Recipe = SMALLEST) -> HeadSizes:
        """Returns the head's sizes. Those that are `auto` follow the architecture, and a recipe for the videos."""
        is_residual = self.architecture == "residual"
        reduced_channels = unless_auto(self.reduced_channels, recipe.reduced_channels)
        if is_residual and reduced_channels is None:
            reduced_channels = recipe.reduced_channels
        usual_channels = recipe.hidden_channels if reduced_channels else 64
        return HeadSizes(
            num_masks=unless_auto(self.num_masks, 4 if is_residual else 2),
            hidden_channels=unless_auto(self.hidden_channels, usual_channels),
            decoder_layers=unless_auto(self.decoder_layers, 1 if is_residual else 6),
            reduced_channels=reduced_channels,
        )

    def with_sizes(self, sizes: HeadSizes) -> "SegmenterConfig":
        """Returns this config with these sizes of its head."""
        return replace(self, **sizes._asdict())

    @property
    def uses_general_model(self) -> bool:
        """Whether training starts from the built-in model, unless the objective is the paper's."""
        return self.architecture in ("auto", "residual") and self.backbone.frozen


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectiveConfig:
    """The training loss: how well K regions with simple motions explain the optical flow."""

    kind: Objective = "expected"
    motion: Motion = "quadratic"
    flow_clip_px: float = 20.0
    """Flow components are clipped to plus or minus this, in pixels of the stored size (paper's code: 20 at 480x854)."""
    flow_normalization: Literal["none", "relative"] = "relative"
    """`relative` divides a frame's flow by the root mean square that one global motion leaves unexplained."""
    residual: Residual | Literal["auto"] = "auto"
    """`squared` is Eq. 3; `root`, its robust square root, is for flow with gross errors, as that of `dis`.

    `log`, the Cauchy loss, keeps MaskFormer's spare regions from becoming wide rings around the object. `auto`
    is `log` for the default head, and else `squared`.
    """
    appearance_weight: float = 0.05
    """Weight of the regions' normalised cut over the backbone's features (paper: 0); for MaskFormer alone.

    With 0.3, appearance dominates: a rider is cut from his scooter. Requiring instead that the image border lies in one
    region fails, because the network paints a thin frame.
    """
    self_training_weight: float = 0.15
    """Weight of the cross entropy with sharpened copies of the masks, in the second half of training (paper: 0).

    With 0.5 and more, masks also learn the errors of the flow: a goat's mask takes in the rocks beside it. The residual
    head gains nothing by it, and leaves it out.
    """
    motion_weight: float = 1.0
    """Factor of the motion loss (paper's code: 0.03). With 0, the default head trains on pseudo-labels alone."""
    pseudo_label_weight: float = 0.5
    """Weight of the default head's loss against pseudo-labels (paper: 0). With 0, it trains on the motion loss alone,
    and has no linear probe and no instance head."""
    height_px: int | None = None
    """Height to which masks and flow are resized for the loss, with flow in its pixels (paper's code: 480 x 854).

    None is the masks' own grid, with flow in pixels of the stored size.
    """
    width_px: int | None = None
    flow_resize: Literal["smooth", "nearest", "centre"] = "smooth"
    """How flow is resized for the loss: antialiased, each cell's first pixel (paper's code), or its central one."""
    frame_loss_scale: float | Literal["auto"] | None = "auto"
    """With this scale s, a frame's motion loss L counts as L / (L + s), which lies between 0 and 1 (paper: none).

    Frames whose flow no regions explain then weigh less, but their gradient never vanishes. Without it, water and
    near scenery join the object's region. `auto` is 0.01 for the default head, and else none.
    """

    def __post_init__(self) -> None:
        require(self.residual != "log" or self.kind == "expected", "residual=log needs kind=expected")
        require(self.flow_clip_px > 0, f"flow_clip_px must be positive, not {self.flow_clip_px}")
        scale = unless_auto(self.frame_loss_scale, None)
        require(
            scale is None or 0 < scale < math.inf,
            f"frame_loss_scale must be positive and finite, not {scale}",
        )
        at_least(0, motion_weight=self.motion_weight, pseudo_label_weight=self.pseudo_label_weight)
        at_least(0, appearance_weight=self.appearance_weight, self_training_weight=self.self_training_weight)
        at_least(1, height_px=self.height_px, width_px=self.width_px)
        both = (self.height_px is None) == (self.width_px is None)
        require(both, "objective.height_px and objective.width_px belong together: give both or neither")

    def resolved(self, *, is_residual: bool = False) -> "ObjectiveConfig":
        """Returns this config with a value for each `auto`: for the default head, or for one from scratch."""
        is_robust = is_residual and self.kind == "expected"
        usual_residual: Residual = "log" if is_robust else "squared"
        return replace(
            self,
            residual=unless_auto(self.residual, usual_residual),
            frame_loss_scale=unless_auto(self.frame_loss_scale, 0.01 if is_robust else None),
        )

    @property
    def is_published(self) -> bool:
        """Whether flow is unnormalised, as in the paper's code. Then no frame is held out, and letterboxing is kept."""
        return self.flow_normalization == "none"

    @property
    def suits_residual_head(self) -> bool:
        """Whether flow is normalised, and no loss term that the residual head omits has a custom nonzero weight."""
        usual = ObjectiveConfig()
        names = ("appearance_weight", "self_training_weight")
        return not self.is_published and all(
            getattr(self, name) in (0, getattr(usual, name)) for name in names
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizerConfig:
    """AdamW with linear warm-up and a decay."""

    learning_rate: float | Literal["auto"] = "auto"
    """auto is 0.01 for a head on principal components, and falls as that grows with the videos. Others have 0.001."""
    weight_decay: float | Literal["auto"] = "auto"
    """auto is 1.5 for a head on principal components, and falls as the learning rate does. Others have 0.01."""
    warmup_steps: int = 100
    schedule: Literal["linear", "poly"] = "linear"
    """`linear` falls to zero over the last `decay_fraction` of the steps; `poly` from the start, with power 0.9."""
    decay_fraction: float = 0.4
    """The last fraction of the steps, over which `linear` falls."""
    poly_steps: int = 160_000
    """The step at which `poly` would reach zero (paper's code: 160,000, though it stops at 20,000)."""
    max_gradient_norm: float = 1.0

    def __post_init__(self) -> None:
        is_rate = self.learning_rate == "auto" or self.learning_rate > 0
        require(is_rate, f"learning_rate must be positive, not {self.learning_rate}")
        require(0 <= self.decay_fraction <= 1, f"decay_fraction must lie in 0..1, not {self.decay_fraction}")
        at_least(0, weight_decay=self.weight_decay, warmup_steps=self.warmup_steps)
        at_least(1, poly_steps=self.poly_steps)
        require(self.max_gradient_norm > 0, "max_gradient_norm must be positive")

    def rate_and_decay(self, recipe: Recipe | None = None) -> tuple[float, float]:
        """Returns `learning_rate` and `weight_decay`. A head on principal components has a recipe for each `auto`."""
        return (
            unless_auto(self.learning_rate, recipe.learning_rate if recipe else 1e-3),
            unless_auto(self.weight_decay, recipe.weight_decay if recipe else 0.01),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeConfig:
    """How K regions become object and background."""

    features: Literal["segmenter", "backbone"] = "segmenter"
    """Appearance features: the segmenter's own, or those of `backbone`."""
    backbone: BackboneConfig = BackboneConfig()
    drop_stray_parts: bool = True
    """MaskFormer: parts that look far more like the background than like the object are dropped (paper: no)."""
    drop_full_masks: bool = True
    """A mask that covers over 95 % of a still image becomes empty, because skies, walls and blur are not objects."""
    height_px: int = 252
    """Images that are smaller are enlarged to this height for a `backbone` that only merges (paper's code: 128)."""
    method: MergeMethod = "exact"
    """Normalised cut by comparing all splits, or scikit-learn's spectral clustering (paper's code)."""

    def __post_init__(self) -> None:
        at_least(1, height_px=self.height_px)
        installed = self.method != "scikit_learn" or find_spec("sklearn") is not None
        require(installed, "merge.method=scikit_learn needs scikit-learn: pip install scikit-learn")

    @property
    def allows_patches(self) -> bool:
        """Whether a segmenter with `reduced_channels` may cut by single patches, instead of the regions' means."""
        return self.method == "exact" and self.features == "segmenter"


@dataclass(frozen=True, slots=True, kw_only=True)
class RefineConfig:
    """Postprocessing: from the network's grid to a mask at the image's size. A switch left at none follows `method`."""

    method: Literal["auto", "none", "photo_decoder", "decoder", "guided_filter", "crf", "sam2"] = "auto"
    """How the mask is aligned with the image's edges: by the mask refiner (`decoder`), or by `guided_filter` on CPUs.

    `photo_decoder` uses the mask refiner for still images and the guided filter for videos. `auto` means
    `photo_decoder`, but `guided_filter` where one of the steps below is set, for examples of small objects, and in
    outputs that were started with it. `none` interpolates between the cells. `crf` is the fully connected CRF, solved
    on CPUs; it needs the extra of that name. With `sam2`, SAM 2, which was trained on labels, redraws the masks of
    `guided_filter`, and each object of an instance head from its box.
    """
    radius_cells: int = 2
    """The guided filter's window, in cells of the network's grid to each side."""
    epsilon: float = 1e-4
    """The guided filter's regularisation: colours in [0, 1] that vary less than this in a window do not count."""
    use_flow: bool = False
    """First improve the masks of a video's frames by their optical flow, from the flow dataset `flow`."""
    remove_bars: bool = True
    """Crop letterboxing, padding, plain frames and vignettes before the network; they become background in the mask."""
    crop_refinement: bool | None = None
    """A crop around a small object passes the network a second time; on unless method=none."""
    colour_cut: bool | None = None
    """A graph cut assigns uncertain pixels by their colours; on unless method is none or crf."""
    remove_specks: bool | None = None
    """Tiny components and holes are removed; on unless method is none or crf."""
    remove_faint_components: bool | None = None
    """Components with far less confidence than the main one are removed; on unless method is none or crf."""

    def __post_init__(self) -> None:
        at_least(1, radius_cells=self.radius_cells)
        require(self.epsilon > 0, f"epsilon must be positive, not {self.epsilon}")

    def runs(self, step: RefineStep) -> bool:
        """Returns whether a postprocessing step runs: by its own option if that is set, or else by `method`."""
        switch: bool | None = getattr(self, step)
        implied = self.method not in (("none",) if step == "crop_refinement" else ("none", "crf"))
        return implied if switch is None else switch

    def uses_decoder(self, *, still: bool) -> bool:
        """Returns whether the mask refiner runs, for `still` images or else for video frames."""
        return self.resolved().method in (("decoder", "photo_decoder") if still else ("decoder",))

    def resolved(self) -> "RefineConfig":
        """Returns this config with `method=auto` replaced by the method that it stands for."""
        if self.method != "auto":
            return self
        is_plain = self == RefineConfig(use_flow=self.use_flow, remove_bars=self.remove_bars)
        return replace(self, method="photo_decoder" if is_plain else "guided_filter")

    @property
    def allows_keyframes(self) -> bool:
        """Whether masks may be carried between a video's keyframes: not if a step was chosen to improve each frame."""
        return not self.use_flow and self.method not in ("decoder", "crf", "sam2")

    @property
    def needs_image(self) -> bool:
        """Whether any step reads the downscaled image."""
        return self.method != "none" or any(map(self.runs, get_args(RefineStep)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Supervision:
    """A model's record of the example masks that it was fitted to. Scores are J, 0 to 1, by leave-one-out."""

    num_examples: int
    is_fitted: bool
    """False if fitting to the examples brought no gain, so that the model was left unchanged."""
    j_before: float
    """The J on the examples before the model was fitted to them."""
    j_expected: float | None
    """The expected J on other images; None if a single example allows no estimate."""
    j_spread: float | None
    """The standard deviation of J between images."""
    steps_off: tuple[RefineStep, ...] = ()
    """Steps of postprocessing that made the examples' masks worse."""

    def applied_to(self, refine: RefineConfig, input_px: tuple[int, int] = (0, 0)) -> RefineConfig:
        """Returns the resolved `refine` config, with the `steps_off` disabled unless the user has set them.

        A probe with an enlarged input was fitted to small objects. The mask refiner leaves these too wide, so `auto`
        then means the guided filter.
        """
        usual = SegmenterConfig()
        is_enlarged = input_px[0] * input_px[1] > usual.height_px * usual.width_px
        if refine.method == "auto" and self.is_fitted and is_enlarged:
            refine = replace(refine, method="guided_filter")
        refine = refine.resolved()
        return replace(refine, **{step: False for step in self.steps_off if getattr(refine, step) is None})  # type: ignore[arg-type]

    @staticmethod
    def of(description: Mapping[str, Any]) -> "Supervision | None":
        """Parses the record from segmenter.json's content, if it has one. Raises TypeError or ValueError if damaged."""
        if (values := description.get("examples")) is None:
            return None
        steps_off = tuple(values.get("steps_off", ()))
        require({*steps_off} <= {*get_args(RefineStep)}, f"steps_off has unknown steps: {steps_off}")
        return Supervision(**{**values, "steps_off": steps_off})
