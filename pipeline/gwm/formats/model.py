"""Model folders: opening and saving trained models of every kind, and the metadata that is stored beside them.

Callers ask a `Model` what it can do, and run it through the `Predictor` from `open_predictor`. None asks for its kind.
"""

import hashlib
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast

from gwm.common.console import say_once, without_secrets
from gwm.common.errors import GwmError, as_gwm_error, parsing
from gwm.common.limits import MAX_MODEL_DESCRIPTION_BYTES
from gwm.config import EvaluateConfig, SegmentConfig
from gwm.formats import ownership
from gwm.formats.masks import MaskRow
from gwm.formats.model_kinds import kind_of, load_model
from gwm.formats.model_limits import check_description_size, check_segmenter_size
from gwm.inputs.kinds import Source, member_at
from gwm.io import storage
from gwm_model.config import (
    CONFIG_FILE,
    WEIGHTS_FILE,
    InferencePrecision,
    MergeConfig,
    RefineConfig,
    SegmenterConfig,
    Supervision,
)
from gwm_model.detector.objects import Category
from gwm_model.devices.plan import plan_for
from gwm_model.images import InputSize, tile_zoom
from gwm_model.models.interface import Capabilities
from gwm_model.models.segmenter import CAPABILITIES as OF_SEGMENTER
from gwm_model.stills import Downscaler

if TYPE_CHECKING:
    from torch import Tensor

    from gwm_model import ObjectFinder, Segmenter
    from gwm_model.inference.predictor import Predictor
    from gwm_model.networks.backbone import Backbone

TYPICAL, LABELLED = "typical.json", "examples.json"
FALLBACK_MARK = "quick"
"""The marker file in the folder of a fallback model, which was only fitted to a few masks from static cameras."""
FALLBACK_WARNING = (
    "gwm: some inputs get their masks from a fallback model, which was trained in seconds on the static cameras. For "
    "better masks, train a model on these inputs with gwm adapt, and give it as model= with a new output."
)
CACHED_LOGITS = "work/known.safetensors"
"""The file in a model's folder that caches its logits for the training images until `gwm segment` has used them."""


class Saveable(Protocol):
    """A trained network of any kind."""

    def save_pretrained(self, folder: str, /) -> object:
        """Writes the model's two files into a local folder."""


class _Traits(NamedTuple):
    """What stages without a network need to know of a model's predictor."""

    inputs: InputSize
    needs_anchors: bool
    finds_instances: bool
    classes: tuple[Category, ...]


