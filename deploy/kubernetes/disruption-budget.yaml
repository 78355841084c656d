# Drains and ./rollout together evict one pod at a time, so that the others keep a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: wharf
  labels:
    app.kubernetes.io/name: wharf
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: wharf
