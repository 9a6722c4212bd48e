- apiVersion: batch/v1
  kind: CronJob
  metadata:
    name: nightly
    ownerReferences:
    - apiVersion: quorate.io/v1alpha1
      controller: true
      kind: QuorateBackupSchedule
      name: nightly
      uid: uid
  spec:
    concurrencyPolicy: Forbid
    jobTemplate:
      metadata:
        labels:
          quorate.io/schedule: nightly
      spec:
        activeDeadlineSeconds: 21600
        backoffLimit: 2
        template:
          spec:
            automountServiceAccountToken: false
            containers:
            - args:
              - snapshot
              - save
              - s3://b/$(JOB_NAME)-uid.db
              - --endpoints=http://demo:2379
              - --result=/dev/termination-log
              env:
              - name: JOB_NAME
                valueFrom:
                  fieldRef:
                    fieldPath: metadata.labels['batch.kubernetes.io/job-name']
              envFrom: []
              image: ":"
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
                name: tmp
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
              name: tmp
        ttlSecondsAfterFinished: 86400
    schedule: 0 3 * * *
    suspend: false
    timeZone: Europe/Berlin
- apiVersion: quorate.io/v1alpha1
  kind: QuorateBackup
  metadata:
    labels:
      quorate.io/schedule: nightly
    name: nightly-7
  spec:
    clusterRef:
      name: demo
    target:
      s3:
        bucket: b
        prefix: ""