@dataclass(slots=True, kw_only=True)
class Model:
    """A handle to a trained model's folder. It caches the network, and a worker that receives it reloads it."""

    url: str
    sha256: str
    """The hash of the model's files, which detects a different model under the same path."""
    scale: float = 1.0
    """The largest input scale."""
    _inputs: InputSize | None = field(default=None, compare=False, repr=False)
    _traits: _Traits | None = field(default=None, compare=False, repr=False)
    _capabilities: Capabilities | None = field(default=None, compare=False, repr=False)
    _opened: "Predictor | None" = field(default=None, compare=False, repr=False)

    @staticmethod
    def open(url: str, scales: Sequence[float] = (), *, has_served: bool = False) -> "Model":
        """Opens a model folder, to run at its input size times `scales`. Raises GwmError if it has no usable model.

        With `has_served` (the model was used before), it is loaded lazily, because a rerun may have nothing to do.
        """
        path, scale = storage.absolute(url), max(scales, default=1.0)  # workers have other folders
        if has_served and all(Path(path, name).is_file() for name in (CONFIG_FILE, WEIGHTS_FILE)):
            return Model(url=path, sha256=_sha256(Path(path)), scale=scale)
        predictor, capabilities, sha256 = _load(url)
        return Model(url=path, sha256=sha256, scale=scale, _capabilities=capabilities, _opened=predictor)

    @staticmethod
    def of(segmenter: "Segmenter", url: str, sha256: str) -> "Model":
        """Wraps a segmenter that was just trained. With an empty `sha256` it is unsaved, and cannot go to workers."""
        from gwm_model import ObjectFinder

        capabilities = replace(OF_SEGMENTER, rests_on=segmenter.rests_on)
        return Model.of_predictor(ObjectFinder(segmenter=segmenter), capabilities, url, sha256)

    @staticmethod
    def of_predictor(predictor: "Predictor", capabilities: Capabilities, url: str, sha256: str) -> "Model":
        """Wraps a model of any kind that is in memory."""
        return Model(url=url, sha256=sha256, _capabilities=capabilities, _opened=predictor)

    @property
    def capabilities(self) -> Capabilities:
        """What the model can do. This loads no network."""
        if self._capabilities is None:
            with model_description(self.url) as description:
                self._capabilities = kind_of(description).capabilities(description)
        return self._capabilities

    @property
    def predictor(self) -> "Predictor":
        """The model with default options, loaded once. It stays on its device, where a stage may be using it."""
        if self._opened is None:
            predictor, _, sha256 = _load(self.url)
            if self.sha256 and sha256 != self.sha256:
                raise GwmError(
                    f"The model in {self.url} was replaced while this job ran, and an output cannot mix the masks of "
                    "two models: run the job again into another output."
                )
            self._opened = predictor
        return self._opened

    @property
    def inputs(self) -> InputSize:
        """Returns the resolutions to which frames are resized for this model's neural network."""
        return self._inputs or self._known().inputs

    @property
    def needs_anchors(self) -> bool:
        """Whether sample frames of each shot are needed to decide which regions are the object."""
        return self._known().needs_anchors

    @property
    def finds_instances(self) -> bool:
        """Whether the model tells objects apart, and gives each a confidence."""
        return self._known().finds_instances

    @property
    def classes(self) -> tuple[Category, ...]:
        """The classes that the model tells apart: none, or at least two."""
        return self._known().classes

    @property
    def default_tiles(self) -> int:
        """The number of tiles with which the model's objects are found, unless the user gives another."""
        return self.predictor.calibration.tiles

    def downscaler(self, refine: RefineConfig, tiles: int) -> Downscaler:
        """Returns what resizes still images for this model, without loading its network."""
        if own_downscaler := self.capabilities.own_downscaler:
            return own_downscaler(self.scale * tile_zoom(tiles))
        return Downscaler.of(self.inputs, refine, tiles)

    def segmenter(self, device: str = "cpu") -> "Segmenter":
        """Returns the shared segmenter, moved to `device`. Callers that train it further must copy it."""
        if not self.capabilities.has_features:
            raise GwmError(
                f"{self.url} is {self.capabilities.name}, which cannot be trained further or fitted to examples: use "
                "its teacher instead, or run gwm distill again with examples= and without this model."
            )
        return cast("ObjectFinder", self.predictor).segmenter.to(device)

    def _known(self) -> _Traits:
        if self._traits is None:
            scaled = self.predictor.with_options(input_scales=(self.scale,))
            self._traits = _Traits(
                scaled.inputs, scaled.needs_anchors, scaled.finds_instances, scaled.classes
            )
        return self._traits

    def __reduce__(self) -> tuple[Callable[[], "Model"], tuple[()]]:
        """Pickles what is known about the network, and not the network itself."""
        known: dict[str, Any] = {"_traits": self._known(), "_capabilities": self.capabilities}
        return partial(Model, url=self.url, sha256=self.sha256, scale=self.scale, **known), ()


def _load(url: str) -> "tuple[Predictor, Capabilities, str]":
    """Loads the model in a folder, and also returns the SHA-256 of its files. Raises GwmError if it cannot be used."""
    with tempfile.TemporaryDirectory(prefix="gwm-") as temporary:
        folder = _fetched(url, Path(temporary))
        _check_size(folder, url)
        with as_gwm_error((ValueError, OSError), f"model={url} cannot be used"):
            predictor, capabilities = load_model(folder)
            return predictor, capabilities, _sha256(folder)


