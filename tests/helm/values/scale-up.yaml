# Three pods become five.
replicas: 5
cluster: { initialReplicas: 3 }
scaling: { previousReplicas: 3 }
identity: { secret: { existingName: my-key, key: secret } }
application: { image: shop }
