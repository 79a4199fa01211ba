"""Regions and zones are where their users meant them, or gwm says why not."""

import json
from fractions import Fraction
from pathlib import Path

import cv2
import numpy as np
import pytest

from gwm.common.console import say_once
from gwm.common.errors import GwmError
from gwm.config import DecodeLimits, FrameSelection
from gwm.extras.recordings.zones import Zones
from gwm.formats.dataset import Dataset
from gwm.formats.rle import encode_mask
from gwm.inputs.kinds import Source
from gwm.media.ffmpeg.index import Look
from gwm.roi import RegionsOfInterest
from gwm.roi.shapes import misfits

pytestmark = pytest.mark.filterwarnings("ignore:__array__:DeprecationWarning")
SIZE = 180, 320
RIGHT = np.tile(np.arange(320) >= 160, (180, 1))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    say_once.cache_clear()
    for name, size in {"gate": SIZE, "yard": SIZE, "turned": SIZE[::-1], "square": (50, 50)}.items():
        cv2.imwrite(f"{name}.png", np.full(size, 255, np.uint8))
    cv2.imwrite("painted.png", np.random.default_rng(0).integers(0, 255, SIZE, np.uint8))
    labelme("nan.json", a=[[0, 0], [float("nan"), 9]])
    labelme("fractions.json", a=[[0.1, 0.1], [0.9, 0.9]])
    labelme("sizeless.json", (None, None), a=[[160, 0], [320, 180]])


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def labelme(path, size=SIZE, **corners):
    shapes = [{"label": label, "shape_type": "rectangle", "points": own} for label, own in corners.items()]
    write(path, json.dumps({"shapes": shapes, "imageHeight": size[0], "imageWidth": size[1]}))


def watched(spec, ignore=None, names=("gate.png", "yard.png")):
    regions = RegionsOfInterest.given(decode := FrameSelection(roi=spec, ignore=ignore))
    regions.check([Source(url=str(Path(n).absolute()), name=n, kind="image") for n in names], decode, "out")
    return regions.watched(names[0], SIZE)


def zone(spec):
    (mask,) = Zones.read(spec, DecodeLimits(), ["gate.mp4", "yard.mp4"]).masks("gate.mp4", SIZE).values()
    return mask


both = pytest.mark.parametrize("read", [watched, zone])


@both
@pytest.mark.parametrize(
    "spec", ["160,-2,321,180", "0.5,0,1,1", "50%,0,100%,100%", "1920x1080:960,0,1920,1080", "sizeless.json"]
)
def test_units(read, spec, capsys):
    assert np.array_equal(read(spec), RIGHT)
    assert not capsys.readouterr().err


@pytest.mark.parametrize(("end", "encoding"), [("\r", "ascii"), ("\r\n", "utf-8"), ("\n\n", "utf-8-sig")])
def test_text_as_editors_save_it(end, encoding):
    Path("a.txt").write_bytes(f"160,0,320,90{end}160\t90\t320\t180{end}".encode(encoding))
    assert np.array_equal(watched("a.txt"), RIGHT)


@both
@pytest.mark.parametrize(
    ("spec", "cause"),
    [
        ("960,200,1920,900", "lies outside a frame of 320 x 180"),
        ("10,10,50,10,90,10", "covers no pixel"),
        ("0,0,.5,.5;9,9,99,99", "one unit"),
        ("10%,20,50%,90", "percent"),
        ("200,100,50,50", "width and height"),
        ("turned.png", "rotated by 90 degrees"),
        ("nan.json", "a corner is at nan"),
        ("fractions.json", "must be in pixels"),
    ],
)
def test_what_cannot_be_meant_is_refused(read, spec, cause):
    with pytest.raises(GwmError, match=cause):
        read(spec)


@both
@pytest.mark.parametrize(
    ("spec", "cause"),
    [
        ("100,100,1900,1000", "goes beyond"),
        ("10,10,90,90", "percent"),
        ("0,0,200,0,0,150,200,150", "edges that cross"),
        ("square.png", "stretched"),
        ("painted.png", "not black and white"),
        ("gate.png", "is used for yard"),
    ],
)
def test_what_is_in_doubt_is_said(read, spec, cause, capsys):
    assert read(spec).any()
    assert cause in capsys.readouterr().err


