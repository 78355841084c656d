# Gives each pod a stable DNS name, which its peers use, and clients when it is the leader.
apiVersion: v1
kind: Service
metadata:
  name: wharf-nodes
  labels:
    app.kubernetes.io/name: wharf
spec:
  clusterIP: None
  # A pod is ready only once there is a leader, and electing one requires the pods to resolve each other.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: wharf
  ports:
    - {name: client, port: 7411, targetPort: client}
    - {name: peer, port: 7412, targetPort: peer}
    - {name: admin, port: 7413, targetPort: admin}
---
# The address for clients. It leads to ready pods only.
apiVersion: v1
kind: Service
metadata:
  name: wharf
  labels:
    app.kubernetes.io/name: wharf
spec:
  selector:
    app.kubernetes.io/name: wharf
  ports:
    - {name: client, port: 7411, targetPort: client}