def _check_size(folder: Path, url: str) -> None:
    """Raises GwmError if a model is past a limit. Any other flaw is left to its loader, which can name it."""
    subject = f"model={url} cannot be used: its {CONFIG_FILE}"
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        with (folder / CONFIG_FILE).open("rb") as file:
            content = file.read(MAX_MODEL_DESCRIPTION_BYTES + 1)
        check_description_size(content, subject)
        check_segmenter_size(json.loads(content)["segmenter"], subject)


def _fetched(url: str, to: Path) -> Path:
    """Returns a local folder with a model's two files: the model's own if it is local, else `to` with downloads."""
    if storage.is_local(url):
        if not storage.is_folder(url):
            raise GwmError(f"There is no folder {url}.")
        return Path(storage.absolute(url))
    for name in (CONFIG_FILE, WEIGHTS_FILE):
        storage.download(storage.join(url, name), to / name)
    return to


def fresh_segmenter(config: SegmenterConfig) -> "Segmenter":
    """Builds a segmenter with an untrained head on a pretrained backbone, whose weights may be in a bucket."""
    from gwm_model.networks.segmenter import build_segmenter

    check_segmenter_size(asdict(config), "The segmenter")
    with storage.local_weights(config.backbone.weights) as weights:
        backbone = replace(config.backbone, weights=weights)
        with as_gwm_error((ValueError, OSError), "segmenter.backbone cannot be built"):
            return build_segmenter(replace(config, backbone=backbone))


def builtin_segmenter() -> "Segmenter":
    """Returns the built-in model. Raises GwmError if its backbone's weights are unavailable."""
    from gwm_model.networks.segmenter import general_segmenter

    with as_gwm_error(ValueError):
        return general_segmenter()


def describe_backbone(segmenter: "Segmenter") -> dict[str, str]:
    """Returns the backbone's name and weights digest for the summary, and logs what is known about these weights."""
    if segmenter.backbone is None:
        return {}
    from gwm_model.networks.backbone import KNOWN_WEIGHTS, weights_digest

    digest = weights_digest(segmenter.backbone)
    known = KNOWN_WEIGHTS.get(digest, "")
    if known:
        say_once(f"gwm: about the backbone's weights: {known}.")
    return {"name": segmenter.config.backbone.name, "weights": digest} | ({"known": known} if known else {})


def backbone_sha256(backbone: "Backbone") -> str:
    """Returns a digest of all of a backbone's weights, whatever their names and their file's format."""
    tensors = (each for each in backbone.state_dict().values() if each.is_floating_point())
    digests = (hashlib.sha256(each.half().cpu().numpy().tobytes()).digest() for each in tensors)
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()


def is_fallback(model: str) -> bool:
    """Whether a model folder holds a fallback model: one that gwm trains in seconds if all cameras are static."""
    return storage.exists(storage.join(model, FALLBACK_MARK))


def read_supervision(url: str) -> Supervision | None:
    """Reads from segmenter.json how a model was tuned on the user's labelled examples; None if it had none."""
    with model_description(url) as description:
        return Supervision.of(description)


def read_classes(url: str) -> tuple[Category, ...]:
    """Reads from segmenter.json the classes that a model tells apart: none, or at least two."""
    with model_description(url) as description:
        return tuple(Category(**category) for category in description.get("classes", ()))


def refinement_for(url: str, refine: RefineConfig) -> RefineConfig:
    """Returns the postprocessing that `ObjectFinder` would apply for a model, without loading its weights."""
    with model_description(url) as description:
        if (supervision := Supervision.of(description)) is None:
            return refine.resolved()
        config = description["segmenter"]
        return supervision.applied_to(refine, (config["height_px"], config["width_px"]))


