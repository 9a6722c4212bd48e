- apiVersion: v1
  kind: Service
  metadata:
    labels:
      app.kubernetes.io/instance: demo
      app.kubernetes.io/managed-by: quorate-operator
      app.kubernetes.io/name: quorate
      quorate.io/cluster: demo
    name: demo-peers
    namespace: shop
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      blockOwnerDeletion: true
      controller: true
      kind: QuorateCluster
      name: demo
      uid: uid
  spec:
    clusterIP: None
    ports:
    - name: client
      port: 2379
      protocol: TCP
      targetPort: client
    - name: peer
      port: 2380
      protocol: TCP
      targetPort: peer
    publishNotReadyAddresses: true
    selector:
      quorate.io/cluster: demo
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata:
    labels:
      app.kubernetes.io/instance: demo
      app.kubernetes.io/managed-by: quorate-operator
      app.kubernetes.io/name: quorate
      quorate.io/cluster: demo
    name: demo
    namespace: shop
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      blockOwnerDeletion: true
      controller: true
      kind: QuorateCluster
      name: demo
      uid: uid
  spec:
    maxUnavailable: 1
    selector:
      matchLabels:
        quorate.io/cluster: demo
- apiVersion: v1
  kind: Service
  metadata:
    annotations: {}
    labels:
      app.kubernetes.io/instance: demo
      app.kubernetes.io/managed-by: quorate-operator
      app.kubernetes.io/name: quorate
      quorate.io/cluster: demo
    name: demo
    namespace: shop
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      blockOwnerDeletion: true
      controller: true
      kind: QuorateCluster
      name: demo
      uid: uid
  spec:
    ports:
    - name: client
      port: 2379
      protocol: TCP
      targetPort: client
    selector:
      quorate.io/cluster: demo
    type: ClusterIP
- apiVersion: v1
  data:
    seed: demo-0
  kind: ConfigMap
  metadata:
    labels:
      app.kubernetes.io/instance: demo
      app.kubernetes.io/managed-by: quorate-operator
      app.kubernetes.io/name: quorate
      quorate.io/cluster: demo
    name: demo-seed
    namespace: shop
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      blockOwnerDeletion: true
      controller: true
      kind: QuorateCluster
      name: demo
      uid: uid
- apiVersion: v1
  data:
    recover: ab demo-1
  kind: ConfigMap
  metadata:
    labels:
      app.kubernetes.io/instance: demo
      app.kubernetes.io/managed-by: quorate-operator
      app.kubernetes.io/name: quorate
      quorate.io/cluster: demo
    name: demo-recover
    namespace: shop
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      blockOwnerDeletion: true
      controller: true
      kind: QuorateCluster
      name: demo
      uid: uid
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    labels:
      quorate.io/cluster: demo
      quorate.io/cluster-uid: uid
    name: data-demo-0
    namespace: shop
  spec:
    accessModes:
    - ReadWriteOnce
    resources:
      requests:
        storage: 1Gi
