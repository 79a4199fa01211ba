"""The segmenter: one image -> logits of K regions. `architectures.py` builds its head.

On disk it is a folder with two files: `segmenter.safetensors` has all weights, the backbone's too, and `segmenter.json`
the configuration. Nothing is pickled, so that no file can run code.
"""

import copy
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import NamedTuple

import torch
from jaxtyping import Float, Shaped
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model import provenance
from gwm_model.config import (
    BACKBONE_VARIABLE,
    CONFIG_FILE,
    WEIGHTS_FILE,
    BackboneConfig,
    SegmenterConfig,
    require,
)
from gwm_model.cores import survive_fork
from gwm_model.detector.network import InstanceHead
from gwm_model.detector.settings import Calibration, HeadSettings
from gwm_model.errors import first_line
from gwm_model.images import InputSize, scaled_size
from gwm_model.networks.appearance import Appearance
from gwm_model.networks.architectures import Head, OptionalParts, build_head
from gwm_model.networks.backbone import Backbone, backbone_rests_on, load_backbone
from gwm_model.networks.general import general_probe
from gwm_model.networks.heads import UNET_MULTIPLE_PX, LinearProbe, PeakedProbe, UNet, joined
from gwm_model.networks.hub import fetch_segmenter
from gwm_model.networks.object_probe import ObjectProbes
from gwm_model.networks.reduced_head import FeatureReduction, ReducedMaskFormerHead
from gwm_model.networks.residual_head import ResidualHead
from gwm_model.networks.residual_maskformer import ResidualMaskFormer
from gwm_model.networks.training_record import TrainingRecord, record_in, with_record
from gwm_model.networks.two_region_head import TwoRegionHead
from gwm_model.pickling import sent_by_value

FORMAT_VERSION = 1
"""The version of segmenter.json."""
OLD_WEIGHTS = ("backbone.network.", "head.query_decoder.project.")
"""Name prefixes under which older files have unused weights, which are ignored on loading."""


