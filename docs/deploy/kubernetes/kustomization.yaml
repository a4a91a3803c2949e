apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - raftcoord.yaml
  - network-policy.yaml
  - backup.yaml
  - operator.yaml
  - resolver.yaml # remove it if cluster.yaml has no resources
  - web.yaml
  - worker.yaml # remove it if your application has no steps or tasks
configMapGenerator:
  - name: raftcoord
    files: [cluster.yaml]
images:
  - name: raftcoord
    newName: registry.example.com/raftcoord # where your cluster finds the image
    newTag: 0.5.0
  - name: shop
    newName: registry.example.com/shop # your application
    newTag: 1.0.0
