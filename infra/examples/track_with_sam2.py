"""Tracks the objects of my.mp4 with SAM 2, from the prompts of `gwm export masks prompts.jsonl`.

SAM 2 tracks an object from a prompt in a single frame, so this script chooses the frame in which the object is largest.
Several objects need masks of `write_objects=true`, in which each keeps its ID.
It needs SAM 2 from December 2024 or later, and was run against a stand-in only.
"""

import json
from pathlib import Path

import torch
from sam2.sam2_video_predictor import SAM2VideoPredictor

VIDEO = "my.mp4"
NO_TRACK = 0

prompts = [json.loads(line) for line in Path("prompts.jsonl").read_text().splitlines()]
prompts = [prompt for prompt in prompts if prompt["source"] == VIDEO and prompt["object_id"] != NO_TRACK]
prompts.sort(key=lambda prompt: prompt["area_px"])
largest = {prompt["object_id"]: prompt for prompt in prompts}  # the last one of each object stays

predictor = SAM2VideoPredictor.from_pretrained("facebook/sam2.1-hiera-large")
masks = {}
with torch.inference_mode(), torch.autocast("cuda", dtype=torch.bfloat16):
    state = predictor.init_state(VIDEO, offload_video_to_cpu=True)
    for object_id, prompt in largest.items():
        predictor.add_new_points_or_box(
            state, prompt["frame_index"], object_id, prompt["points"], prompt["labels"], box=prompt["box"]
        )
    for reverse in (False, True):  # to the end, and back to the start
        for frame, _object_ids, logits in predictor.propagate_in_video(state, reverse=reverse):
            masks[frame] = (logits[:, 0] > 0).cpu()  # [objects, H, W], ordered as the IDs
