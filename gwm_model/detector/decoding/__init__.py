"""Turns the output of the instance head into objects: first boxes, then their masks, then one list for the image.

Each step was switched off in turn, on the stored outputs of twelve models, some of them from shortened trainings. A
step stays if it changes some set by more than a point of AP50, or prevents a known fault. The largest changes are on
tiny objects. The part `decoding` of infra/benchmarks/objects.py repeats the rows that `DecodingSettings` can switch
off.

    without                                                   largest loss      largest gain
    the mask level that follows an object's peak objectness   21.4, thermal     12.7, sperm
    the lower score of boxes with little support              15.9, football    0.8
    masks that follow the image's edges                       11.3, droplets    0.8
    mask levels by size                                       10.9, sperm       0.5
    the level of tiny objects                                 3.3, football     0.3
    a box's likeness to the trained objects                   9.5, thermal      0.2
    a view's likeness to them                                 0.0               0.0
    the low weight of the whole image beside tiles            6.3, droplets     none
    the removal of duplicates                                 4.9, motorway     0.5
    other values for heads with SAM's labels                  4.0, pigs         none
    scores in the competition for pixels                      4.3, COCO         2.2, sperm
    the average of agreeing votes                             6.1, football     11.5, droplets
    margins by size                                           1.8, football     2.3, droplets
    placing large objects first                               1.3, motorway     0.8
    the removal of specks and pinholes                        0.4               2.8, cattle

A box's likeness prevents objects in unrelated images, as a view's does for heads with SAM's labels. Placing large
objects first keeps tiles from cutting them into parts, and removing specks prevents ragged masks.
"""
