from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest

from gwm.extras.render.video_writer import FPS, VideoWriter, copy_sound
from gwm.media.sizes import video_size

TIMES_S = {
    "one": [3.0],
    "ntsc": [number * 1001 / 30000 for number in range(10)],
    "varying": [5.0, 5.04, 5.08, 5.5, 5.52, 6.5, 6.6],
}


def pictures(count: int) -> np.ndarray:
    """Frames [T, 64, 96, 3] of a colour each with a square in another."""
    frames = np.zeros((count, 64, 96, 3), np.uint8)
    frames[:] = np.random.default_rng(0).integers(40, 200, (count, 1, 1, 3))
    frames[:, 16:48, 32:64] = (230, 40, 90)
    return frames


def write(path: Path, times_s: list[float]) -> bytes:
    with VideoWriter(str(path), 64, 96) as film:
        for time_s, picture in zip(times_s, pictures(len(times_s)), strict=True):
            film.add(time_s, picture)
    assert film.num_frames == len(times_s)
    return path.read_bytes()


@pytest.mark.parametrize("times_s", TIMES_S.values(), ids=TIMES_S.keys())
def test_frames_keep_their_times_and_their_colours(times_s: list[float], tmp_path: Path) -> None:
    written = write(tmp_path / "film.mp4", times_s)
    assert written == write(tmp_path / "again.mp4", times_s)
    assert written.find(b"moov") < written.find(b"mdat")  # it plays while it loads
    with av.open(str(tmp_path / "film.mp4")) as container:
        stream = container.streams.video[0]
        codec = stream.codec_context
        assert (codec.name, codec.pix_fmt) == ("h264", "yuv420p")  # browsers play it
        assert (codec.colorspace, codec.color_primaries, codec.color_trc, codec.color_range) == (1, 1, 1, 1)
        frames = list(container.decode(stream))
        duration_s = float(stream.duration * stream.time_base)
    found_s = np.array([frame.time for frame in frames])
    assert np.abs(found_s - (np.array(times_s) - times_s[0])).max() < 1e-5
    last_s = times_s[-1] - times_s[-2] if len(times_s) > 1 else 1 / FPS
    assert duration_s == pytest.approx(times_s[-1] - times_s[0] + last_s, abs=1e-4)
    decoded = np.stack([frame.to_ndarray(format="rgb24") for frame in frames]).astype(int)
    assert np.abs(decoded - pictures(len(times_s))).mean() < 4


@pytest.mark.parametrize(
    "rate", [Fraction(0), Fraction(1, 100_000), Fraction(1, 1000), Fraction(2**31 - 1)], ids=str
)
def test_frames_keep_their_times_whatever_rate_the_original_states(rate: Fraction, tmp_path: Path) -> None:
    times_s = [0.0, 0.5, 2.0]
    with VideoWriter(str(tmp_path / "film.mp4"), 64, 96, rate=rate) as film:
        for time_s, picture in zip(times_s, pictures(3), strict=True):
            film.add(time_s, picture)
    with av.open(str(tmp_path / "film.mp4")) as container:
        assert [frame.time for frame in container.decode(video=0)] == pytest.approx(times_s, abs=1e-4)


def fail_after(path: Path, num_frames: int) -> None:
    with VideoWriter(str(path), 64, 96) as film:
        for number, frame in enumerate(pictures(num_frames)):
            film.add(float(number), frame)
        raise RuntimeError("decoding")


@pytest.mark.parametrize("num_frames", [0, 5])
def test_an_error_while_frames_come_is_raised_as_it_is(num_frames: int, tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match=r"^decoding$"):
        fail_after(tmp_path / "film.mp4", num_frames)


RATE = 16000


def write_clap(path: Path, codec: str = "aac") -> None:
    """A second of a video that starts late, with a flash and a click at half of it."""
    click = np.zeros((1, RATE), np.float32)
    click[0, RATE // 2 : RATE // 2 + 800] = 0.8 * np.sin(np.arange(800))
    with av.open(str(path), "w") as container:
        video, sound = container.add_stream("libx264", rate=25), container.add_stream(codec, rate=RATE)
        video.width, video.height, sound.layout = 64, 48, "mono"
        for number in range(25):
            picture = np.full((48, 64, 3), 255 if number == 12 else 0, np.uint8)
            frame = av.VideoFrame.from_ndarray(picture, format="rgb24")
            frame.pts, frame.time_base = number + 50, Fraction(1, 25)
            container.mux(video.encode(frame))
        container.mux(video.encode())
        samples = av.AudioFrame.from_ndarray(click, format="fltp", layout="mono")
        samples.sample_rate, samples.pts, samples.time_base = RATE, 2 * RATE, Fraction(1, RATE)
        resampler = av.AudioResampler(sound.format, "mono", RATE, sound.codec_context.frame_size or None)
        for some in (*resampler.resample(samples), *resampler.resample(None)):
            container.mux(sound.encode(some))
        container.mux(sound.encode())


@pytest.mark.parametrize("began_s", [2.0, 2.2])
@pytest.mark.parametrize("name", ["clap.mp4", "clap.ts", "clap.mkv", "pcm.mov"])
def test_sound_is_copied_or_encoded_and_stays_with_the_pictures(
    name: str, began_s: float, tmp_path: Path
) -> None:
    write_clap(tmp_path / name, "pcm_s16le" if name == "pcm.mov" else "aac")
    write(tmp_path / "silent.mp4", [began_s, began_s + 0.04])
    film = tmp_path / "film.mp4"
    assert copy_sound(str(tmp_path / name), began_s, str(tmp_path / "silent.mp4"), str(film))
    with av.open(str(film)) as container:
        assert [(stream.type, stream.codec_context.name) for stream in container.streams] == [
            ("video", "h264"),
            ("audio", "aac"),
        ]
        assert len([*container.decode(video=0)]) == 2
        container.seek(0)
        heard = [(frame.time, np.abs(frame.to_ndarray()[0])) for frame in container.decode(audio=0)]
    loud_s = [time_s + (found > 0.2).argmax() / RATE for time_s, found in heard if (found > 0.2).any()]
    assert loud_s[0] == pytest.approx(2.5 - began_s, abs=0.02)


def test_a_film_has_even_sides_and_is_no_larger_than_players_take() -> None:
    sizes = {(2160, 3840): (2160, 3840), (4320, 7680): (2304, 4096), (481, 855): (480, 856), (1, 1): (2, 2)}
    assert {size: video_size(*size) for size in sizes} == sizes
