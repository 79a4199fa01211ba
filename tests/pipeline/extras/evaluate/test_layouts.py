import cv2
import numpy as np
import pytest

from gwm.common.errors import GwmError
from gwm.extras.evaluate.layouts import (
    LAYOUTS,
    dataset_mean,
    missing_sentence,
    official_positions,
    paper_positions,
    read_layout,
)
from gwm.formats.names import file_url

PICTURE = cv2.imencode(".png", np.zeros((4, 6), np.uint8))[1].tobytes()


def write_layout(root, dataset, sequences, annotated=None):
    """Empty pictures: `sequences` maps a name to its frames' stems, `annotated` to those with ground truth."""
    layout = LAYOUTS[dataset]
    for name, stems in sequences.items():
        for folder, wanted in ((layout.frames, stems), (layout.annotations, (annotated or sequences)[name])):
            for stem in wanted:
                path = root / folder / name / f"{stem}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(PICTURE)


@pytest.mark.parametrize(
    ("dataset", "frames", "annotated", "official", "paper"),
    [
        ("davis2016", "012345", "012345", [1, 2, 3, 4], [2, 3, 4]),
        ("segtrackv2", "1234", "1234", [0, 1, 2, 3], [0, 1, 2]),
        ("fbms59", "123456789", "159", [0, 4, 8], [0, 4]),
        ("images", "0ab", "0ab", [0, 1, 2], [0, 1, 2]),
    ],
)
def test_each_protocol_has_its_frames(tmp_path, dataset, frames, annotated, official, paper):
    name = "" if dataset == "images" else "v"
    write_layout(tmp_path, dataset, {name: frames}, {name: annotated})
    (sequence,) = read_layout(dataset, str(tmp_path)).sequences
    assert sequence.is_video == (dataset != "images")
    assert sequence.frame_names == tuple(frames)
    assert official_positions(dataset, sequence) == official
    assert paper_positions(dataset, sequence) == paper


def test_only_official_sequences_count_and_the_missing_ones_are_known(tmp_path):
    lengths = {name: len(set(layout.official)) for name, layout in LAYOUTS.items()}
    assert lengths == {"davis2016": 20, "segtrackv2": 14, "fbms59": 30, "images": 0}
    write_layout(tmp_path, "davis2016", {"bear": "0123"})
    truth = read_layout("davis2016", str(tmp_path))
    assert [sequence.name for sequence in truth.sequences] == ["bear"]  # one's own data, as they are
    assert truth.missing == ()
    write_layout(tmp_path, "davis2016", {"dog": ["2", "10", "1"], "cows": "0123"})
    truth = read_layout("davis2016", str(tmp_path))
    assert [sequence.name for sequence in truth.sequences] == ["cows", "dog"]
    assert truth.sequences[1].frame_names == ("1", "2", "10")
    assert missing_sentence(truth, "D") == "18 of the 20 sequences of davis2016 are not in D."


@pytest.mark.parametrize(
    ("dataset", "names"),
    [
        ("davis2016", ["cows", "pigs", "sheep"]),
        ("davis2016", ["bear", "cat", "dog"]),
        ("davis2016", sorted([*LAYOUTS["davis2016"].official, "mine"])),
        ("segtrackv2", ["frog", "toad"]),
        ("fbms59", ["golf", "tennis"]),
    ],
)
def test_a_users_sequences_all_count_even_if_one_has_an_official_name(tmp_path, dataset, names):
    write_layout(tmp_path, dataset, dict.fromkeys(names, "012"))
    truth = read_layout("auto", str(tmp_path))
    assert ([sequence.name for sequence in truth.sequences], truth.missing) == (names, ())


