# One object of each kind that the API server does not create by itself, for `objects.py`.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: default, namespace: shop}
automountServiceAccountToken: false
imagePullSecrets: [{name: registry}]
---
apiVersion: v1
kind: Secret
metadata: {name: database, namespace: shop}
stringData: {user: shop, password: sample-password}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 25%}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: nginx:1.29
        ports: [{name: http, containerPort: 80}]
        envFrom: [{secretRef: {name: database}}]
        readinessProbe: {httpGet: {path: /, port: http}}
        resources: {requests: {cpu: 100m, memory: 128Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
# Needs the objects above.
apiVersion: example.com/v1
kind: Widget
metadata: {name: odd, namespace: shop}
spec: {ratio: 0.25, large: 9007199254740993, lists: [[], [[1, -2]], {}, ["a\nb"]], "a: b": true, "12": x}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: texts, namespace: shop}
binaryData: {binary: AP8Q, none: ""}
data:
  empty: ""
  script: "#!/bin/sh\n\nif true; then\n\techo '---'\nfi\n"
  unfinished: "a\n  b"
  indented: "  a\nb\n\n"
  control: "\e[2J\u202e\u0085\u2028\r\n\0"
  unicode: "grüße 日本 😀"
  "no": "no"
  "1": "1e3"
  octal: "0o17"
  minutes: "1:30"
  date: "2026-01-02"
  address: "10.0.0.1"
  tilde: "~"
  comment: "a #b"
  colon: "a:"
  flag: "--flag=[a, b]"
  anchor: "*a"
---
apiVersion: v1
kind: ConfigMap
metadata: {name: terminating, namespace: shop, finalizers: [example.com/keep], ownerReferences: [{apiVersion: v1, kind: Pod, name: web, uid: "1", controller: false}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsUser: 0, runAsNonRoot: false, supplementalGroups: [1, 2]}
  tolerations: [{key: a, operator: Exists, effect: NoExecute, tolerationSeconds: -1}]
  affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [b]}]}]}}}
  volumes:
  - {name: scratch, emptyDir: {sizeLimit: 1Gi}}
  - {name: texts, configMap: {name: texts, items: [{key: script, path: run, mode: 493}]}}
  - {name: all, projected: {sources: [{secret: {name: database}}, {downwardAPI: {items: [{path: cpu, resourceFieldRef: {containerName: web, resource: limits.cpu}}]}}]}}
  - {name: claim, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}}
  containers:
  - name: web
    image: nginx:1.29
    args: ["", "--port=80", "80"]
    env: [{name: A, value: ""}, {name: B, valueFrom: {configMapKeyRef: {name: texts, key: empty, optional: false}}}]
    livenessProbe: {tcpSocket: {port: 80}}
    startupProbe: {grpc: {port: 81}}
    lifecycle: {preStop: {sleep: {seconds: 0}}}
    resources: {limits: {cpu: "1", memory: 1e9}}
---
apiVersion: v1
kind: PodTemplate
metadata: {name: web, namespace: shop}
template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "nginx:1.29"}]}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: web, namespace: shop}
spec: {replicas: 0, template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "nginx:1.29"}]}}}
---
apiVersion: v1
kind: Service
metadata: {name: ports, namespace: shop}
spec: {type: NodePort, sessionAffinity: ClientIP, ports: [{port: 53, protocol: UDP}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: ports, namespace: shop}
subsets: [{addresses: [{ip: 10.244.0.5}], ports: [{port: 53}]}]
---
apiVersion: v1
kind: Event
metadata: {name: old, namespace: shop}
involvedObject: {kind: Pod, namespace: shop, name: web}
firstTimestamp: "2026-01-02T03:04:05Z"
count: 2
---
apiVersion: events.k8s.io/v1
kind: Event
metadata: {name: new, namespace: shop}
regarding: {kind: Pod, namespace: shop, name: web}
eventTime: "2026-01-02T03:04:05.000120Z"
type: Normal
action: Test
reason: Test
reportingController: example.com/test
reportingInstance: one
---
apiVersion: v1
kind: Node
metadata: {name: one}
spec: {podCIDR: 10.244.0.0/24, taints: [{key: a, effect: NoSchedule}]}
status: {capacity: {cpu: "2"}, daemonEndpoints: {kubeletEndpoint: {Port: 10250}}, images: [{sizeBytes: 5000000000}]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: one}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: disk.example.com, volumeHandle: one}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web, namespace: shop}
spec: {selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "nginx:1.29"}]}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web, namespace: shop}
spec: {selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "nginx:1.29"}]}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web, namespace: shop}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "nginx:1.29"}]}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
---
apiVersion: apps/v1
kind: ControllerRevision
metadata: {name: web, namespace: shop}
revision: 0
data: {spec: {template: {$patch: replace}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: once, namespace: shop}
spec:
  template: {spec: {restartPolicy: Never, containers: [{name: job, image: busybox}]}}
  podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [1, 42]}}]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly, namespace: shop}