@sent_by_value
class Segmenter(nn.Module, TrainingRecord):
    """Images of any size -> float32 logits of K regions; the softmax over K gives the region probabilities."""

    def __init__(self, config: SegmenterConfig):
        nn.Module.__init__(self)
        TrainingRecord.__init__(self)
        self.backbone: Backbone | None = None
        self.photo_layer: LinearProbe | None = None
        self.appearance: Appearance | None = None
        self.instance_head: InstanceHead | None = None
        """Tells objects apart. `gwm train` adds it to the default model when everything else is trained."""
        if config.architecture != "unet":
            self.backbone = load_backbone(config.backbone)
            self.rests_on = backbone_rests_on(self.backbone)
        prior = general_probe(self.backbone) if config.uses_general_model else None
        if prior is not None:
            self.rests_on |= {provenance.BUILTIN}
        if config.architecture == "auto":
            config = replace(config, architecture="maskformer" if prior is None else "residual")
        sizes = config.head_sizes()
        self.config = config.with_sizes(sizes)
        channels = [] if self.backbone is None else self.backbone.channels
        self.head: Head = build_head(config, channels, prior)
        if config.architecture == "maskformer":
            self.appearance = Appearance(sizes.reduced_channels or channels[self.compared_map])
        if config.photo_layer and self.backbone is not None:
            self.photo_layer = LinearProbe(sum(channels)).requires_grad_(False)

    @classmethod
    def from_pretrained(
        cls, name: Path | str, *, revision: str | None = None, device: torch.device | str = "cpu"
    ) -> "Segmenter":
        """Loads a segmenter in evaluation mode from a local folder, or else from a Hugging Face repository.

        Raises ValueError where there is none.
        """
        folder = Path(name) if Path(name).is_dir() else fetch_segmenter(str(name), revision)
        return load_segmenter(folder, device)

    def save_pretrained(self, folder: Path | str) -> None:
        """Saves the config and the safetensors weights to a folder that `from_pretrained` reads, ready for upload."""
        save_segmenter(self, folder)

    def input_size(self, scale: float = 1.0) -> tuple[int, int]:
        """Height and width in pixels of the network's input, enlarged by the scale to whole patches.

        This is for images of the configured shape; `inputs` has the sizes for others.
        """
        return self.inputs(scale).size

    def inputs(self, scale: float = 1.0) -> InputSize:
        """Returns the rule that gives the network's input size for an image of any shape, at this scale."""
        step = UNET_MULTIPLE_PX if self.backbone is None else self.backbone.multiple_px
        size = (self.config.height_px, self.config.width_px)
        return InputSize(size if scale == 1.0 else scaled_size(size, scale, step), step)

    def resize(
        self, images: Shaped[Tensor, "B 3 H W"], size: tuple[int, int] | None = None
    ) -> Float[Tensor, "B 3 h w"]:
        """Returns images in [0, 1], resized to `size` or else to the input size.

        uint8 images are 0 to 255, float images 0 to 1.
        """
        images = images.float().div_(255.0) if images.dtype == torch.uint8 else images.float()
        size = size or self.input_size()
        if images.shape[2:] == size:
            return images
        return F.interpolate(images, size=size, mode="bilinear", align_corners=False, antialias=True)

    def features(self, images: Float[Tensor, "B 3 h w"]) -> list[Tensor]:
        """Returns the backbone's feature maps for images at the input size; empty for a U-Net."""
        return self.backbone(images) if self.backbone is not None else []

    @property
    def compared_map(self) -> int:
        """The index of the feature map by which patches are compared.

        For a transformer it is the shallowest, because the last block may have learned too well what people look at.
        For a CNN, whose shallow maps know only edges and colours, for probes and in older models it is the deepest.
        """
        is_transformer = self.backbone is not None and self.backbone.is_transformer
        return 0 if is_transformer and (self.appearance is not None or self.residual_head is not None) else -1

    def compared_features(self, maps: list[Tensor]) -> Float[Tensor, "B C i j"]:
        """Returns the features by which patches are compared: the reduced ones, or else those of `compared_map`."""
        head = self.head.maskformer if isinstance(self.head, ResidualMaskFormer) else self.head
        if isinstance(head, ReducedMaskFormerHead):
            return head.reduction.forward(maps)
        return maps[self.compared_map]

    @property
    def reduction(self) -> FeatureReduction | None:
        """What reduces the backbone's features for a head that reads nothing else of them; otherwise None."""
        return self.head.reduction if isinstance(self.head, ReducedMaskFormerHead) else None

    @property
    def residual_head(self) -> ResidualHead | None:
        """The head if it is a `ResidualHead`, which corrects the built-in model; otherwise None."""
        return self.head if isinstance(self.head, ResidualHead) else None

    @property
    def object_probe(self) -> ObjectProbes | None:
        """The linear probe trained on the videos' objects, or None; only models with one give an `object_score`."""
        return None if self.residual_head is None else self.residual_head.probe

    def general_probe(self) -> LinearProbe | None:
        """Returns the built-in model's probe on this segmenter's device; None if it does not fit the backbone."""
        if self.residual_head is not None:
            return self.residual_head.prior
        probe = general_probe(self.backbone)
        return probe and probe.to(next(self.parameters()).device)

    def logits(self, features: list[Tensor], images: Float[Tensor, "B 3 h w"]) -> Float[Tensor, "B K H W"]:
        """Returns region logits from the backbone's features and the images at the input size."""
        logits: Tensor = self.head(images)[0] if isinstance(self.head, UNet) else self.head(features, images)
        return logits.float()

    @property
    def finds_instances(self) -> bool:
        """Whether the model separates instances: it has an instance head, and prototypes of that head's objects."""
        if (head := self.instance_head) is None:
            return False
        return head.prototypes is not None or (self.object_probe is not None and self.supervision is None)

    @property
    def head_settings(self) -> HeadSettings:
        """How the instance head's output is read; the defaults for a model without one."""
        if self.instance_head is None or not self.finds_instances:
            return HeadSettings()
        return self.instance_head.settings

    @property
    def calibration(self) -> Calibration:
        """The instance head's threshold and scale."""
        return self.head_settings.calibration

    @property
    def default_tiles(self) -> int:
        """The number of tiles with which every caller finds this model's objects, unless the user gives another."""
        return self.calibration.tiles

    @property
    def is_fitted_to_boxes(self) -> bool:
        """Whether the instance head was fitted to a user's example boxes."""
        return self.head_settings.labels == "examples"

    def instance_cells(self, features: list[Tensor]) -> Float[Tensor, "B 7 h w"]:
        """Runs the instance head on the backbone's feature maps; `View.of` names the channels of the result."""
        if self.instance_head is None:
            raise ValueError("this segmenter has no instance head")
        moving_prototypes = self.object_probe.prototypes[0] if self.object_probe else None
        return self.instance_head.cells(joined(features).float(), moving_prototypes)

    def finds_objects(self, *, still: bool) -> bool:
        """Returns whether training has settled which regions hold objects, for `still` images or video frames."""
        if still and self.photo_layer is not None:
            return True
        return isinstance(self.head, LinearProbe | ResidualHead) and self.usual_border is None

    def forward(self, images: Shaped[Tensor, "B 3 H W"]) -> Float[Tensor, "B K h w"]:
        """Returns region logits at the network's output size."""
        return self.forward_scale(images)[0]

    def segment(
        self, images: Shaped[Tensor, "B 3 H W"], scales: Sequence[float] = (1.0,), *, still: bool = False
    ) -> tuple[Float[Tensor, "B K h w"], Float[Tensor, "B C i j"]]:
        """Returns region logits and the feature map by which patches are compared; arguments as in `forward_scales`."""
        logits, maps = self.forward_scales(images, scales, still=still)
        return logits, self.compared_features(maps).float()

    def forward_scales(
        self, images: Shaped[Tensor, "B 3 H W"], scales: Sequence[float] = (1.0,), *, still: bool = False
    ) -> tuple[Float[Tensor, "B K h w"], list[Tensor]]:
        """Region logits averaged over input scales, on the largest grid, and all feature maps of the first scale.

        `still` marks images that are not video frames: the linear probe, if there is one, segments them.
        """
        passes = [self.forward_scale(images, scale, still=still) for scale in scales]
        grid = max((logits.shape[2:] for logits, _ in passes), key=torch.Size.numel)
        aligned = [F.interpolate(logits, size=grid, mode="bilinear") for logits, _ in passes]
        return torch.stack(aligned).mean(0), passes[0][1]

    def forward_scale(
        self, images: Shaped[Tensor, "B 3 H W"], scale: float = 1.0, *, still: bool = False
    ) -> tuple[Float[Tensor, "B K h w"], list[Tensor]]:
        """Returns region logits and all feature maps, from shallow to deep, at one input scale."""
        size = self.inputs(scale).for_image(images.shape[2], images.shape[3])
        return self.forward_resized(self.resize(images, size), still=still)

    def forward_resized(
        self, images: Float[Tensor, "B 3 H W"], *, still: bool = False
    ) -> tuple[Float[Tensor, "B K h w"], list[Tensor]]:
        """Returns region logits and all feature maps of images that `resize` has prepared."""
        if isinstance(self.head, UNet):
            logits, deepest = self.head(images)
            return logits.float(), [deepest]
        features = self.features(images)
        if still and self.photo_layer is not None:
            return self.photo_layer(features).float(), features
        return self.logits(features, images), features

    def fit_head_to(self, parts: OptionalParts) -> None:
        """Gives a residual head the form of a stored one: it may have a probe, or be a `TwoRegionHead`."""
        if not isinstance(self.head, ResidualHead):
            return
        if parts.two_region_head:
            self.head = TwoRegionHead(self.head.channels, self.config.head_sizes().hidden_channels)
            self.config = replace(self.config, reduced_channels=None)
        if parts.object_probe:
            self.head.add_probe()

    def forget_meaning_of_regions(self) -> None:
        """Marks a residual head as trained without pseudo-labels: all that merging knows is the background's region."""
        num_others = self.config.head_sizes().num_masks - 1
        self.usual_border = (1.0, *[0.0] * num_others)

    def with_linear_probe(self, layer: LinearProbe) -> "Segmenter":
        """Returns a copy that uses this linear probe for still images; it replaces the head if that is a probe too."""
        other = copy.deepcopy(self)
        other.instance_head = None  # it knows other objects than the probe
        if isinstance(other.head, LinearProbe):
            other.head = layer
        else:
            other.photo_layer = layer
            other.config = replace(self.config, photo_layer=True)
        return other.eval()


