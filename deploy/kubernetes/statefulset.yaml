apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: wharf
  labels:
    app.kubernetes.io/name: wharf
spec:
  serviceName: wharf-nodes
  # Changing this does not change the Raft membership. See docs/operations/kubernetes.md.
  replicas: 3
  # The ordinal is the node id, and node ids start at 1.
  ordinals:
    start: 1
  # No pod becomes ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  # RollingUpdate ignores the disruption budget, and under Parallel it stops a pod while another is down.
  # Run ./rollout to replace the pods after a change.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app.kubernetes.io/name: wharf
  template:
    metadata:
      labels:
        app.kubernetes.io/name: wharf
    spec:
      automountServiceAccountToken: false
      # Kubernetes would otherwise add WHARF_* variables for the services.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Secret files belong to root. This group lets the node read them, and write to its volume.
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: wharf
      containers:
        - name: wharf
          image: wharf
          command: [/usr/local/bin/wharf]
          args: [serve, --config, /etc/wharf/config/wharf.toml]
          env:
            - name: WHARF_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - {name: DOMAIN, value: wharf-nodes.$(POD_NAMESPACE).svc}
            - {name: WHARF_ADVERTISE_CLIENT, value: "$(POD_NAME).$(DOMAIN):7411"}
            - {name: WHARF_ADVERTISE_PEER, value: "$(POD_NAME).$(DOMAIN):7412"}
            - {name: WHARF_ADVERTISE_ADMIN, value: "$(POD_NAME).$(DOMAIN):7413"}
            - name: WHARF_CLUSTER_NODES
              value: 1=wharf-1.$(DOMAIN):7412,2=wharf-2.$(DOMAIN):7412,3=wharf-3.$(DOMAIN):7412
            # For `kubectl exec wharf-1 -- wharf ...`.
            - {name: WHARF_CA, value: /etc/wharf/tls/ca.crt}
            - {name: WHARF_TOKEN_FILE, value: /etc/wharf/auth/admin.token}
          ports:
            - {name: client, containerPort: 7411}
            - {name: peer, containerPort: 7412}
            - {name: admin, containerPort: 7413}
          # Neither path needs a token, and the kubelet does not verify certificates. /livez also answers during
          # recovery and without a quorum, so a startup probe is unnecessary.
          livenessProbe:
            httpGet: {scheme: HTTPS, port: admin, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: admin, path: /readyz}
            # A ready pod allows the next eviction. By then, every peer's DNS cache must have dropped its old address.
            initialDelaySeconds: 30
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources:
            requests: {cpu: "1", memory: 2Gi}
            # The cluster lowers its memory budget to fit this limit.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/wharf}
            - {name: config, mountPath: /etc/wharf/config, readOnly: true}
            - {name: tls, mountPath: /etc/wharf/tls, readOnly: true}
            - {name: auth, mountPath: /etc/wharf/auth, readOnly: true}
      volumes:
        - name: config
          configMap:
            name: wharf-config
        # 288 is mode 0440.
        - name: tls
          secret: {secretName: wharf-tls, defaultMode: 288}
        - name: auth
          secret: {secretName: wharf-admin-token, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
