# A server, a gateway and a single-member etcd. The pods meet the Pod Security level `restricted`.
#   kubectl create secret generic palm --from-literal token="$(openssl rand -hex 32)"
#   kubectl create configmap server --from-file examples/single/shout.py
#   kubectl apply -f deploy/kubernetes.yaml
# To deploy new code, update the ConfigMap and replace the pods:
#   kubectl create configmap server --from-file examples/single/shout.py --dry-run=client -o yaml | kubectl apply -f -
#   kubectl rollout restart deployment/shout
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
spec:
  serviceName: etcd
  selector:
    matchLabels: { app: etcd }
  template:
    metadata:
      labels: { app: etcd }
    spec:
      # etcd's image would run as root. fsGroup makes the volume writable, including the files that it already has.
      securityContext: { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: etcd
          image: quay.io/coreos/etcd:v3.5.30
          command:
            - etcd
            - --data-dir=/data/etcd
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://etcd:2379
            # By default etcd keeps every revision, and rejects all writes once it is full.
            - --auto-compaction-mode=periodic
            - --auto-compaction-retention=10m
            # 256 MiB. The volume must also hold the write-ahead log, and a second copy during a defragmentation.
            - --quota-backend-bytes=268435456
            - --snapshot-count=10000
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          ports:
            - containerPort: 2379
          readinessProbe:
            httpGet: { path: /health, port: 2379 }
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
---
apiVersion: v1
kind: Service
metadata:
  name: etcd
spec:
  selector: { app: etcd }
  ports:
    - port: 2379
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shout
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 } # stop an old pod only when a new one is ready
  selector:
    matchLabels: { app: shout }
  template:
    metadata:
      labels: { app: shout }
    spec:
      terminationGracePeriodSeconds: 45 # longer than --drain (30 s)
      securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      initContainers:
        # A server that cannot reach etcd at startup exits, and Kubernetes would back off for up to 5 minutes.
        - name: wait-for-etcd
          image: palm
          imagePullPolicy: IfNotPresent
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          command: [sh, -c, until palm ps; do sleep 1; done]
          env:
            - { name: PALM_ETCD, value: "etcd:2379" }
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
            - { name: letters, mountPath: /var/lib/palm }
      containers:
        - name: server
          image: palm
          imagePullPolicy: IfNotPresent
          args: [run, shout.py, --json-logs]
          env:
            - { name: PALM_ETCD, value: "etcd:2379" }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          startupProbe: # `palm health` fails until __init__ has returned; this allows it 10 minutes
            exec: { command: [palm, health] }
            timeoutSeconds: 5
            periodSeconds: 5
            failureThreshold: 120
          readinessProbe:
            exec: { command: [palm, health, --ready] }
            timeoutSeconds: 5
          livenessProbe:
            exec: { command: [palm, health] }
            timeoutSeconds: 5
            failureThreshold: 6 # a draining instance fails the probe for up to 30 s
          volumeMounts:
            - { name: server, mountPath: /app, readOnly: true }
            - { name: tmp, mountPath: /tmp } # the socket for `palm health`
            - { name: letters, mountPath: /var/lib/palm } # dead letters of calls that the server itself makes
      volumes:
        - name: server
          configMap: { name: server }
        - { name: tmp, emptyDir: {} }
        - { name: letters, emptyDir: {} }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gateway
spec:
  serviceName: gateway
  selector:
    matchLabels: { app: gateway }
  template:
    metadata:
      labels: { app: gateway }
    spec:
      terminationGracePeriodSeconds: 55 # longer than preStop plus --drain (30 s)
      securityContext: { runAsNonRoot: true, fsGroup: 1000, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: gateway
          image: palm
          imagePullPolicy: IfNotPresent
          # The empty host means all addresses, IPv4 and IPv6. --wait lets a call wait for a server that is scaled to zero.
          # To refuse an overload early, add --timeout SECONDS with a value below your callers' own timeouts.
          args: [gateway, --host, "", --behind-proxy, --token-file, /run/secrets/palm/token, --wait, "60", --content-types, --json-logs]
          lifecycle:
            preStop: # new connections keep arriving until every node has removed the pod from its Service
              exec: { command: [sleep, "10"] }
          env:
            - { name: PALM_ETCD, value: "etcd:2379" }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          resources:
            requests: { memory: 256Mi }
            limits: { memory: 1Gi }
          ports:
            - containerPort: 8080
          readinessProbe:
            httpGet: { path: /readyz, port: 8080 }
          livenessProbe:
            httpGet: { path: /healthz, port: 8080 }
          volumeMounts:
            - { name: token, mountPath: /run/secrets/palm }
            - { name: letters, mountPath: /var/lib/palm } # dead letters
            - { name: tmp, mountPath: /tmp } # large uploads
      volumes:
        - name: token
          secret: { secretName: palm }
        - { name: tmp, emptyDir: {} }
  volumeClaimTemplates:
    - metadata:
        name: letters
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
---
apiVersion: v1
kind: Service
metadata:
  name: gateway
spec:
  selector: { app: gateway }
  ports:
    - port: 8080
