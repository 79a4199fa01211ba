"""The validation set of an export shares no recording with its training set, and stays when the output grows."""

from collections.abc import Iterable

from gwm.extras.export.validation_split import ExportedImage, split_images


def photographs(names: Iterable[object]) -> list[ExportedImage]:
    return [ExportedImage(f"{name}.jpg", None, f"{name}.jpg", str(name).encode()) for name in names]


def frames(*videos: str, count: int = 3) -> list[ExportedImage]:
    return [ExportedImage(video, at, f"{video}/{at}", None) for video in videos for at in range(count)]


def test_a_fifth_is_held_out_and_no_image_changes_its_set_when_more_come() -> None:
    before, after = (split_images(photographs(range(count)), {}) for count in (100, 1000))
    assert 170 < len(after["val"]) < 230
    assert all({*before[split]} < {*after[split]} for split in ("train", "val"))


def test_any_two_recordings_fill_both_sets() -> None:
    for first in range(60):
        splits = split_images(photographs([first, first + 1]), {})
        assert len(splits["train"]) == len(splits["val"]) == 1


def test_the_frames_clips_resolutions_and_copies_of_a_recording_stay_together() -> None:
    images = photographs(range(30))
    images += [image._replace(source=f"copy-{image.source}", path=f"copy-{image.path}") for image in images]
    contents = {}
    for number in range(30, 60):
        images += frames(f"{number}.mp4", f"{number}_720p.mp4", f"{number}.mp4/0-2.mp4", f"copy-{number}.mp4")
        contents |= dict.fromkeys((f"{number}.mp4", f"copy-{number}.mp4"), number)
    splits = split_images(images, contents)
    train, val = ({path.removeprefix("copy-")[:2] for path in splits[split]} for split in ("train", "val"))
    assert len(train) + len(val) == len(train | val) == 60


def test_a_single_video_holds_out_its_end_and_a_single_image_nothing() -> None:
    assert split_images(frames("a.mp4", count=10), {})["val"] == ["a.mp4/8", "a.mp4/9"]
    assert split_images(photographs(["a"]), {}) == {"train": ["a.jpg"]}
