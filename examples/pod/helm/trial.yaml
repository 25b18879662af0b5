# One emulated member without volumes. Its data is lost with the pod.
mode: emulate
persistence: {enabled: false}
networkPolicy: {enabled: false}
resources: {requests: {cpu: 1, memory: 1Gi}, limits: {memory: 1536Mi}}
