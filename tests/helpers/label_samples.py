"""A small label file of each format, with every kind of shape, for tests that damage it."""

from gwm.labels.truth.files import read_label_file, read_yolo_file
from gwm.labels.truth.objects import cropped_objects
from tests.helpers.annotated_images import PATCH

SIZE = 96, 128
TRIANGLE = [[10, 10], [40, 10], [40, 30]]
COCO = {
    "images": [{"id": 7, "file_name": "a.png", "height": 96, "width": 128}],
    "categories": [{"id": 1, "name": "pig"}],
    "annotations": [
        {
            "id": 11,
            "image_id": 7,
            "category_id": 1,
            "bbox": [1, 2, 30, 20],
            "segmentation": [[1, 2, 31, 2, 31, 22]],
        },
        {"id": 12, "image_id": 7, "segmentation": {"size": [96, 128], "counts": [100, 20, 12168]}},
        {"id": 13, "image_id": 7, "iscrowd": 1, "segmentation": {"size": [96, 128], "counts": "X6d0Ti;"}},
    ],
}
COCO_BOXES = COCO | {"annotations": [{"image_id": 7, "bbox": [9, 9, 30, 20], "attributes": {"rotation": 30}}]}
LABELME = {
    "imagePath": "a.png",
    "imageHeight": 96,
    "imageWidth": 128,
    "shapes": [
        {"label": "pig", "group_id": 1, "shape_type": "polygon", "points": TRIANGLE},
        {"label": "pig", "shape_type": "rectangle", "points": TRIANGLE[::2]},
        {"label": "pig", "shape_type": "circle", "points": TRIANGLE[1:]},
        {"label": "pig", "shape_type": "line", "points": TRIANGLE[1:]},
        {"label": "pig", "shape_type": "mask", "points": [[16, 8], [71, 47]], "mask": PATCH},
    ],
}
VOC = (
    "<annotation><filename>a.png</filename><size><height>96</height><width>128</width></size>"
    "<object><name>pig</name><bndbox><xmin>1</xmin><ymin>2</ymin><xmax>30</xmax><ymax>20</ymax></bndbox>"
    "<attributes><attribute><name>rotation</name><value>30</value></attribute></attributes></object>"
    "<object><name>pig</name><polygon><x1>1</x1><y1>2</y1><x2>30</x2><y2>2</y2><x3>30</x3><y3>20</y3></polygon>"
    "</object></annotation>"
)
YOLO = "0 0.1 0.1 0.5 0.1 0.5 0.5"


def read_objects(url: str) -> None:
    if url.endswith(".txt"):
        read_yolo_file(url, {}, has_keypoints=False)
        return
    for image in read_label_file(url).images:
        cropped_objects(image, SIZE)
