"""Text as users save it gives the text of a clean file, and other code pages are not guessed."""

import io

import pytest

from gwm.common.text import UNREADABLE, open_text, text_of, why_unreadable

TEXT = "Größe;informação\n“Zürich” \N{EN DASH} 5 €\nœuf à Šibenik\n"
SAVED = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", SAVED)
def test_a_saved_text_is_the_clean_one(encoding: str, newline: str) -> None:
    long_text = TEXT * 1000  # lines are decoded in blocks, which end within characters
    content = long_text.replace("\n", newline).encode(encoding)
    assert text_of(content) == "".join(open_text(io.BytesIO(content))) == long_text


@pytest.mark.parametrize(
    ("word", "encoding"),
    [
        ("Wrocław", "cp1250"),
        ("Zürich", "cp1252"),
        ("кошка", "cp1251"),
        ("ネコ", "shift_jis"),
        ("猫咪", "gbk"),
        ("γάτα", "cp1253"),
        ("grün", "cp850"),
    ],
)
def test_another_code_page_is_named_with_its_line(word: str, encoding: str) -> None:
    reason = why_unreadable(text_of(f"dog\n{word}\n".encode(encoding)))
    assert reason == "line 2 is not Unicode; save the file as UTF-8"


def test_half_a_character_of_utf_16_is_unreadable() -> None:
    assert text_of("dog".encode("utf-16")[:-1]) == f"do{UNREADABLE}"
