"""The limits of size, nesting and count that inputs have. Past one, an input is refused with a message that names it.

The table in guides/results.md states each constant, in this order, and a test compares the two. The limits
that users can change are options, such as `decode.max_bytes`.
"""

KIB, MIB, GIB = 2**10, 2**20, 2**30

# Videos and images

MAX_VIDEO_FRAMES = 10_000_000
"""The most frames of a video, which are nearly four days at 30 a second. A job keeps a record of each in memory."""
MAX_VIDEO_ASPECT = 32
"""The largest ratio of a video's longer side to its shorter one."""

# Folders, patterns and archives

MAX_FOLDER_DEPTH = 200
"""The most folders in an input's path, with those inside its archive."""
MAX_BRACES = 100
"""The most pairs of braces in a pattern."""
MAX_BRACE_NAMES = 1_000_000
"""The most names to which the braces of a pattern expand."""
MAX_SIDECAR_BYTES = 1 * MIB
"""The largest sidecar file in an archive, such as an image's JSON, that is read for `keep_columns`."""
MAX_PARQUET_PICTURES = 2_000_000
"""The most rows of a Parquet file that holds images or videos. Listing that many takes over a gigabyte."""

# Lists

MAX_ROW_CHARACTERS = 2**24
"""The longest row of a list."""
MAX_LIST_COLUMNS = 10_000
"""The most columns of a list."""
MAX_ENTRY_CHARACTERS = 2**14
"""The longest path or URL in a list. A signed URL has a few thousand characters."""
MAX_ROW_DEPTH = 100
"""The deepest nesting in a row of a JSONL list."""
MAX_ROW_CLIPS = 100_000
"""The most clips in one row of a list."""

# Configs

MAX_CONFIG_BYTES = 256 * KIB
"""The largest YAML file of options, also with its aliases written out. Parsing that much takes up to a few seconds."""
MAX_CONFIG_DEPTH = 20
"""The deepest nesting of a config's sections and lists."""

# Labels, predictions and regions

MAX_EXAMPLES = 200
"""The most example masks. More would take gigabytes and barely improve a linear probe."""
MAX_CLASSES = 200
"""The most classes that a model tells apart."""
MAX_JSON_LABELS_BYTES = 2 * GIB
"""The largest COCO or LabelMe file. COCO's own training annotations have 450 MB, and those of LVIS 1.1 GB."""
MAX_TEXT_LABELS_BYTES = 64 * MIB
"""The largest file of YOLO labels, Pascal VOC's XML, a dataset's list of images or classes, or polygons as text."""
MAX_DATA_YAML_BYTES = 1 * MIB
"""The largest description of a YOLO dataset."""
MAX_OBJECTS_PER_IMAGE = 50_000
"""The most labelled objects in one image. The densest crowds of public datasets have 20,000."""
MAX_CORNERS = 50_000
"""The most corners of a labelled polygon, and of all polygons of a region that is given as text."""
MAX_COORDINATE_PX = 1_000_000
"""The farthest coordinate in a label file. No image reaches it."""
MAX_REGION_OUTLINE_PX = 5_000_000
"""The longest outline of a region's polygons in a frame. pycocotools takes 80 bytes to draw each of its pixels."""
MAX_MOT_FILE_BYTES = 256 * MIB
"""The largest file of tracks, which has about six million boxes."""
MAX_BOXES_PER_FRAME = 5_000
"""The most boxes in one frame of a file of tracks. Each true one is compared with each predicted one."""
MAX_ZIPPED_MASK_BYTES = 64 * MIB
"""The largest predicted mask in a zip file, once it is unpacked."""

# Models

MAX_MODEL_DESCRIPTION_BYTES = 16 * MIB
"""The largest segmenter.json."""
MAX_MODEL_SIDE_PX = 4096
"""The largest height or width of a segmenter's input. The default is 252 x 448."""
MAX_MODEL_LAYERS = 100
"""The most layers of a segmenter's decoder, and the most blocks of its backbone."""

# Requests to servers

MAX_FORM_PARTS = 16
"""The most parts of a form that is sent to `gwm serve`."""
MAX_REVIEW_REQUEST_BYTES = 8 * MIB
"""The largest request to `gwm review`."""
MAX_REVIEW_CLICKS = 256
"""The most clicks on one object in `gwm review`."""


def size_in_words(num_bytes: int) -> str:
    """Returns a limit in bytes as messages and the manual state it, such as `64 MiB`."""
    for unit, name in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if num_bytes % unit == 0:
            return f"{num_bytes // unit} {name}"
    return f"{num_bytes:,} bytes"