spec: {schedule: "*/5 0 * * *", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: job, image: busybox}]}}}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web, namespace: shop}
spec: {maxReplicas: 5, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web, namespace: shop}
spec: {selector: {matchLabels: {app: web}}, maxUnavailable: 0}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: lock, namespace: shop}
spec: {holderIdentity: "", renewTime: "2026-01-02T03:04:05.123456Z"}
---
apiVersion: coordination.k8s.io/v1beta1
kind: LeaseCandidate
metadata: {name: one, namespace: shop}
spec: {leaseName: lock, binaryVersion: 1.34.0, emulationVersion: 1.34.0, strategy: OldestEmulationVersion}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web, namespace: shop}
addressType: IPv4
endpoints: [{addresses: [10.244.0.5], conditions: {ready: false}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, namespace: shop}
spec: {rules: [{host: shop.example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: one}
spec: {controller: example.com/ingress}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, namespace: shop}
spec: {podSelector: {}, ingress: [{}, {from: [{podSelector: {}}], ports: [{port: http}]}]}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: one}
handler: runc
overhead: {podFixed: {cpu: 250m}}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: low}
value: -10
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: one}
provisioner: disk.example.com
parameters: {iops: "100"}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: disk.example.com}
spec: {}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: one}
spec: {drivers: [{name: disk.example.com, nodeID: one}]}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: one, namespace: shop}
storageClassName: one
capacity: 1Ti
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: one}
spec: {attacher: disk.example.com, nodeName: one, source: {persistentVolumeName: one}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: fast}
driverName: disk.example.com
parameters: {iops: "500"}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec: {config: [{opaque: {driver: gpu.example.com, parameters: {mode: fast}}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gpu, namespace: shop}
spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu}}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: gpu, namespace: shop}
spec: {spec: {}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: one}
spec:
  driver: gpu.example.com
  nodeName: one
  pool: {name: one, resourceSliceCount: 1}
  devices: [{name: gpu, attributes: {cores: {int: 0}, new: {bool: false}, model: {string: a}}, capacity: {memory: {value: 8Gi}}}]
---
apiVersion: resource.k8s.io/v1alpha3
kind: DeviceTaintRule
metadata: {name: one}
spec: {taint: {key: example.com/hot, effect: NoSchedule}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: never-called}
webhooks:
- {name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, failurePolicy: Ignore, clientConfig: {service: {namespace: shop, name: absent}}, rules: [{apiGroups: [absent.example.com], apiVersions: [v1], operations: [CREATE], resources: [nothings]}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: never-called}
webhooks:
- {name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, failurePolicy: Ignore, clientConfig: {service: {namespace: shop, name: absent}}, rules: [{apiGroups: [absent.example.com], apiVersions: [v1], operations: [CREATE], resources: [nothings]}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: one}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [absent.example.com], apiVersions: [v1], operations: [CREATE], resources: [nothings]}]}
  validations: [{expression: "true"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: one}
spec: {policyName: one, validationActions: [Warn]}
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: one}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [absent.example.com], apiVersions: [v1], operations: [CREATE], resources: [nothings]}]}
  matchConditions: [{name: always, expression: "true"}]
  reinvocationPolicy: Never
  mutations: [{patchType: JSONPatch, jsonPatch: {expression: '[JSONPatch{op: "remove", path: "/a"}]'}}]
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: one}
spec: {policyName: one}
---
apiVersion: storagemigration.k8s.io/v1alpha1
kind: StorageVersionMigration
metadata: {name: one}
spec: {resource: {version: v1, resource: secrets}}
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: one}
spec:
  signerName: example.com/signer
  usages: [client auth]
  request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHTE1EOENBUUF3RERFS01BZ0dBMVVFQXd3QllUQXFNQVVHQXl0bGNBTWhBR0tqUnpWN2p0VDNwbktERm05cQpCVmgzS1c0QlNqQXNSamYxUW1Na09SQjZvQUF3QlFZREsyVndBMEVBZlJPaS8zVWpQV3IrQTMwM2xRUEE1NmxoCjBkeDc2QjhMWlU4SWlidDIySlEvUi9NSTdtUm9qOVdBandXRmovWCtPem9zY3d6Q203YW9wUHpXTk9EaENnPT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
---
apiVersion: certificates.k8s.io/v1beta1
kind: ClusterTrustBundle
metadata: {name: one}
spec:
  trustBundle: |
    -----BEGIN CERTIFICATE-----
    MIIBLDCB36ADAgECAhRPcdFqMg8GYsO1hWbma3fU3XmiQDAFBgMrZXAwDDEKMAgG
    A1UEAwwBYTAeFw0yNjEyMjkxMjI3MzJaFw0yNzAxMjgxMjI3MzJaMAwxCjAIBgNV
    BAMMAWEwKjAFBgMrZXADIQDA8KC2gutV2HeKCbbzEjqifVf75NsU45Y+JwLYrb36
    HqNTMFEwHQYDVR0OBBYEFLqQ+eCHbk2jJH00GWPqBRufikn2MB8GA1UdIwQYMBaA
    FLqQ+eCHbk2jJH00GWPqBRufikn2MA8GA1UdEwEB/wQFMAMBAf8wBQYDK2VwA0EA
    yujY3tkylnQCWu55b56ZXksg6OaMsg5xrNolRPPuooNAG/ooxsOFcmE6GAP8QJCV
    lzkYsAxIXqWFfOzl8vIeCQ==
    -----END CERTIFICATE-----
---
apiVersion: v1
kind: LimitRange
metadata: {name: limits, namespace: shop}
spec: {limits: [{type: Container, max: {cpu: "2"}}]}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: quota, namespace: shop}
spec: {hard: {pods: "10"}}