def build_segmenter(config: SegmenterConfig) -> Segmenter:
    """Builds a segmenter with a fresh head on the configured backbone. Raises ValueError if the two do not fit.

    A residual head on other features than the default ones has a random `prior`, which `gwm train` fits first.
    """
    return Segmenter(config)


def general_segmenter() -> Segmenter:
    """Returns the built-in model. Raises ValueError if DINOv2 cannot be downloaded or other weights are configured."""
    segmenter = Segmenter(SegmenterConfig(architecture="linear"))
    probe = general_probe(segmenter.backbone)
    if probe is None:
        raise ValueError(
            f"The built-in model needs the published DINOv2, and {BACKBONE_VARIABLE} names other weights: unset it, or "
            "give a model."
        )
    segmenter.head = probe
    segmenter.rests_on |= {provenance.BUILTIN}
    return segmenter.eval()


def save_segmenter(segmenter: Segmenter, folder: Path | str) -> None:
    """Writes segmenter.safetensors and segmenter.json into `folder`, which is created if it is missing."""
    folder = Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    weights = {name: tensor.detach().cpu().contiguous() for name, tensor in segmenter.state_dict().items()}
    save_file(weights, folder / WEIGHTS_FILE)
    config = asdict(segmenter.config)
    if config["reduced_channels"] is None:  # other models keep their bytes, by which outputs recognise them
        del config["reduced_channels"]
    description = with_record({"format_version": FORMAT_VERSION, "segmenter": config}, segmenter)
    if segmenter.finds_instances:
        description |= segmenter.head_settings.description()
    (folder / CONFIG_FILE).write_text(json.dumps(description, indent=2, sort_keys=True) + "\n")