def test_a_mistyped_file_is_refused_while_its_input_has_none(monkeypatch):
    monkeypatch.setattr("gwm.roi.watched.MOST_LISTED", 1)
    for name in ("gate", "yards"):
        write(f"roi/{name}.txt", "0,0,200,100")
    with pytest.raises(GwmError, match=r"decode\.roi has a file for yards, .* yard\.png has no file"):
        watched("roi")
    assert watched("roi", names=["gate.png"]).any(), "the files of other cameras do no harm"
    assert watched("roi", names=["gate.png", "yard.png", "yards/1.png"]).any(), "a late input has that name"


def test_doubts_about_several_inputs_and_options(capsys):
    write("roi/gate.txt", "0,0,200,100")
    watched("roi", "0,0,300,120")
    watched("0,0,150,150", names=["gate.png", "turned.png"])
    said = capsys.readouterr().err
    assert all(cause in said for cause in ("no file for yard.png", "leaves nothing", "several sizes"))


@pytest.mark.parametrize(("look", "cause"), [(Look(turns=2), "rotated"), (Look(Fraction(4, 3)), "stretch")])
def test_frames_that_are_not_shown_as_they_are_stored(look, cause):
    (misfit,) = misfits({"polygons": [[0, 0, 200, 0, 200, 100]]}, SIZE, look)
    assert cause in misfit.reason


@pytest.mark.parametrize("size", [SIZE, (None, None)])
def test_an_earlier_output_goes_on_with_the_edges_that_it_has_stored_of_a_labelme_region(size):
    """Earlier versions drew a rectangle with its right and bottom edge, and a file without a size on a larger image."""
    earlier = np.zeros(SIZE if all(size) else (212, 412), np.bool_)
    earlier[20:101, 50:201] = True
    region = {"size": [*earlier.shape], "counts": encode_mask(earlier).decode()}
    stored = {"roi": {"": region if all(size) else region | {"units": "pixels"}}, "ignore": {}}
    output = Dataset.open(str(Path("out").absolute()), kind="masks", values={"regions": True})
    write("out/regions.json", json.dumps(stored))

    labelme("door.json", size, a=[[50, 20], [200, 100]])
    RegionsOfInterest.given(FrameSelection(roi="door.json")).keep_in(output)
    assert json.loads(Path("out/regions.json").read_text()) == stored
    labelme("door.json", size, a=[[50, 20], [220, 100]])
    with pytest.raises(GwmError, match=r"another decode\.roi"):
        RegionsOfInterest.given(FrameSelection(roi="door.json")).keep_in(output)


def test_zones_are_named_by_labels_or_files():
    def names(spec):
        zones = Zones.read(spec, DecodeLimits(), videos := ["gate.mp4", "yard/1.mp4"])
        return [[*zones.masks(name, SIZE)] for name in videos]

    labelme("cameras/gate.json", left=[[0, 0], [200, 180]], right=[[160, 0], [320, 180]])
    labelme("others/shed.json", left=[[0, 0], [200, 180]])
    for path in ("cameras/yard/pond", "cameras/shed", "all/nest", "all/feeder"):
        write(f"{path}.txt", "0,0,200,100")
    assert names("cameras") == [["left", "right"], ["pond"]]
    Path("cameras/gate.json").rename("cameras/gaet.json")
    with pytest.raises(GwmError, match=r"a file for gaet, .* gate\.mp4 has no file"):
        names("cameras")
    assert names("all") == [["feeder", "nest"]] * 2
    assert names("0,0,.5,1;.5,0,1,1") == [["1", "2"]] * 2
    assert np.array_equal(
        Zones.read("cameras/gaet.json", DecodeLimits(), ["a"]).masks("a", SIZE)["right"], RIGHT
    )
    assert names("others") == [[], []], "the zones of a camera without footage"
