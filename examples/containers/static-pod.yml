# Runs the agent on a Kubernetes control plane node. Install it as /etc/kubernetes/manifests/onemac.yaml on each.
# docs/how-to/kubernetes.md has the config file and explains the steps.
apiVersion: v1
kind: Pod
metadata:
  name: onemac
  namespace: kube-system
spec:
  hostNetwork: true
  priority: 2000001000
  priorityClassName: system-node-critical
  # A stopping agent waits up to timing.stop_timeout (30 seconds by default) for its connections to close.
  terminationGracePeriodSeconds: 60
  containers:
    - name: onemac
      image: localhost/onemac:0.13.0
      imagePullPolicy: IfNotPresent
      # The agent changes sysctls in /proc/sys/net, which is read-only in other containers.
      securityContext:
        privileged: true
      # There is no CPU limit, because a throttled agent could lose its lease.
      resources:
        requests: { cpu: 25m, memory: 64Mi }
      # The pod is ready while this node serves clients.
      readinessProbe:
        exec:
          command: [onemac, status, --check]
        timeoutSeconds: 5
      # Without --check, so that the agent is not restarted on a drained or unhealthy node.
      livenessProbe:
        exec:
          command: [onemac, status]
        timeoutSeconds: 5
        failureThreshold: 6
      volumeMounts:
        - { name: config, mountPath: /etc/onemac }
        - { name: state, mountPath: /run/onemac }
  volumes:
    # Mount the directory and not the file, so that `onemac apply` can replace the config.
    - name: config
      hostPath: { path: /etc/onemac, type: Directory }
    # This keeps a drain and the original sysctl values when the container is replaced.
    - name: state
      hostPath: { path: /run/onemac, type: DirectoryOrCreate }