class Description(NamedTuple):
    """The content of segmenter.json."""

    config: SegmenterConfig
    record: TrainingRecord
    head_settings: HeadSettings


def read_description(folder: Path | str) -> Description:
    """Reads a saved segmenter's segmenter.json. Raises ValueError if the folder does not hold a valid one."""
    path = Path(folder) / CONFIG_FILE
    if not path.is_file():
        raise ValueError(f"{folder} holds no segmenter: {CONFIG_FILE} is missing.")
    try:
        description = json.loads(path.read_text())
        require("segmenter" in description, "it has no such section; gwm.load opens every kind of model")
        values = dict({FORMAT_VERSION: description}[description["format_version"]]["segmenter"])
        backbone = dict(values.pop("backbone"))
        backbone["blocks"] = tuple(backbone["blocks"])
        config = SegmenterConfig(**values, backbone=BackboneConfig(**backbone))
        head_settings = HeadSettings.from_description(description)
        return Description(config, record_in(description, head_settings.labels), head_settings)
    except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise ValueError(
            f"{path} does not describe a segmenter of format {FORMAT_VERSION}: {type(error).__name__} {error}."
        ) from error


def load_segmenter(path: Path | str, device: torch.device | str = "cpu") -> Segmenter:
    """Loads the segmenter in the folder `path`, in evaluation mode. Raises ValueError if its files do not match.

    On the device `meta` the result has no weights: use that to check the files quickly, or to get `config` and
    `input_size`.
    """
    survive_fork()
    config, record, head_settings = read_description(path)
    try:
        weights = load_file(Path(path) / WEIGHTS_FILE)
        with torch.device("meta"):  # a size that the weights do not have claims no memory
            segmenter = _segmenter_for(weights, config)
        expected = segmenter.state_dict()
        weights = {
            name: weight.to(expected[name].dtype, copy=True) if name in expected else weight
            for name, weight in weights.items()
            if name in expected or not name.startswith(OLD_WEIGHTS)
        }
        segmenter.load_state_dict(weights, assign=True)
        if torch.device(device).type != "meta" and any(buffer.is_meta for buffer in segmenter.buffers()):
            # Some networks compute buffers at their construction, and no file has these.
            segmenter = _segmenter_for(weights, config)
            segmenter.load_state_dict(weights)
    except (RuntimeError, SafetensorError, OSError) as error:
        raise ValueError(
            f"{Path(path) / WEIGHTS_FILE} does not fit {CONFIG_FILE} beside it: {first_line(error)}."
        ) from error
    segmenter.take_record_of(record)
    if segmenter.instance_head is not None:
        segmenter.instance_head.settings = head_settings
    return segmenter.to(device).eval()


def reconfigured(segmenter: Segmenter, config: SegmenterConfig) -> Segmenter:
    """Returns a segmenter with the same weights and another config. Raises ValueError if the weights do not fit it."""
    weights = segmenter.state_dict()
    other = _segmenter_for(weights, config)
    try:
        other.load_state_dict(weights)
    except RuntimeError as error:
        raise ValueError(first_line(error)) from error
    other.take_record_of(segmenter)
    if other.instance_head is not None:
        other.instance_head.settings = segmenter.head_settings
    return other.eval()


def _segmenter_for(weights: Mapping[str, Tensor], config: SegmenterConfig) -> Segmenter:
    """Builds a segmenter with the optional parts that these weights have."""
    parts = OptionalParts.among(weights)
    segmenter = Segmenter(replace(config, backbone=replace(config.backbone, weights="none")))
    segmenter.config = config
    if segmenter.backbone is None:
        return segmenter
    channels = segmenter.backbone.channels
    segmenter.fit_head_to(parts)
    if parts.peaked_probe:
        segmenter.head = PeakedProbe(sum(channels))
    if not parts.appearance:
        segmenter.appearance = None
    if parts.instance_head:
        segmenter.instance_head = InstanceHead(sum(channels))
        if parts.instance_prototypes:
            segmenter.instance_head.add_prototypes(channels[-1])
    return segmenter
