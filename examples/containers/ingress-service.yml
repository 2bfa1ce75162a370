# A Service for an ingress controller at a onemac VIP. docs/how-to/kubernetes.md#a-vip-for-an-ingress has the matching config file.
apiVersion: v1
kind: Service
metadata:
  name: ingress
spec:
  type: LoadBalancer
  # No controller implements this class. It keeps other load balancers away from the Service.
  loadBalancerClass: onemac
  allocateLoadBalancerNodePorts: false
  # Pods see the client's address, and a node serves only with its own pods.
  externalTrafficPolicy: Local
  # kube-proxy reports here whether the node has a ready pod. onemac checks this port.
  healthCheckNodePort: 32001
  selector:
    app.kubernetes.io/name: ingress
  ports:
    - { name: http, port: 80 }
    - { name: https, port: 443 }
