import json
import math

import cv2
import numpy as np
import pytest
import torch

from gwm.config import EvaluateConfig
from gwm.extras.evaluate.metrics import jaccard, mask_scores
from gwm.extras.evaluate.score_model import protocol_scores
from gwm_model import choose_foreground, merge_regions
from gwm_model.config import RefineConfig
from tests.helpers.scoring_stage import score


def write(path, image):
    path.parent.mkdir(parents=True, exist_ok=True)
    cv2.imwrite(str(path), image)


def moving_box(number, shape=(48, 64)):
    mask = np.zeros(shape, np.uint8)
    mask[10:30, 5 + 3 * number : 25 + 3 * number] = 255
    return mask


def davis(root, frames=6):
    for number in range(frames):
        mask = moving_box(number)
        write(root / f"Annotations/480p/v/{number:05d}.png", mask)
        write(root / f"JPEGImages/480p/v/{number:05d}.png", np.stack([mask, 255 - mask, mask // 2], -1))
    return str(root)


def column(scored, name):
    """One score of every frame."""
    return [scores[name] for scores in scored.scores]


@pytest.mark.parametrize(("step", "num_resized"), [(1, 0), (2, 4)])
def test_given_masks_are_scored_frame_by_frame(tmp_path, step, num_resized):
    """Each one frame late, as 0 and 1; those of another size are resized and counted."""
    data = davis(tmp_path / "data")
    for number in range(6):
        write(tmp_path / f"masks/v/{number:05d}.png", moving_box(number + 1)[::step, ::step] // 255)
    config = EvaluateConfig(dataset="davis2016", data=data, masks=str(tmp_path / "masks"), output="out")
    scored = score(config)
    assert column(scored, "j") == pytest.approx([17 / 23] * 4, abs=0.0 if step == 1 else 0.1)
    assert scored.frames.frame_index == [1, 2, 3, 4]
    assert scored.num_resized == num_resized


def disc(scale):
    """A disc in an image of 40 x 60 times the scale: whether the centres of the pixels lie in it."""
    y, x = (np.indices((40 * scale, 60 * scale)) + 0.5) / scale
    return ((y - 17) ** 2 + (x - 31) ** 2 < 8**2) * np.uint8(255)


def test_a_larger_mask_is_seen_at_the_centres_of_the_truths_pixels(tmp_path):
    write(tmp_path / "images/a.png", np.zeros((40, 60, 3), np.uint8))
    write(tmp_path / "masks/a.png", disc(1))
    write(tmp_path / "found/a.png", disc(3))
    masks = str(tmp_path / "found")
    scored = score(EvaluateConfig(dataset="images", data=str(tmp_path), masks=masks, output="out"))
    assert column(scored, "j") == [1.0]


def test_single_images_have_the_scores_of_their_benchmarks(tmp_path):
    """Grey predictions are probabilities, binary ones have one F_beta at all thresholds."""
    for number in range(4):
        truth = moving_box(number)
        write(tmp_path / f"images/i{number}.png", np.zeros((48, 64, 3), np.uint8))
        write(tmp_path / f"masks/i{number}.png", truth)
        soft = cv2.GaussianBlur(np.roll(truth, 4, axis=1), (0, 0), 4) // 2  # nowhere above one half
        write(tmp_path / f"found/i{number}.png", soft if number % 2 else np.roll(truth, 4, axis=1))
    masks = str(tmp_path / "found")
    scored = score(EvaluateConfig(dataset="images", data=str(tmp_path), masks=masks, output="out"))
    assert column(scored, "j") == pytest.approx([2 / 3, 0.0] * 2)
    assert column(scored, "accuracy") == pytest.approx([1 - 160 / 3072, 1 - 400 / 3072] * 2)
    assert column(scored, "f_beta") == pytest.approx([0.8, 0.0] * 2)
    for number, curve in enumerate(column(scored, "f_beta_curve")):
        assert len(curve) == 254
        if number % 2:
            assert curve[40] > 0.7
            assert (curve[127:] == 0).all()
        else:
            assert curve == pytest.approx(0.8)


def box(left, right, shape=(8, 12)):
    mask = np.zeros(shape, bool)
    mask[2:6, left:right] = True
    return mask


def regions_of(*masks):
    inside = torch.from_numpy(np.stack(masks)).float()
    return torch.cat([1 - inside.sum(0, keepdim=True), inside])


def test_each_protocol_chooses_as_it_says():
    """Region 1 is the object's left half, region 2 its right half, region 3 something else; 0 the rest."""
    regions = regions_of(box(1, 4), box(4, 7), box(9, 11))
    truth = box(1, 7)
    with_other = torch.tensor([1, 0, 0, 0])
    scores = protocol_scores(mask_scores(regions[1].numpy(), truth), regions, with_other, truth)
    assert scores["j_label_free"] == pytest.approx(0.5)
    assert scores["j_paper"] == pytest.approx(24 / 32)  # the better side of the frame's own cut
    assert scores["j_oracle"] == 1.0


@pytest.mark.parametrize("regions", [2, 3, 5, 6])
def test_the_oracle_is_the_best_of_all_unions_of_regions(regions):
    generator = np.random.default_rng(regions)
    owner = generator.integers(0, regions, (8, 12))
    truth = generator.random((8, 12)) > 0.5
    soft = torch.from_numpy(np.stack([owner == number for number in range(regions)])).float()
    unions = [[n for n in range(regions) if code >> n & 1] for code in range(1, 2**regions - 1)]
    best = max(jaccard(np.isin(owner, union), truth) for union in unions)
    labels = torch.zeros(regions, dtype=torch.int64)
    labels[1:] = 1
    scores = protocol_scores({}, soft, labels, truth)
    assert scores["j_oracle"] == pytest.approx(best)
    assert scores["j_oracle"] >= scores["j_paper"]


def test_convention_two_empty_masks_are_1_officially_and_0_in_the_paper():
    regions = torch.full((2, 8, 12), 0.5)  # no side is above one half
    labels = torch.tensor([0, 1])
    empty = np.zeros((8, 12), bool)
    scores = protocol_scores(mask_scores(regions[1].numpy(), empty), regions, labels, empty)
    assert scores == {"j_label_free": 1.0, "f_label_free": 1.0, "j_paper": 0.0, "j_oracle": 0.0}


def test_a_model_is_scored_under_every_protocol_in_one_pass(tmp_path, tiny_model):
    config = EvaluateConfig(
        dataset="davis2016", data=davis(tmp_path / "data", 9), model=tiny_model, output="out", batch_size=2
    )
    scored = score(config)
    assert scored.frames.frame_index == list(range(1, 8))
    label_free, paper, oracle = (column(scored, f"j_{name}") for name in ("label_free", "paper", "oracle"))
    assert not any(map(math.isnan, label_free))
    assert [*map(math.isnan, paper)] == [*map(math.isnan, oracle)] == [True] + [False] * 6
    assert all(o >= p for o, p in zip(oracle[1:], paper[1:], strict=True))


@pytest.mark.parametrize("method", ["none", "guided_filter", "crf"])
def test_evaluating_a_model_is_segmenting_and_evaluating_the_masks(
    tmp_path, tiny_model, segment_stages, method
):
    """The label-free protocol is what gwm segment does: the same anchors, the same masks, the same scores."""
    if method == "crf":
        pytest.importorskip("pydensecrf", reason="the extra crf is not installed")
    data, refine = davis(tmp_path / "data", 11), RefineConfig(method=method)
    segmented = segment_stages.config(images=f"{data}/JPEGImages/480p", anchor_frames=5, refine=refine)
    segment_stages.run(segmented)
    (tmp_path / "masks" / "dataset.json").write_text(json.dumps({"kind": "masks", "config": {}}))
    common = {"dataset": "davis2016", "data": data, "output": "out"}
    by_masks = score(EvaluateConfig(masks=str(tmp_path / "masks"), **common))
    by_model = score(EvaluateConfig(model=tiny_model, anchor_frames=5, refine=refine, **common))
    assert by_masks.frames.frame_index == by_model.frames.frame_index
    for name in ("j", "f"):
        expected = pytest.approx(column(by_model, f"{name}_label_free"), abs=2e-3)
        assert column(by_masks, name) == expected
    qualities = {frame: mask.quality for (_, frame), mask in segment_stages.masks(segmented).items()}
    found = [place.quality for place in by_masks.frames.masks]
    assert found == [qualities[frame] for frame in by_masks.frames.frame_index]


def test_single_images_decide_for_themselves(tmp_path, tiny_model):
    generator = np.random.default_rng(0)
    for number in range(5):
        picture = cv2.GaussianBlur(generator.integers(0, 255, (40, 50, 3), np.uint8), (9, 9), 4)
        write(tmp_path / f"images/i{number}.png", picture)
        write(tmp_path / f"masks/i{number}.png", moving_box(number)[:40, :50])
    together, alone = (
        score(
            EvaluateConfig(
                dataset="images", data=str(tmp_path), model=tiny_model, output="out", batch_size=size
            )
        )
        for size in (5, 1)
    )
    for name in ("j_label_free", "accuracy_label_free"):
        assert column(together, name) == pytest.approx(column(alone, name), abs=2e-3)
    assert len(column(together, "j_paper")) == 5
    for scores in together.scores:
        at_half = pytest.approx(scores["f_beta_label_free"], abs=0.02)
        assert scores["f_beta_curve_label_free"][126] == at_half  # above 127/255


def test_the_paper_uses_the_frames_own_cut_and_label_free_the_videos(tmp_path, tiny_model):
    """With K = 3 the frames' cuts may differ; the video's is one. Both are recomputed here by hand."""
    from gwm_model import load_segmenter

    config = EvaluateConfig(
        dataset="davis2016",
        data=davis(tmp_path / "data", 9),
        model=tiny_model,
        output="out",
        precision="float32",
        refine=RefineConfig(method="none"),
    )
    scored = score(config)
    segmenter = load_segmenter(tiny_model)
    frames = []
    for number in range(9):
        image = cv2.imread(str(tmp_path / f"data/JPEGImages/480p/v/{number:05d}.png"))[..., ::-1]
        frames.append(torch.from_numpy(image.transpose(2, 0, 1) / np.float32(255)))
    small = torch.nn.functional.interpolate(torch.stack(frames), (32, 48), mode="bicubic", antialias=True)
    with torch.inference_mode():
        logits, features = segmenter.segment(small.clamp(0, 1))
    masks = logits.softmax(1)
    video = torch.zeros(9, dtype=torch.int64)
    labels = merge_regions(masks, features, video)
    object_is = choose_foreground(masks, labels, video)
    at_truth = torch.nn.functional.interpolate(masks, (48, 64), mode="bilinear", align_corners=False)
    expected = [
        jaccard((at_truth[t, labels[t] == object_is[t]].sum(0) > 0.5).numpy(), moving_box(t) > 0)
        for t in range(1, 8)
    ]
    assert column(scored, "j_label_free") == pytest.approx(expected, abs=2e-3)
    own = merge_regions(masks, features)
    best = [
        max(
            jaccard((at_truth[t, own[t] == side].sum(0) > 0.5).numpy(), moving_box(t) > 0, both_empty=0.0)
            for side in (0, 1)
        )
        for t in range(2, 8)
    ]
    assert column(scored, "j_paper")[1:] == pytest.approx(best, abs=2e-3)
