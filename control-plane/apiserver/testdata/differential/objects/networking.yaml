- only: &main [/metadata/name, /metadata/generation, /spec, /status]
  object:
    apiVersion: v1
    kind: Service
    metadata: {name: cluster-ip}
    spec:
      selector: {app: web}
      ports: [{name: http, port: 80, targetPort: http, appProtocol: http}, {name: dns, port: 53, protocol: UDP}]
    status: {loadBalancer: {}}
- only: [/spec, /status]
  object:
    apiVersion: v1
    kind: Service
    metadata: {name: load-balancer}
    spec:
      type: LoadBalancer
      clusterIP: 10.96.0.50
      clusterIPs: [10.96.0.50]
      ipFamilies: [IPv4]
      ipFamilyPolicy: SingleStack
      ports: [{port: 80, nodePort: 30080}]
      externalIPs: [192.0.2.1]
      externalTrafficPolicy: Local
      healthCheckNodePort: 30090
      allocateLoadBalancerNodePorts: true
      loadBalancerClass: example.org/lb
      loadBalancerSourceRanges: [192.0.2.0/24]
      sessionAffinity: ClientIP
      sessionAffinityConfig: {clientIP: {timeoutSeconds: 60}}
    status:
      loadBalancer: {ingress: [{ip: 192.0.2.2, ipMode: VIP, ports: [{port: 80, protocol: TCP}]}, {hostname: lb.example.org}]}
      conditions: &conditions [{type: Ready, status: "True", reason: Ready, lastTransitionTime: "2020-01-01T00:00:00Z"}]
- only: [/spec]
  object: {apiVersion: v1, kind: Service, metadata: {name: headless}, spec: {type: ClusterIP, clusterIP: None, ports: [{port: 80}]}}
- only: [/spec]
  object: {apiVersion: v1, kind: Service, metadata: {name: external}, spec: {type: ExternalName, externalName: db.example.org}}
- only: [/spec/type, /spec/externalIPs, /spec/externalTrafficPolicy]
  object:
    apiVersion: v1
    kind: Service
    metadata: {name: 1-external-ip}
    spec: {type: ClusterIP, externalIPs: [192.0.2.1], ports: [{port: 80}]}
- refused: true
  object:
    apiVersion: v1
    kind: Service
    metadata: {name: special-addresses}
    spec:
      type: LoadBalancer
      ports: [{port: 80}]
      externalIPs: &special [0.0.0.0, 127.0.0.1, 169.254.0.1, 224.0.0.1, "::1", "fe80::1", "ff02::1", "::ffff:192.0.2.1", 192.0.2.01]
      loadBalancerSourceRanges: [192.0.2.1/24, 0.0.0.0/0, 192.0.2.0/024, "::ffff:192.0.2.0/120", "2001:db8::1/64"]
- refused: true
  object: {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: special}, addressType: IPv4, endpoints: [{addresses: *special}]}
- refused: true
  object: {apiVersion: v1, kind: Endpoints, metadata: {name: loopback}, subsets: [{addresses: [{ip: 127.0.0.1}]}]}
- only: [/metadata/name, /subsets]
  object:
    apiVersion: v1
    kind: Endpoints
    metadata: {name: web}
    subsets:
      - addresses: [{ip: 192.0.2.1, hostname: a, nodeName: node1}]
        notReadyAddresses: [{ip: 192.0.2.2}]
        ports: [{name: http, port: 80, appProtocol: http}]
- only: [/metadata/name, /metadata/labels, /addressType, /endpoints, /ports]
  object:
    apiVersion: discovery.k8s.io/v1
    kind: EndpointSlice
    metadata: {name: web}
    addressType: IPv4
    endpoints:
      - addresses: [192.0.2.1]
        conditions: {ready: true}
        hostname: a
        nodeName: node1
        hints: {forZones: [{name: a}], forNodes: [{name: node1}]}
    ports: [{name: http, port: 80, appProtocol: http}]
- only: *main
  object:
    apiVersion: networking.k8s.io/v1
    kind: NetworkPolicy
    metadata: {name: web}
    spec:
      podSelector: {matchLabels: {app: web}}
      policyTypes: [Ingress, Egress]
      ingress:
        - from: [{podSelector: {}, namespaceSelector: {matchLabels: {team: a}}}]
          ports: [{protocol: TCP, port: 80, endPort: 90}]
      egress:
        - to: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}]
          ports: [{port: dns}]
- only: *main
  object:
    apiVersion: networking.k8s.io/v1
    kind: Ingress
    metadata: {name: web}
    spec:
      ingressClassName: traefik
      defaultBackend: {resource: {apiGroup: example.org, kind: Bucket, name: static}}
      tls: [{hosts: ["*.example.org"], secretName: tls}]
      rules:
        - host: web.example.org
          http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
    status: {loadBalancer: {ingress: [{ip: 192.0.2.2, hostname: lb.example.org, ports: [{port: 80, protocol: TCP}]}]}}
- only: *main
  object:
    apiVersion: networking.k8s.io/v1
    kind: IngressClass
    metadata: {name: traefik}
    spec:
      controller: example.org/ingress
      parameters: {apiGroup: example.org, kind: Settings, name: a, scope: Namespace, namespace: default}
- only: *main
  object:
    apiVersion: networking.k8s.io/v1
    kind: IPAddress
    metadata: {name: 192.0.2.7}
    spec: {parentRef: {group: example.org, resource: gateways, namespace: default, name: web}}
- only: *main
  object:
    apiVersion: networking.k8s.io/v1
    kind: ServiceCIDR
    metadata: {name: part}
    spec: {cidrs: [10.96.0.0/16]}
    status: {conditions: *conditions}
