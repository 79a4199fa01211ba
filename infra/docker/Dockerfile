# syntax=docker/dockerfile:1
# gwm with Ray, for CPUs or for NVIDIA GPUs:
#   docker build --file infra/docker/Dockerfile --target cpu --tag gwm:0.4.0-cpu .
#   docker build --file infra/docker/Dockerfile --target gpu --tag gwm:0.4.0-gpu .
# torch's wheels bring CUDA along, so both start from the same small image; a GPU machine needs NVIDIA's container runtime,
# and a driver for CUDA 13 (580 or newer).
# Both hold the pretrained weights (DINOv2, SAM 2, MobileNetV3 and RAFT), so a cluster needs no access to the Hugging Face hub. To leave
# them out, for example because of their licences (infra/guides/installing.md), add --build-arg WEIGHTS=false.

ARG PYTHON=3.11.14-slim-bookworm

FROM python:${PYTHON} AS base
# wget and procps: what KubeRay's probes and the health check call. libgomp1: OpenMP, for OpenCV and torch.
# rsync and ssh: `ray up` copies files into the container, and from there the head reaches its workers.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libgomp1 openssh-client procps rsync wget \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 1000 --create-home ray \
    && echo 'PATH=/opt/gwm/bin:$PATH' > /etc/profile.d/gwm.sh # login shells, as of `ray up`, begin with a PATH of their own
ENV PATH=/opt/gwm/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    HF_HUB_DISABLE_TELEMETRY=1 \
    MLFLOW_DISABLE_TELEMETRY=true \
    ORT_DISABLE_TELEMETRY=1 \
    RAY_USAGE_STATS_ENABLED=0

# Dependencies change seldom: a layer of their own, from pyproject.toml's list in the tested versions.
FROM base AS dependencies
WORKDIR /build
RUN python -m venv /opt/gwm
COPY pyproject.toml infra/constraints.txt ./
# For other buckets than S3: --build-arg EXTRAS="gcs azure"
ARG EXTRAS=""
RUN python -c "import sys, tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; print(*project['dependencies'], *(each for extra in sys.argv[1:] for each in project['optional-dependencies'][extra]), sep='\n')" ${EXTRAS} \
    > requirements.txt

FROM dependencies AS cpu-dependencies
ARG TORCH_CPU=https://download.pytorch.org/whl/cpu
# PyTorch's index lacks the tested versions of torch's own dependencies, so the next step takes them from PyPI.
RUN pip install --no-cache-dir --no-deps --constraint constraints.txt --index-url ${TORCH_CPU} torch torchvision
RUN pip install --no-cache-dir --constraint constraints.txt --requirement requirements.txt

FROM dependencies AS gpu-dependencies
RUN pip install --no-cache-dir --constraint constraints.txt torch torchvision
RUN pip install --no-cache-dir --constraint constraints.txt --requirement requirements.txt

# gwm itself: the last and smallest layers.
FROM dependencies AS wheel
COPY README.md LICENSE NOTICE ./
COPY conf ./conf
COPY gwm_model ./gwm_model
COPY pipeline ./pipeline
RUN pip wheel --no-cache-dir --no-deps --wheel-dir /wheels .

FROM base AS runtime
WORKDIR /home/ray
# The caches of the weights. A volume may take their place; other weights are downloaded into them.
ENV HF_HOME=/opt/weights/huggingface \
    TORCH_HOME=/opt/weights/torch
RUN install --directory --owner ray --group ray /opt/weights
# compose.yaml mounts MLflow's volume here. A new volume belongs to the owner of this folder, and without it to root.
RUN install --directory --owner ray --group ray /home/ray/mlflow
# Where a Ray node runs in the container, it must be well; a container of one command has none.
HEALTHCHECK --interval=30s --timeout=5s --start-period=60s \
    CMD ! pgrep -x raylet > /dev/null || wget -qO /dev/null http://127.0.0.1:52365/api/local_raylet_healthz
CMD ["gwm", "--help"]

FROM runtime AS cpu
COPY --from=cpu-dependencies /opt/gwm /opt/gwm
RUN --mount=from=wheel,source=/wheels,target=/wheels pip install --no-cache-dir --no-deps /wheels/*.whl
USER ray
ARG WEIGHTS=true
RUN if [ "${WEIGHTS}" = true ]; then python -m gwm_model.download; fi

FROM runtime AS gpu
# Triton compiles its launchers, so `torch.compile` in a user's own network needs a C compiler.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
# NVIDIA's runtime mounts the driver's libraries for these capabilities; GKE mounts them, and nvidia-smi, in /usr/local/nvidia.
# `video` lets a user's own stages decode with NVDEC and with nvJPEG's hardware.
# NVIDIA_VISIBLE_DEVICES is left to whoever starts the container: `all` would give a pod the GPUs of others.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility,video \
    LD_LIBRARY_PATH=/usr/local/nvidia/lib64 \
    PATH=$PATH:/usr/local/nvidia/bin
COPY --from=gpu-dependencies /opt/gwm /opt/gwm
RUN --mount=from=wheel,source=/wheels,target=/wheels pip install --no-cache-dir --no-deps /wheels/*.whl
USER ray
ARG WEIGHTS=true
RUN if [ "${WEIGHTS}" = true ]; then python -m gwm_model.download; fi