@contextmanager
def model_description(url: str) -> Iterator[Any]:
    """Yields a model's parsed segmenter.json. Raises GwmError if parsing or using its content fails."""
    subject = f"model={url} cannot be used: its {CONFIG_FILE}"
    content = storage.read_bytes(storage.join(url, CONFIG_FILE), 0, MAX_MODEL_DESCRIPTION_BYTES + 1)
    check_description_size(content, subject)
    with parsing(subject):
        yield json.loads(content)


def write_typical(url: str, images: str, sources: Sequence[Source]) -> None:
    """Saves, beside a model, which of its training images are the best ones to label first."""
    members = [(source.name, member_at(source.url)) for source in sources]
    rows = [
        {"source": name}
        | ({"archive": name[: -len(member.name) - 1], "position": member.position} if member else {})
        for name, member in members
    ]
    ownership.write_json(url, TYPICAL, {"images": images, "rows": rows})


def read_typical(url: str, images: str) -> list[MaskRow]:
    """Returns the images to label first, as rows without masks; empty if the model was trained on other `images`."""
    with suppress(GwmError, ValueError, TypeError, KeyError, RecursionError):
        found = storage.read_json(storage.join(url, TYPICAL))
        if found["images"] == without_secrets(images):
            return [MaskRow(**row) for row in found["rows"]]
    return []


def read_labelled(url: str) -> list[tuple[str, int | None]]:
    """Returns the input name and frame index of each labelled example that a model was given."""
    with suppress(GwmError, ValueError, TypeError, RecursionError):
        return [(name, frame) for name, frame in storage.read_json(storage.join(url, LABELLED))]
    return []


def write_cached_logits(url: str, logits: "Mapping[str, Tensor]") -> None:
    """Saves, beside a model, its logits for the images that it was trained on (`ObjectFinder.cached_logits`)."""
    from safetensors.torch import save

    ownership.write_file(url, CACHED_LOGITS, save({name: each.half() for name, each in logits.items()}))


def read_cached_logits(url: str) -> "dict[str, Tensor]":
    """The logits that are stored beside a model; empty if there are none."""
    from safetensors.torch import load

    path = storage.join(url, CACHED_LOGITS)
    return {} if (content := storage.read_if_present(path)) is None else load(content)


def write_segmenter(segmenter: Saveable, url: str) -> str:
    """Saves a model's two files and returns their SHA-256. segmenter.json is written last, to mark completion."""
    with tempfile.TemporaryDirectory(prefix="gwm-") as folder:
        segmenter.save_pretrained(folder)
        for name in (WEIGHTS_FILE, CONFIG_FILE):
            ownership.write_file(url, name, Path(folder, name).read_bytes())
        return _sha256(Path(folder))


def open_predictor(config: SegmentConfig | EvaluateConfig, model: Model, device: str) -> "Predictor":
    """Returns a model's predictor on a device, with a command's options. Raises GwmError if a part is missing."""
    if model.capabilities.predicts_foreground:
        check_refinement(config.refine)
    check_precision(config.precision, model, device)
    input_scales = config.input_scales or (1.0,)
    plan = plan_for(device)
    tiles = int(config.tiles or model.default_tiles)
    if model.capabilities.own_downscaler:
        input_scales = (max(input_scales) * tile_zoom(tiles),)
        tiles = 1
    uses_merger = _uses_merger(config.merge, lambda: model.needs_anchors)
    return model.predictor.to(device).with_options(
        merge=config.merge,
        refine=config.refine,
        merger=_open_merger(config.merge, device) if uses_merger else None,
        input_scales=input_scales,
        crop_scale=1.0 if config.input_scales else plan.crop_scale,
        batch_size=config.batch_size or plan.batch_images,
        precision=config.precision,
        tiles=tiles,
        min_confidence=getattr(config, "min_confidence", 0.0),  # AP is scored on all objects
    )


