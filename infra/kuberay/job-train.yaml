# Flow shards -> segmenter, on one GPU.
# The CPU machines first compute the backgrounds for the pseudo-labels.
# A cluster is made for the job and removed after it; all that a rerun needs is in the bucket.
#   kubectl apply -f infra/kuberay/job-train.yaml && kubectl wait --timeout=24h --for=jsonpath='{.status.jobStatus}'=SUCCEEDED rayjob/gwm-train
# The images hold all default weights in /opt/weights (HF_HOME and TORCH_HOME), so no pod needs the Hugging Face hub.
# cluster.yaml shows how a volume provides them instead.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: gwm-train
  labels:
    app.kubernetes.io/name: gwm
    kueue.x-k8s.io/queue-name: gwm
  annotations:
    kueue.x-k8s.io/elastic-job: "true"  # Kueue admits a cluster that grows
spec:
  # The cluster starts without workers. These options make the job wait for a GPU.
  entrypoint: >-
    gwm train flow=s3://gwm/flow output=s3://gwm/model
    placement.train_worker.num_cpus=4 placement.train_worker.num_gpus=1
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
  backoffLimit: 2  # a lost head is a new cluster, which resumes the job
  submissionMode: K8sJobMode
  rayClusterSpec:
    rayVersion: "2.60.0"
    authOptions: {mode: token}  # the operator makes the token and gives it to every pod
    enableInTreeAutoscaling: true
    autoscalerOptions: {version: v2, idleTimeoutSeconds: 300}
    headGroupSpec:
      rayStartParams: {num-cpus: "0"}  # no stage runs here; the driver needs up to 4 GB and two cores
      template:
        spec:
          serviceAccountName: gwm
          securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: ray-head
              image: gwm:0.4.0-cpu
              resources: {requests: {cpu: "4", memory: 12Gi}, limits: {memory: 12Gi}}
              envFrom:
                - secretRef: {name: gwm-storage}
                - secretRef: {name: gwm-tracking, optional: true}
              securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    workerGroupSpecs:
      - groupName: cpu
        minReplicas: 0
        maxReplicas: 24
        replicas: 0
        rayStartParams: {}
        template:
          spec:
            serviceAccountName: gwm
            terminationGracePeriodSeconds: 120  # of a spot machine that is taken away
            securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
            tolerations:  # spot machines: what they run is done again elsewhere
              - {key: cloud.google.com/gke-spot, operator: Equal, value: "true", effect: NoSchedule}
              - {key: kubernetes.azure.com/scalesetpriority, operator: Equal, value: spot, effect: NoSchedule}
              - {key: spot, operator: Exists, effect: NoSchedule}
            containers:
              - name: ray-worker
                image: gwm:0.4.0-cpu
                env: [{name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "115"}]  # or Ray uses only 30 s of the notice
                resources: {requests: {cpu: "15", memory: 56Gi}, limits: {cpu: "15", memory: 56Gi}}
                envFrom:
                  - secretRef: {name: gwm-storage}
                  - secretRef: {name: gwm-tracking, optional: true}
                securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      - groupName: gpu
        labels: {gwm/machine: gpu}  # work that needs no GPU neither starts nor uses these machines
        minReplicas: 0
        maxReplicas: 8
        replicas: 0
        rayStartParams: {num-cpus: "11"}
        template:
          spec:
            serviceAccountName: gwm
            terminationGracePeriodSeconds: 120  # of a spot machine that is taken away
            securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
            tolerations:  # spot machines: what they run is done again elsewhere
              - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
              - {key: cloud.google.com/gke-spot, operator: Equal, value: "true", effect: NoSchedule}
              - {key: kubernetes.azure.com/scalesetpriority, operator: Equal, value: spot, effect: NoSchedule}
              - {key: spot, operator: Exists, effect: NoSchedule}
            # Training caches features in half of this disk: 59 GB with conf/paper/train.yaml. Each step reads from it, so
            # choose nodes whose ephemeral storage is a local SSD.
            volumes: [{name: feature-cache, emptyDir: {sizeLimit: 130Gi}}]
            containers:
              - name: ray-worker
                image: gwm:0.4.0-gpu
                env: [{name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "115"}]  # or Ray uses only 30 s of the notice
                # gwm needs eight cores to give a GPU all its workers. A CPU limit would throttle them and the decoders.
                resources: {requests: {cpu: "11", memory: 44Gi, ephemeral-storage: 130Gi, nvidia.com/gpu: "1"}, limits: {memory: 44Gi, nvidia.com/gpu: "1"}}
                volumeMounts: [{name: feature-cache, mountPath: /home/ray/.cache}]
                envFrom:
                  - secretRef: {name: gwm-storage}
                  - secretRef: {name: gwm-tracking, optional: true}
                securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
