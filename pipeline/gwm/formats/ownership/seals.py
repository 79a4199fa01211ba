"""Seals a PNG with a checksum of its path and its bytes, because a receipt would double a large job's requests.

Saving the file with any other program breaks the seal, whether or not that program keeps the text chunk.
"""

import hashlib

from gwm.media.pictures import PNG_HEADER_BYTES, text_chunk, with_chunks

KEYWORD = "gwm checksum"
CHUNK_FRAME_BYTES = 12
"""What a PNG chunk has besides its data: its length, its type and a CRC."""


def sealed(png: bytes, path: str) -> bytes:
    """Returns a PNG with a seal as its first chunk after the header. `path` is relative to the output."""
    checksum = hashlib.sha256(path.encode(errors="surrogateescape") + png).hexdigest()[:32]
    return with_chunks(png, [text_chunk(KEYWORD, checksum)])


def is_sealed(content: bytes, path: str) -> bool:
    """Whether a file is exactly what `sealed` returned for this path."""
    data_bytes = int.from_bytes(content[PNG_HEADER_BYTES : PNG_HEADER_BYTES + 4])
    chunk_end = PNG_HEADER_BYTES + CHUNK_FRAME_BYTES + data_bytes
    return sealed(content[:PNG_HEADER_BYTES] + content[chunk_end:], path) == content
