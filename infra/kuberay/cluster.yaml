# A Ray cluster that grows and shrinks by itself: a head, up to 24 CPU machines and up to 8 GPU machines.
# infra/guides/speed.md says how many cores keep a GPU busy.
# `gwm submit` sends jobs to it. The jobs beside this file bring the same cluster of their own.
#   kubectl create secret generic gwm-storage --from-env-file=storage.env && kubectl apply -f infra/kuberay/cluster.yaml
# The images hold all default weights in /opt/weights (HF_HOME and TORCH_HOME), so no pod needs the Hugging Face hub.
# For images that were built without them, fill a volume by `python -m gwm_model.download`, and give every pod:
#   volumes: [{name: weights, persistentVolumeClaim: {claimName: gwm-weights, readOnly: true}}]
#   volumeMounts: [{name: weights, mountPath: /opt/weights, readOnly: true}]  # in its container
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: gwm
  labels:
    app.kubernetes.io/name: gwm
    kueue.x-k8s.io/queue-name: gwm
  annotations:
    kueue.x-k8s.io/elastic-job: "true"  # Kueue admits a cluster that grows
spec:
  rayVersion: "2.60.0"
  authOptions: {mode: token}  # the operator makes the token and gives it to every pod
  enableInTreeAutoscaling: true
  autoscalerOptions: {version: v2, idleTimeoutSeconds: 300}
  headGroupSpec:
    rayStartParams: {num-cpus: "0"}  # no stage runs here; a driver needs up to 4 GB and two cores, so two fit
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