def check_precision(precision: InferencePrecision, model: Model, device: str) -> None:
    """Raises GwmError if the model cannot run at this precision on the device."""
    if precision == "int8" and (obstacle := model.predictor.int8_obstacle(device)):
        raise GwmError(obstacle)


def with_shared_weights(merge: MergeConfig, output: str) -> MergeConfig:
    """Copies the DINOv2 weights for region merging into the output, so that cluster nodes need not download them."""
    if merge.features != "backbone" or merge.backbone.weights != "pretrained":
        return merge
    from gwm_model.networks.backbone import weights_from_environment
    from gwm_model.networks.dinov2 import SIZES, TRAINED_ON
    from gwm_model.networks.hub import published_dinov2

    name = merge.backbone.name.removesuffix(TRAINED_ON)
    if name not in SIZES or weights_from_environment(merge.backbone):
        return merge
    copy = storage.join(output, "models", f"{name}.safetensors")
    if not storage.exists(copy):
        ownership.write_bytes(copy, Path(published_dinov2(name)).read_bytes(), ownership.never)
    return replace(merge, backbone=replace(merge.backbone, weights=copy))


def check_finder(
    config: SegmentConfig | EvaluateConfig, *, merges: Callable[[], bool] = lambda: True
) -> None:
    """Fetches what inference needs besides the model. Raises GwmError if a package or weights are unavailable.

    `merges` tells whether the model's regions have to be merged.
    """
    check_refinement(config.refine)
    if config.refine.method == "sam2":
        from gwm_model.postprocessing.redrawing import SIDE_PX
        from gwm_model.postprocessing.sam import load_sam

        with as_gwm_error(ValueError):
            load_sam("cpu", SIDE_PX)
    if _uses_merger(config.merge, merges):
        _open_merger(config.merge, "cpu")


def check_refinement(refine: RefineConfig) -> None:
    """Raises GwmError if the refinement method needs a package that is not installed."""
    if refine.method == "crf" and find_spec("pydensecrf") is None:
        raise GwmError("refine.method=crf needs pydensecrf2: pip install pydensecrf2")
    if refine.method == "sam2" and (obstacle := sam_obstacle()):
        raise GwmError(obstacle)


def sam_obstacle() -> str | None:
    """Returns an error message that says how to install SAM 2, or None if it is installed."""
    if find_spec("transformers") is None:
        return (
            'SAM 2, which redraws masks and draws from boxes and clicks, needs: pip install "transformers>=5"'
        )
    return None


def _uses_merger(merge: MergeConfig, merges: Callable[[], bool]) -> bool:
    """Whether a second neural network must merge the predicted regions. Warns if one is configured but not needed."""
    if merge.features == "segmenter":
        return False
    if not (is_needed := merges()):
        say_once(
            "gwm: merge.features=backbone is ignored, because this model needs no other features to find the object. "
            "It is for models that were trained without pseudo-labels."
        )
    return is_needed


def merger_sha256(merge: MergeConfig, model: Model) -> str | None:
    """Returns the digest of the pretrained weights that merge a model's regions, or None if it needs none."""
    is_needed = merge.features == "backbone" and merge.backbone.weights != "none" and model.needs_anchors
    return backbone_sha256(_open_merger(merge, "cpu")) if is_needed else None


def _open_merger(merge: MergeConfig, device: str) -> "Backbone":
    from gwm_model.networks.backbone import load_backbone

    config = merge.backbone
    with (
        as_gwm_error((ValueError, OSError), "merge.backbone cannot be used"),
        storage.local_weights(config.weights) as path,
    ):
        return load_backbone(replace(config, weights=str(path))).to(device)


def _sha256(folder: Path) -> str:
    digest = hashlib.sha256()
    for name in (CONFIG_FILE, WEIGHTS_FILE):
        digest.update(name.encode())
        with (folder / name).open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()
