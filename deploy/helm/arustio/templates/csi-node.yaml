{{- if .Values.csi.enabled }}
{{- $csi := .Values.csi }}
{{- $account := printf "%s-csi-node" (include "arustio.fullname" .) }}
{{- $kubelet := trimSuffix "/" $csi.kubeletDir }}
{{- $plugin := printf "%s/plugins/%s" $kubelet $csi.driverName }}
{{- $run := include "arustio.csi.runDir" . }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ $csi.driverName }}
  labels:
    {{- include "arustio.labels" (list . "csi-node") | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: true
  # Kubelet must never change the owners of the files in a bucket.
  fsGroupPolicy: None
  volumeLifecycleModes: [Persistent, Ephemeral]
  tokenRequests:
    - {audience: arustio, expirationSeconds: {{ int $csi.tokenExpirationSeconds }}}
  requiresRepublish: true
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "arustio.objectMeta" (list . "csi-node" "csi-node") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "arustio.csi.clusterMeta" (list . "csi-node") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
{{ include "arustio.csi.clusterRoleBinding" (list . "csi-node") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "arustio.objectMeta" (list . "csi-node" "csi-node") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, patch, delete]}
  - {apiGroups: [apps], resources: [controllerrevisions], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "arustio.objectMeta" (list . "csi-node" "csi-node") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote .Release.Namespace }}}
---
# Without this policy, root on one node could use the driver's token to change any pod of the release.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  {{- include "arustio.csi.clusterMeta" (list . "csi-node") | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE, DELETE], resources: [pods]}
  matchConditions:
    - name: node-driver
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ $account }}'
  variables:
    - name: revisionLabels
      expression: "['controller-revision-hash', 'arustio.io/original-revision']"
  validations:
    - expression: >-
        oldObject.metadata.labels['app.kubernetes.io/component'] == 'csi-mounter' &&
        oldObject.spec.nodeName in request.userInfo.extra['authentication.kubernetes.io/node-name']
      message: the Arustio node driver may change and delete only the mounter pod of its own node
      reason: Forbidden
    - expression: >-
        request.operation == 'DELETE' || (object.spec == oldObject.spec &&
        object.metadata.labels.all(key, key in variables.revisionLabels ||
        (key in oldObject.metadata.labels && object.metadata.labels[key] == oldObject.metadata.labels[key])))
      message: the Arustio node driver may change only the revision labels of a mounter pod
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  {{- include "arustio.csi.clusterMeta" (list . "csi-node") | nindent 2 }}
spec:
  policyName: {{ (include "arustio.csi.clusterMeta" (list . "csi-node") | fromYaml).name }}
  validationActions: [Deny]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "arustio.objectMeta" (list . "csi-node" "csi-node") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "arustio.selectorLabels" (list . "csi-node") | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        {{- include "arustio.podLabels" (list . "csi-node") | nindent 8 }}
    spec:
      serviceAccountName: {{ $account }}
      enableServiceLinks: false
      {{- include "arustio.imagePullSecrets" . | nindent 6 }}
      priorityClassName: {{ quote $csi.node.priorityClassName }}
      nodeSelector: {{ toJson $csi.node.nodeSelector }}
      tolerations: {{ toJson $csi.node.tolerations }}
      containers:
        - name: driver
          image: {{ include "arustio.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          # Kubernetes lets only privileged containers propagate mounts to the node.
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
          command:
            - arustio-csi
            - node
            - --driver-name={{ $csi.driverName }}
            - --node-name=$(NODE_NAME)
            - --endpoint={{ $plugin }}/csi.sock
            - --registration-dir=/registration
            - --state-dir={{ $run }}/volumes
            - --mounter={{ $run }}/mounter.sock
            - --mounter-namespace={{ .Release.Namespace }}
            - --mounter-selector=app.kubernetes.io/instance={{ .Release.Name }},app.kubernetes.io/component=csi-mounter
            - --memory-limit={{ $csi.mount.memoryLimit }}B
            - --cache-limit={{ $csi.mount.cacheSize }}B
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- include "arustio.clientEnv" . | nindent 12 }}
          resources: {{ toJson $csi.node.resources }}
          # The driver exchanges paths with kubelet, so they are the same as on the node.
          volumeMounts:
            - {name: pods, mountPath: {{ $kubelet }}/pods, mountPropagation: Bidirectional}
            - {name: plugin, mountPath: {{ $plugin }}}
            - {name: run, mountPath: {{ $run }}}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: pods
          hostPath: {path: {{ $kubelet }}/pods, type: Directory}
        - name: plugin
          hostPath: {path: {{ $plugin }}, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: {{ $run }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ $kubelet }}/plugins_registry, type: Directory}
{{- end }}