- apiVersion: apps/v1
  kind: StatefulSet
  metadata:
    labels:
      app.kubernetes.io/instance: demo
      app.kubernetes.io/managed-by: quorate-operator
      app.kubernetes.io/name: quorate
      quorate.io/cluster: demo
    name: demo
    namespace: shop
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      blockOwnerDeletion: true
      controller: true
      kind: QuorateCluster
      name: demo
      uid: uid
  spec:
    podManagementPolicy: Parallel
    replicas: 3
    selector:
      matchLabels:
        quorate.io/cluster: demo
    serviceName: demo-peers
    template:
      metadata:
        annotations: {}
        labels:
          app.kubernetes.io/instance: demo
          app.kubernetes.io/managed-by: quorate-operator
          app.kubernetes.io/name: quorate
          quorate.io/cluster: demo
          quorate.io/serving: "true"
          quorate.io/template: 6f198f3a38
      spec:
        affinity:
          podAntiAffinity:
            preferredDuringSchedulingIgnoredDuringExecution:
            - podAffinityTerm:
                labelSelector:
                  matchLabels:
                    quorate.io/cluster: demo
                topologyKey: kubernetes.io/hostname
              weight: 100
        automountServiceAccountToken: false
        containers:
        - args:
          - --name=$(POD_NAME)
          - --data-dir=/var/lib/quorate/data
          - --listen-client-urls=http://0.0.0.0:2379
          - --advertise-client-urls=http://$(POD_NAME).demo-peers.shop.svc:2379
          - --listen-peer-urls=http://0.0.0.0:2380
          - --initial-advertise-peer-urls=http://$(POD_NAME).demo-peers.shop.svc:2380
          - --join=http://demo-peers.shop.svc:2380
          - --start-dir=/etc/quorate/start
          - --initial-cluster-token=uid
          - --quota-backend-bytes=2147483648
          - --auto-compaction-mode=periodic
          - --auto-compaction-retention=1h
          - --heartbeat-interval=100
          - --election-timeout=1000
          - --log-level=info
          env:
          - name: POD_NAME
            valueFrom:
              fieldRef:
                apiVersion: v1
                fieldPath: metadata.name
          image: quorate:0.1.0
          lifecycle:
            preStop:
              sleep:
                seconds: 3
          livenessProbe:
            failureThreshold: 6
            httpGet:
              path: /livez
              port: client
            periodSeconds: 10
            timeoutSeconds: 5
          name: quorate
          ports:
          - containerPort: 2379
            name: client
            protocol: TCP
          - containerPort: 2380
            name: peer
            protocol: TCP
          readinessProbe:
            failureThreshold: 6
            httpGet:
              path: /readyz
              port: client
            periodSeconds: 1
            timeoutSeconds: 5
          resources: {}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
          - mountPath: /var/lib/quorate
            name: data
          - mountPath: /etc/quorate/start
            name: start
            readOnly: true
        enableServiceLinks: false
        imagePullSecrets: []
        nodeSelector: {}
        priorityClassName: ""
        securityContext:
          fsGroup: 65532
          fsGroupChangePolicy: OnRootMismatch
          runAsGroup: 65532
          runAsNonRoot: true
          runAsUser: 65532
          seccompProfile:
            type: RuntimeDefault
        terminationGracePeriodSeconds: 30
        tolerations: []
        topologySpreadConstraints:
        - labelSelector:
            matchLabels:
              quorate.io/cluster: demo
          maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
        - labelSelector:
            matchLabels:
              quorate.io/cluster: demo
          maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
        volumes:
        - name: start
          projected:
            sources:
            - configMap:
                name: demo-seed
                optional: true
            - configMap:
                name: demo-recover
                optional: true
    updateStrategy:
      type: OnDelete
    volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        labels:
          quorate.io/cluster: demo
          quorate.io/cluster-uid: uid
        name: data
      spec:
        accessModes:
        - ReadWriteOnce
        resources:
          requests:
            storage: 1Gi
- apiVersion: batch/v1
  kind: Job
  metadata:
    annotations:
      quorate.io/template: 2d7dc2cb9f
    labels: {}
    name: demo-restore
    namespace: shop
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      blockOwnerDeletion: true
      kind: QuorateCluster
      name: demo
      uid: uid
  spec:
    activeDeadlineSeconds: 21600
    backoffLimit: 10
    template:
      metadata:
        annotations:
          quorate.io/requested-bytes: "1073741824"
        labels: {}
      spec:
        automountServiceAccountToken: false
        containers:
        - args:
          - snapshot
          - restore
          - /backups/saved.db
          - --data-dir=/var/lib/quorate/data
          - --name=demo-0
          - --initial-cluster=demo-0=http://demo-0.demo-peers.shop.svc:2380
          - --initial-advertise-peer-urls=http://demo-0.demo-peers.shop.svc:2380
          - --initial-cluster-token=uid
          - --bump-revision=1000000000
          env:
          - name: SNAPSHOT_REPORT
            value: /dev/termination-log
          - name: SNAPSHOT_DATA_BYTES_MAX
            value: "2147483648"
          - name: SNAPSHOT_OWNER
            value: shop/demo
          envFrom: []
          image: quorate:0.1.0
          name: snapshot
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
          - mountPath: /tmp
            name: quorate-tmp
          - mountPath: /backups
            name: backups
          - mountPath: /var/lib/quorate
            name: data
        imagePullSecrets: []
        nodeSelector: {}
        priorityClassName: ""
        restartPolicy: Never
        securityContext:
          fsGroup: 65532
          fsGroupChangePolicy: OnRootMismatch
          runAsGroup: 65532
          runAsNonRoot: true
          runAsUser: 65532
          seccompProfile:
            type: RuntimeDefault
        tolerations: []
        volumes:
        - emptyDir: {}
          name: quorate-tmp
        - name: backups
          persistentVolumeClaim:
            claimName: backups
        - name: data
          persistentVolumeClaim:
            claimName: data-demo-0
