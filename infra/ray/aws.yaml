# A Ray cluster on AWS machines that grows and shrinks: ray up infra/ray/aws.yaml, ray down infra/ray/aws.yaml.
# Replace ACCOUNT, REGION and AMI. The image is one of infra/docker, pushed to your own registry.
# Create two instance profiles, so that no key is on any machine. The role of `gwm-worker` may only read the registry
# (AmazonEC2ContainerRegistryReadOnly), and read and write the bucket. That of `gwm`, for the head, may do the same; as the
# head starts the workers, it may also use EC2 (AmazonEC2FullAccess) and pass on their role (iam:PassRole).
# `ray get-auth-token --generate` makes the token.
cluster_name: gwm
max_workers: 16
idle_timeout_minutes: 5

provider:
  type: aws
  region: REGION
  use_internal_ips: true  # machines without public addresses; reach them through a VPN or a bastion
  cache_stopped_nodes: false

auth:
  ssh_user: ubuntu

docker:
  container_name: gwm
  pull_before_run: true
  run_options: ["--shm-size=8g", "--ulimit=nofile=65536:65536"]
  head_image: ACCOUNT.dkr.ecr.REGION.amazonaws.com/gwm:0.4.0-cpu
  worker_image: ACCOUNT.dkr.ecr.REGION.amazonaws.com/gwm:0.4.0-gpu

# The image has all that Ray would install.
setup_commands: []
head_setup_commands: []
worker_setup_commands: []
initialization_commands:
  - >-
    aws ecr get-login-password --region REGION |
    docker login --username AWS --password-stdin ACCOUNT.dkr.ecr.REGION.amazonaws.com

available_node_types:
  head:
    resources: {CPU: 0}  # for the drivers and the dashboard; no stage runs here
    node_config: &machine
      InstanceType: m7i.xlarge
      # A current "Deep Learning Base OSS Nvidia Driver GPU AMI (Ubuntu)" of your region: it has Docker, and needs driver 580
      # or newer, for torch's CUDA 13. Ray's default is Ubuntu 18.04, on which torch finds no GPU.
      ImageId: AMI
      IamInstanceProfile: {Name: gwm}
      MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 2}
      BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 100, VolumeType: gp3}}]
  cpu:
    resources: {CPU: 16}
    min_workers: 0
    max_workers: 8
    docker: {worker_image: ACCOUNT.dkr.ecr.REGION.amazonaws.com/gwm:0.4.0-cpu}
    node_config:
      <<: *machine
      InstanceType: m7i.4xlarge
      IamInstanceProfile: {Name: gwm-worker}
      InstanceMarketOptions: {MarketType: spot}  # what a machine takes along is done again elsewhere
  gpu:
    resources: {CPU: 8, GPU: 1}
    labels: {gwm/machine: gpu}  # work that needs no GPU neither starts nor uses these machines
    min_workers: 0
    max_workers: 8
    # Ray adds only --runtime=nvidia, which by itself shows no GPU.
    docker: {worker_run_options: ["--env=NVIDIA_VISIBLE_DEVICES=all"]}
    node_config:
      <<: *machine
      InstanceType: g6.2xlarge
      IamInstanceProfile: {Name: gwm-worker}
      # Training caches features in half of the free disk: 59 GB with conf/paper/train.yaml. Each step reads from it.
      BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 250, VolumeType: gp3, Iops: 4000, Throughput: 600}}]
      InstanceMarketOptions: {MarketType: spot}
head_node_type: head

# The token of the machine where `ray up` is called.
file_mounts: {/home/ray/.ray/auth_token: ~/.ray/auth_token}

head_start_ray_commands:
  - ray stop
  - >-
    RAY_AUTH_MODE=token ray start --head --port=6379 --num-cpus=0 --disable-usage-stats --dashboard-host=127.0.0.1
    --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ray stop
  - RAY_AUTH_MODE=token ray start --address=$RAY_HEAD_IP:6379 --disable-usage-stats
