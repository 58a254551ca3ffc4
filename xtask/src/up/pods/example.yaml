# Claim and pod of `cargo xtask up --pods`. The pod writes its file once; each `up` verifies it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: example
spec:
  storageClassName: basalt
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 256Mi
---
apiVersion: v1
kind: Pod
metadata:
  name: example
spec:
  nodeSelector:
    kubernetes.io/hostname: node-1
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: fixture.local/busybox:1
    workingDir: /data
    command:
    - sh
    - -ec
    - |
      if [ ! -s sample.sha256 ]; then
        dd if=/dev/urandom of=sample bs=1M count=4 conv=fsync
        sha256sum <sample | dd of=sample.sha256 conv=fsync
      fi
      exec sleep 10000d
    volumeMounts:
    - {name: data, mountPath: /data}
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: example