@pytest.mark.parametrize(("dataset", "size"), [("davis2016", 90), ("fbms59", 59)])
def test_of_a_whole_download_only_the_official_sequences_count(tmp_path, capsys, dataset, size):
    layout = LAYOUTS[dataset]
    names = {*layout.official, *layout.training, *layout.extension}
    assert len(names) == size
    write_layout(tmp_path, dataset, dict.fromkeys(names, "0"))
    assert {sequence.name for sequence in read_layout("auto", str(tmp_path)).sequences} == {*layout.official}
    assert f"leaves out {size - len(layout.official)} others, such as bear" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("dataset", "video"), [("davis2016", "v"), ("segtrackv2", "worm"), ("fbms59", "tennis"), ("images", "")]
)
def test_the_data_set_is_found_by_its_folders(tmp_path, dataset, video):
    write_layout(tmp_path, dataset, {video: "012"})
    assert read_layout("auto", str(tmp_path)).dataset == dataset


def test_masks_of_gwm_are_ground_truth_under_their_own_names(tmp_path):
    photographs = ("a.jpg", "b.jpeg", "c.png", "d.png.jpg")
    for folder, names in (
        ("images", photographs),
        ("masks", [file_url(name, "x", ".png")[2:] for name in photographs]),
    ):
        (tmp_path / folder).mkdir()
        for name in names:
            (tmp_path / folder / name).write_bytes(PICTURE)
    (group,) = read_layout("images", str(tmp_path)).sequences
    truths = [url.rsplit("/", 1)[1] for url in group.annotation_urls.values()]
    assert truths == ["a.png", "b.jpeg.png", "c.png.png", "d.png.jpg.png"]
    (tmp_path / "masks/b.png").write_bytes(PICTURE)
    with pytest.raises(GwmError, match=r"b.jpeg.png and .*b.png are both the ground truth of .*b.jpeg"):
        read_layout("images", str(tmp_path))


def test_what_does_not_fit_is_named(tmp_path):
    with pytest.raises(GwmError, match=r"no images under .*Annotations/480p"):
        read_layout("davis2016", str(tmp_path))
    with pytest.raises(GwmError, match=r"images in .*/images and their masks in .*/masks"):
        read_layout("auto", str(tmp_path))
    with pytest.raises(
        GwmError, match="dataset=davis is not known: it is one of auto, davis2016, segtrackv2"
    ):
        read_layout("davis", str(tmp_path))
    write_layout(tmp_path, "davis2016", {"dog": "0123"})
    annotation = tmp_path / "Annotations/480p/dog/2.png"
    annotation.unlink()
    with pytest.raises(GwmError, match=r"dog/2.png has no ground truth named 2"):
        read_layout("davis2016", str(tmp_path))
    annotation.write_bytes(PICTURE)
    (tmp_path / "JPEGImages/480p/dog/3.png").unlink()
    with pytest.raises(GwmError, match=r"dog/3.png has no frame .*dog/3"):
        read_layout("davis2016", str(tmp_path))
    (tmp_path / "JPEGImages/480p/dog/1.jpg").write_bytes(PICTURE)
    with pytest.raises(GwmError, match="two images of one frame"):
        read_layout("davis2016", str(tmp_path))


def test_the_mean_is_over_sequences_for_davis_and_over_frames_for_the_others():
    scores = {"a": [1.0], "b": [0.0, 0.0, 0.0], "c": []}
    assert dataset_mean(LAYOUTS["davis2016"], scores) == 0.5
    assert dataset_mean(LAYOUTS["segtrackv2"], scores) == dataset_mean(LAYOUTS["fbms59"], scores) == 0.25


def test_real_data(test_data):
    truth = read_layout("davis2016", str(test_data / "DAVIS2016"))
    assert (len(truth.sequences), len(truth.missing)) == (12, 8)
    assert sum(len(official_positions("davis2016", sequence)) for sequence in truth.sequences) == 753
    assert sum(len(paper_positions("davis2016", sequence)) for sequence in truth.sequences) == 741
    (group,) = read_layout("images", str(test_data / "ECSSD")).sequences
    assert len(group.annotation_urls) == 60
