apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - raftcoord.yaml
  - operator.yaml
  - resolver.yaml # remove it if cluster.yaml has no resources
  - worker.yaml # remove it if your application has no steps, tasks or outbox
configMapGenerator:
  - name: raftcoord
    files: [cluster.yaml]
images:
  - name: raftcoord
    newName: registry.example.com/raftcoord # where your cluster finds the image
    newTag: 0.3.0
  - name: shop
    newName: registry.example.com/shop # your application, for the worker
    newTag: 1.0.0
