"""Programs that were written for the releases fb2ae98 and ff6732b go on working.

`api.txt` beside each release's data has a line for each of its modules: the name, then its public names, with the
parameters of all that can be called (`=` marks a default). Internals of fb2ae98 that ff6732b had already removed or
changed are left out. These files never change.
"""

import inspect
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import gwm
import gwm_model
from gwm_model import load_object_finder, read_image
from gwm_model.config import RefineConfig
from gwm_model.released import aliases
from tests.helpers.paths import PROJECT, TESTS

NUM_INTERNAL_ALIASES = 520
RELEASES = {"fb2ae98": TESTS / "released/fb2ae98", "ff6732b": TESTS / "released/ff6732b"}


def check_signature(function: Any, released: list[str]) -> None:
    """Fails unless every call that fitted the released parameters fits today's, by position and by keyword."""
    own = function.__init__ if inspect.isclass(function) else function
    renamed, signature = getattr(own, "former_keywords", {}), inspect.signature(function)
    today = {each: renamed.get(name := each.rstrip("="), name) for each in released if each != "*"}
    positional = [today[each] for each in released[: [*released, "*"].index("*")]]
    signature.bind(**{name: 0 for each, name in today.items() if not each.endswith("=")})
    signature.bind(**dict.fromkeys(today.values()))
    if function.__name__ != "resize":  # its second argument was a scale, then a size: tested below
        assert [*signature.bind_partial(*positional).arguments] == positional


def problem(module: str, entry: str) -> str | None:
    """Why a released name does not work any more, or None."""
    name, is_callable, parameters = entry.rstrip(")").partition("(")
    try:
        value = attrgetter(name)(import_module(module))
        if is_callable and "/" not in str(inspect.signature(value)).split(", "):
            check_signature(value, [*filter(None, parameters.split(","))])
    except (AttributeError, TypeError, AssertionError) as error:
        return f"{module}.{entry}: {error!r}"
    return None


@pytest.mark.parametrize("release", RELEASES)
def test_every_module_imports_with_its_names_and_signatures(
    release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(PROJECT)
    lines = [line.split() for line in (RELEASES[release] / "api.txt").read_text().splitlines()]
    assert len([import_module(module) for module, *_ in lines]) > 130
    assert not [said for module, *entries in lines for entry in entries if (said := problem(module, entry))]


def test_only_public_names_get_new_aliases() -> None:
    former = [*aliases.MODULES]
    for table in (aliases.NAMES, aliases.ARGUMENTS):
        former += [name for names in table.values() for name in names]
    public = {*gwm.__all__, *gwm_model.__all__}
    assert sum(name.partition(".")[0] not in public for name in former) == NUM_INTERNAL_ALIASES


def test_former_imports_work_as_the_first_lines_of_a_program() -> None:
    program = """
from pipeline.segment import segment
import gwm_model.cuts, gwm.commands.segment, importlib.util
from gwm_model.images import encode_guide
assert segment is gwm.commands.segment.segment and gwm_model.cuts.__spec__.name == "gwm_model.flow.shots"
assert importlib.util.find_spec("pipeline.nothing") is importlib.util.find_spec("gwm_model.nothing") is None
"""
    subprocess.run([sys.executable, "-c", program], cwd=PROJECT, check=True)


def test_former_calls_give_todays_results() -> None:
    from gwm_model.refine import object_at_image_size

    from gwm_model.images import decode_image, encode_guide

    finder = replace(load_object_finder(RELEASES["ff6732b"] / "model"), stills_as_frames=True)
    image = read_image(TESTS / "released/fb2ae98/photos/duck.jpg")
    guide = decode_image(encode_guide(np.ascontiguousarray(image.permute(1, 2, 0))))
    ((_, batch),) = finder.alike([guide])
    (seen,) = finder.see(guides=[guide])
    (frame,) = finder.see_frames(batch, [guide], finder.decide(*finder.regions(batch)))
    assert torch.equal(frame.regions, finder.regions(batch, alone=True)[0][0])
    mask = object_at_image_size(seen.probability, image.shape[1:], guide, finder.refine) > 0.5
    assert mask.any()
    assert torch.equal(mask, replace(finder, refine=RefineConfig(method="guided_filter")).find(image))

    resize = finder.segmenter.resize
    doubled = (
        resize(batch, 2.0),
        resize(batch, scale=2),
        resize(batch, (128, 192)),
        resize(batch, size=(128, 192)),
    )
    assert {each.shape[2:] for each in doubled} == {(128, 192)}


def test_chunks_can_be_built_and_read_as_one_class(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from gwm.datasets.to_do import JobInputs
    from gwm.datasets.units import Chunk
    from gwm.runtime.engine import in_rounds, run_stages
    from gwm.stages.segment_images import images_of

    from gwm.commands.segment import open_job, stages_of
    from gwm.config import SegmentConfig
    from gwm.media.frames import FrameList

    monkeypatch.setattr("gwm.released.is_running", lambda: False)  # another test may have started Ray
    photo = str(TESTS / "released/fb2ae98/photos/duck.jpg")
    config = SegmentConfig(images=photo, output=str(tmp_path), model=str(RELEASES["ff6732b"] / "model"))
    job = open_job(config, inputs := JobInputs(config)).begin(inputs.root)
    chunk = Chunk(
        unit="u", source="duck.jpg", names=["duck.jpg"], files=FrameList(kind="files", urls=(photo,))
    )
    _, load, segment, _ = stages_of(job)
    (loaded,) = load.work(chunk)
    assert (chunk.loaded, loaded.masks, images_of(loaded).errors) == (None, None, [""])
    (done,) = in_rounds(lambda: run_stages([segment], [loaded]))
    assert isinstance(done, Chunk)
    assert (done.names, done.is_video, done.frame_index, done.loaded) == (["duck.jpg"], False, (), None)
    assert done.masks[0].area_fraction > 0
