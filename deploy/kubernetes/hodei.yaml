# Three nodes in one namespace. They form a cluster by themselves; see docs/start/install.md.
#
#   hodei-node bootstrap --dir cluster
#   kubectl create namespace hodei
#   kubectl -n hodei create secret generic hodei-nodes --from-file=cluster/nodes
#   kubectl -n hodei apply -f deploy/kubernetes/hodei.yaml
---
# Gives each node a name that stays when its Pod gets a new address. Nodes have to find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: hodei
  labels: {app.kubernetes.io/name: hodei}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: hodei, app.kubernetes.io/component: node}
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hodei
  labels: {app.kubernetes.io/name: hodei}
spec:
  serviceName: hodei
  replicas: 3
  # All at once: a node alone has no majority, and would never be ready after the first start.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: hodei, app.kubernetes.io/component: node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: hodei, app.kubernetes.io/component: node}
    spec:
      serviceAccountName: hodei
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The loss of one machine must not cost the majority.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: hodei, app.kubernetes.io/component: node}
      containers:
        - name: node
          image: hodei-node
          args: [run]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # A directory of the node's own in the volume, whose top belongs to root.
            - {name: HODEI_DATA_DIR, value: /var/lib/hodei/node}
            - {name: HODEI_BOOTSTRAP, value: /bootstrap/nodes}
            - {name: HODEI_ADVERTISE, value: "$(POD_NAME).hodei.$(POD_NAMESPACE).svc:50051"}
            # The first of them founds the cluster.
            - name: HODEI_PEER
              value: "hodei-0.hodei.$(POD_NAMESPACE).svc:50051,hodei-1.hodei.$(POD_NAMESPACE).svc:50051,hodei-2.hodei.$(POD_NAMESPACE).svc:50051"
          ports:
            - {name: grpc, containerPort: 50051}
            - {name: http, containerPort: 8080}
          # A node that joins waits up to five minutes for the first one, and answers no probe until then.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 180
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/hodei}
            - {name: bootstrap, mountPath: /bootstrap/nodes, readOnly: true}
      volumes:
        # Only for nodes without data. The Secret may be deleted once all have joined. 256 is 0400.
        - name: bootstrap
          secret: {secretName: hodei-nodes, defaultMode: 256, optional: true}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
# A drain of machines waits until two of three nodes are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hodei
  labels: {app.kubernetes.io/name: hodei}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: hodei, app.kubernetes.io/component: node}
---
# Nodes, agents and clients of this namespace reach the nodes, and so do the workers that the nodes create in other namespaces. Port
# 8080 is for the kubelet, which no policy keeps out.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: hodei
  labels: {app.kubernetes.io/name: hodei}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: hodei, app.kubernetes.io/component: node}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector: {}
          podSelector: {matchLabels: {hodei.worker: "true"}}
      ports: [{port: 50051, protocol: TCP}]
---
# The nodes create workers as Pods, and a Secret with a token for each, in this namespace. docs/workers/kubernetes.md says how to use
# another one. Without a provider of the kind kubernetes, the Role and the RoleBinding are not needed.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: hodei
  labels: {app.kubernetes.io/name: hodei}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: hodei
  labels: {app.kubernetes.io/name: hodei}
rules:
  - apiGroups: [""]
    resources: [pods, secrets]
    verbs: [create, get, list, watch, patch, delete]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  # Only events say why a volume or the network of a Pod is missing.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: hodei
  labels: {app.kubernetes.io/name: hodei}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: hodei}
subjects:
  - {kind: ServiceAccount, name: hodei}
