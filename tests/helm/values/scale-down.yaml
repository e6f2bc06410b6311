# Five pods become three, by hooks.
replicas: 3
cluster: { initialReplicas: 5 }
scaling: { hooks: true, previousReplicas: 5 }
