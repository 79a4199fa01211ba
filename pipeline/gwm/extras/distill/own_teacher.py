"""Trains the teacher of a distillation that has only videos, as `gwm prepare` and `gwm train` would."""

from gwm.commands.prepare import prepare
from gwm.commands.train import train
from gwm.common.console import inform
from gwm.config import EstimateFlowConfig, PrepareConfig, TrainConfig
from gwm.engine.resources import flow_network, torch_device
from gwm.extras.distill.plan import DistillPlan
from gwm.formats import ownership
from gwm.formats.flow_reader import steps_for
from gwm.formats.record import read_record
from gwm.io import storage

FLOW_FRAMES_PER_PLACE = 1.5
"""The teacher learns from so many frames for each image that it then labels."""
STEPS = (
    "gwm: without model= or examples=, the command takes four steps. It computes the optical flow of some frames, "
    "trains a teacher on it, corrects the teacher's labels by what moves, and trains the detector on these. That takes "
    "10 to 25 minutes on one CPU core. If it is interrupted, run it again."
)


def train_own_teacher(plan: DistillPlan) -> None:
    """Writes the teacher into the output, going on where an earlier run has stopped."""
    inform(STEPS)
    if storage.exists(storage.join(plan.teacher_url, "summary.json")):
        return
    config = plan.config
    flow_url = plan.work_url("flow")
    num_frames = round(FLOW_FRAMES_PER_PLACE * config.max_frames)
    if read_record(plan.teacher_url) is None:
        on_gpu = torch_device(config.placement.segment_images) == "cuda"
        flow = PrepareConfig(
            videos=config.images,
            output=ownership.mark_nested(flow_url),
            estimate_flow=EstimateFlowConfig(estimator=flow_network(on_gpu)),
            max_frames=num_frames,
        )
        prepare(plan.teacher_options().applied_to(flow))
    # A brief try of the command does not wait for a whole teacher.
    is_brief = config.num_steps < steps_for(num_frames, is_residual=True, batch_size=config.batch_size)
    training = TrainConfig(
        flow=flow_url,
        output=ownership.mark_nested(plan.teacher_url),
        num_steps=config.num_steps if is_brief else 0,
        num_workers=config.num_workers,
        batch_size=config.batch_size,
        seed=config.seed,
    )
    train(plan.teacher_options().applied_to(training))
