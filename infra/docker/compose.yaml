# One machine as a cluster: a bucket (SeaweedFS), MLflow and a Ray head, on this machine's loopback only.
#   export AWS_ACCESS_KEY_ID=… AWS_SECRET_ACCESS_KEY=… RAY_AUTH_TOKEN="$(openssl rand -hex 32)"
#   docker compose --file infra/docker/compose.yaml up --build --detach
# Then, with RAY_AUTH_MODE=token in the same shell:
#   gwm submit prepare s3://gwm/videos s3://gwm/flow --address http://127.0.0.1:8265
name: gwm

services:
  bucket:
    image: chrislusf/seaweedfs:4.48
    command: ["mini", "-dir=/data", "-ip.bind=0.0.0.0", "-s3.port=8333", "-bucket=gwm", "-webdav=false", "-admin.ui=false", "-master.telemetry=false"]
    environment: &storage
      AWS_ACCESS_KEY_ID: ${AWS_ACCESS_KEY_ID:?}
      AWS_SECRET_ACCESS_KEY: ${AWS_SECRET_ACCESS_KEY:?}
    ports: ["127.0.0.1:8333:8333"]
    volumes: ["bucket:/data"]
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "nc", "-z", "127.0.0.1", "8333"]
      interval: 5s
      start_period: 60s

  mlflow:
    image: &image gwm:0.4.0-cpu
    command:
      - mlflow
      - server
      - --host=0.0.0.0
      - --port=5000
      - --backend-store-uri=sqlite:////home/ray/mlflow/mlflow.db
      - --artifacts-destination=/home/ray/mlflow/artifacts
      - --allowed-hosts=mlflow:5000,127.0.0.1:5000
    environment: {MLFLOW_DISABLE_TELEMETRY: "true"}
    ports: ["127.0.0.1:5000:5000"]
    volumes: ["mlflow:/home/ray/mlflow"]
    restart: unless-stopped
    depends_on: {ray: {condition: service_started}}  # it builds the image
    healthcheck:
      test: ["CMD", "wget", "-qO", "/dev/null", "http://127.0.0.1:5000/health"]
      interval: 10s
      start_period: 60s

  ray:
    image: *image
    build: {context: ../.., dockerfile: infra/docker/Dockerfile, target: cpu}
    command: ["ray", "start", "--head", "--block", "--dashboard-host=0.0.0.0", "--disable-usage-stats"]
    environment:
      <<: *storage
      AWS_ENDPOINT_URL: http://bucket:8333
      AWS_REGION: us-east-1
      MLFLOW_TRACKING_URI: http://mlflow:5000
      RAY_AUTH_MODE: token
      RAY_AUTH_TOKEN: ${RAY_AUTH_TOKEN:?}
    ports: ["127.0.0.1:8265:8265"]
    shm_size: 4gb
    restart: unless-stopped
    depends_on: {bucket: {condition: service_healthy}}

volumes:
  bucket:
  mlflow:
