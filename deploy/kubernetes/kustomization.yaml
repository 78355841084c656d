# A three-node Wharf cluster with TLS and authentication. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

# The certificate must name this namespace.
namespace: wharf

resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml

images:
  - name: wharf
    # Your build of deploy/docker/Dockerfile.
    newName: registry.example.org/wharf
    newTag: 0.7.0

# The generated name ends in a hash of the content, so ./rollout replaces the pods after a change.
configMapGenerator:
  - name: wharf-config
    files: [wharf.toml]

# These keep their names, so Kubernetes updates the files in the running pods.
secretGenerator:
  - name: wharf-tls
    type: kubernetes.io/tls
    options: {disableNameSuffixHash: true}
    files:
      - secrets/node-1/ca.crt
      - secrets/node-1/tls.crt
      - secrets/node-1/tls.key
  - name: wharf-admin-token
    options: {disableNameSuffixHash: true}
    files: [secrets/admin.token]
