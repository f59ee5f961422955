//! The reference of settings, from which a test generates the tables of `docs/configuration.md`.

use pintle_agent::config::NodeSettings;
use pintle_control_plane::config::ClusterSpec;
use serde::Deserialize as _;
use serde_json::json;

use super::images::ImagesFile;
use super::machine::MachineFile;
use super::resources::ResourcesFile;
use super::server::ServerFile;

/// The keys, their default and their meaning. The last two are Markdown.
type Row = (&'static str, &'static str, &'static str);

/// The rows under each heading of the page.
#[rustfmt::skip]
pub(crate) const SECTIONS: &[(&str, &[Row])] = &[
    ("Node settings", &[
        ("nodeName", "host name in lower case", "name of the Node; at most 63 characters"),
        ("join tokenFile", "none", "the server to join, as `HOST:PORT`, and a file with the join token; they apply only to a machine's [first start](machines.md#join-without-flags)"),
        ("nodeIp", "`bind`, else [by the routes](networking.md#node-addresses)", "the node's InternalIP"),
        ("nodeExternalIp", "none", "the public IPv4 address of a [node behind NAT](networking.md#nodes-behind-nat)"),
        ("excludeInterfaces", "none", "[interfaces](networking.md#host-interfaces) that serve no NodePorts, host ports or external addresses"),
        ("closeInterfaces", "none", "interfaces on which only nodes reach ClusterIPs, pod addresses and VXLAN"),
        ("hostFirewall", "`auto`", "new connections of external clients [pass the host's netfilter rules](networking.md#filter-external-clients) while it has any; `enforce`: always, and without an accept rule; `bypass`: never"),
        ("masquerade", "`netfilter`", "`ebpf`: pods' outbound TCP [bypasses netfilter](networking.md#masquerade)"),
        ("xdp", "`auto`", "`on` attaches [XDP](networking.md#xdp), which may reset the link; `off` detaches it"),
        ("kubeletPort", "the cluster's `defaultKubeletPort`", "the node's [HTTPS port](runtime.md#the-nodes-https-port) for scrapers; `0` is off"),
        ("proxyHealthPort", "`0`: off", "serves kube-proxy's `/healthz` and `/livez` to external load balancers, usually on 10256"),
        ("nodeLabels", "none", "labels of the Node, within the rules of NodeRestriction"),
        ("nodeTaints", "none", "taints with which the Node is created, each `KEY[=VALUE]:EFFECT`; change those of an existing Node with `kubectl taint`"),
        ("maxPods", "`110`", "pod capacity"),
        ("podPidsLimit", "unlimited", "maximum processes per pod, 1 to 4194304"),
        ("seccompDefault", "`true`", "containers without a `seccompProfile` get [`RuntimeDefault`](security.md#seccomp); Kubernetes' default is `false`"),
        ("allowedUnsafeSysctls", "none", "[sysctls](security.md#sysctls) that pods may set beyond the safe set"),
        ("evictionHard", "100Mi of memory; 5 % of disk space, inodes and process IDs", "thresholds below which [pods are evicted](node-resources.md#node-pressure-eviction)"),
        ("evictionSoft evictionSoftGracePeriod evictionMaxPodGracePeriod", "none, none, `0`", "soft thresholds, their grace periods, and the seconds that evicted pods get"),
        ("evictionMinimumReclaim", "none", "how far above a threshold eviction continues"),
        ("evictionPressureTransitionPeriod", "`5m`", "how long a pressure condition outlasts its cause"),
        ("systemReserved kubeReserved", "none", "[resources that pods do not get](node-resources.md#reserved-resources)"),
        ("memorySwap.swapBehavior", "`NoSwap`", "`LimitedSwap` lets [Burstable pods swap](node-resources.md#swap)"),
        ("userspaceOOMKill", "`true`", "`false` only reports containers over their memory limit on a host [without the memory controller](node-resources.md#without-the-memory-controller)"),
        ("shutdownGracePeriod shutdownGracePeriodCriticalPods shutdownGracePeriodByPodPriority", "60 s, then 20 s for critical pods", "how pods stop at [shutdown](node-resources.md#shutdown)"),
        ("cgroupParent", "root of cgroup v2", "an existing cgroup directory for pods; no cgroup on its path may have processes"),
        ("kubeletDir", "`/var/lib/kubelet` (`DATA_DIR/kubelet`)", "the directory of [pods' volumes](storage.md#the-kubelet-directory), shared with [CSI drivers](storage.md#csi-drivers) and [device plugins](devices.md)"),
        ("volumeDisks", "none", "[further disks](storage.md#several-disks) for built-in volumes, as `NAME: DIRECTORY`"),
        ("cdiSpecDirs", "`[/etc/cdi, /var/run/cdi]`", "directories of [CDI specs](devices.md#cdi); a later one takes precedence"),
        ("runtimeHandlers", "none", "further [handlers for RuntimeClasses](runtime.md#runtimeclass), each `default` or `nvidia`"),
        ("containerLogDir", "`/var/log` (`DATA_DIR/agent/var-log`)", "parent of the [log directories](runtime.md#log-files) `pods` and `containers`"),
        ("containerLogMaxSize containerLogMaxFiles", "`10Mi`, `5`", "the size at which a [container's log](runtime.md#log-files) is rotated, at least `1Mi`, and its number of files, 2 to 16"),
        ("watchdogDevice",  "`/dev/watchdog` (none)", "the watchdog for [fencing](node-loss.md#fencing)"),
        ("staticPodPath", "`/etc/pintle/manifests` (`DATA_DIR/manifests`)", "the directory of [static pods](static-pods.md)"),
        ("dataPathMemory", "1/256 of RAM, between `8Mi` and `1Gi`", "memory budget of the [BPF maps](limits.md#bpf-maps), at least `8Mi`; it also sets the [connection limit](limits.md#connection-tracking)"),
        ("podNetwork", "`pintle`", "`cni` uses [third-party plugins](networking.md#third-party-cni-plugins)"),
        ("cniConfDir", "`/etc/cni/net.d`", "network configurations; requires `podNetwork: cni`"),
        ("cniBinDirs", "`[/opt/cni/bin, /usr/lib/cni]`", "plugin directories, for `podNetwork: cni`, `cniChain` and [second networks](second-networks.md)"),
        ("cniChain", "none", "the `.conflist` whose [plugins run after Pintle's network](meshes.md#chained-cni-plugins)"),
        ("registries.HOST.mirrors", "none", "mirrors that are tried before the [registry](images.md#registries); the host `\"*\"` stands for all others"),
        ("registries.HOST.username registries.HOST.password registries.HOST.passwordFile", "none", "the node's login, for all pods"),
        ("registries.HOST.caFile registries.HOST.certFile registries.HOST.keyFile", "none", "additional CAs, and a client certificate with its key"),
        ("registries.HOST.insecureSkipVerify registries.HOST.plainHttp", "`false`; HTTP on loopback", "accept any certificate, or use HTTP"),
        ("imagePullCredentialsVerificationPolicy", "`NeverVerifyPreloadedImages`", "`NeverVerify` lets any pod use a [private image](images.md#pull-secrets) on the node"),
        ("imageCacheSize", "a tenth of the file system", "compressed layers kept [for other nodes](images.md#sharing-between-nodes), such as `20Gi`; with `0` the node only fetches"),
        ("imageGCHighThresholdPercent imageGCLowThresholdPercent imageMinimumGCAge imageMaximumGCAge", "`85`, `80`, `2m`, none", "[image garbage collection](images.md#garbage-collection)"),
        ("dns.upstreams", "from `/etc/resolv.conf`", "upstream [nameservers](networking.md#dns), as `ADDR:PORT` or `\"[fe80::1%eth0]:53\"`"),
    ]),
    ("Server settings", &[
        ("bind", "`127.0.0.1`; with `apiAddress` or `--join`, `nodeIp` or this machine's address on that network", "API listen address"),
        ("port", "`6443`", "API port"),
        ("advertise", "`bind`, or the node IP if that is `0.0.0.0`", "API address advertised to nodes and pods"),
        ("tlsSans", "none", "additional names and addresses in the API certificate"),
        ("kubeconfig", "`/etc/pintle/admin.kubeconfig`", "where the admin kubeconfig is written"),
        ("kubeconfigMode kubeconfigGroup", "`0600`, or `0640` with a group", "its octal mode, and its group as a number or a name in `/etc/group`; **every reader is a cluster administrator**"),
        ("addonPath", "`/etc/pintle/addons` (`DATA_DIR/addons`)", "the directory of [manifests that are applied and pruned](addons.md)"),
        ("nodeCertificateLife", "`365d`", "validity of node certificates"),
        ("secretsKeyFile", "none: derived from the CA key", "[root keys for Secrets](security.md#use-a-key-file), one per line; read at startup"),
        ("authenticationConfigFile", "none", "an `AuthenticationConfiguration` for [OIDC login](security.md#oidc-login); reloaded"),
        ("raftPort", "`2380`", "Raft port; closed on a single server"),
        ("storeQuota", "follows memory and disk", "this server's limits of the [store's quota](clusters.md#store-quota); at least `16Mi`"),
        ("raftAdvertise", "the API's address", "Raft address advertised to other servers"),
        ("podCidr", "`10.244.0.0/16`", "each node is allocated a /24; see also [dual stack](networking.md#dual-stack)"),
        ("serviceCidr", "`10.96.0.0/16`", "ClusterIPs; the tenth address is the cluster DNS"),
        ("clusterDomain", "`cluster.local`", "cluster DNS domain"),
        ("forwarding", "`snat`", "default [forwarding mode](networking.md#direct-server-return): `snat` or `dsr`"),
        ("etcdListen", "disabled", "address of the [etcd API](clusters.md#the-etcd-api)"),
        ("datastore", "built-in store", "URL of an [external etcd](clusters.md#external-etcd)"),
        ("datastoreCa", "none", "CA bundle; required with `etcds://`"),
        ("datastoreCert datastoreKey", "none", "client certificate and key for etcd"),
    ]),
    ("Audit log", &[
        ("audit.policyFile", "required", "an `audit.k8s.io/v1` Policy; read at startup"),
        ("audit.logPath", "required", "a file, or `-` for standard output"),
        ("audit.maxSize", "`100Mi`", "the file is rotated at this size; at least `1Mi`"),
        ("audit.maxBackups", "`10`", "rotated files to keep; `0` keeps all"),
        ("audit.maxAge", "none", "older rotated files are deleted at startup and at each rotation, such as `30d`"),
    ]),
    ("Backups", &[
        ("backup.destination", "`DATA_DIR/backups`, unencrypted", "the absolute path of a directory, `s3://BUCKET/PREFIX`, or `none` to give up a destination"),
        ("backup.keyFile", "required with a destination", "from `pintle backup keygen`; the first line encrypts, and all decrypt"),
        ("backup.interval", "`6h`", "time between backups; `0s` turns the schedule off"),
        ("backup.keep", "`28`", "scheduled backups to keep; as many manual ones are kept beside them"),
        ("backup.keepDaily", "`14` with a destination, otherwise `0`", "earlier days whose last scheduled backup is kept too"),
        ("backup.keepWeekly", "`8` with a destination, otherwise `0`", "earlier weeks whose last scheduled backup is kept too"),
        ("backup.maxSize", "`1Gi` without a destination, else none", "limit for the snapshots of a [series](backup.md#series); the scheduled ones may take half of it, and so may a single one"),
        ("backup.s3.endpoint", "required", "such as `https://s3.eu-west-1.amazonaws.com`"),
        ("backup.s3.region", "`us-east-1`", "the bucket's region"),
        ("backup.s3.credentialsFile", "required", "`NAME=VALUE` lines for `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and optionally `AWS_SESSION_TOKEN`"),
        ("backup.s3.caFile", "the host's CAs", "CA bundle (PEM) used to verify the endpoint"),
        ("backup.volumes", "none", "if present, a claim that is neither [saved](volume-backups.md) nor excluded fails the backup"),
        ("backup.volumes.credentialsFile", "required with S3 and `volumes`", "the credentials that nodes are sent, in the format of `s3.credentialsFile`"),
        ("backup.volumes.timeout", "`2h`", "limit for saving all volumes, again for pruning them, and for checking each repository"),
    ]),
    ("Add-ons and ports", &[
        ("traefik", "`false`", "installs the [ingress controller](ingress.md)"),
        ("traefikImage", "Traefik 3.7.16, pinned by digest", "its image"),
        ("localPathClass", "`false`", "installs the StorageClass [`local-path`](storage.md#the-class-local-path)"),
        ("defaultKubeletPort", "`0`: off", "the [HTTPS port](runtime.md#the-nodes-https-port) of nodes without `kubeletPort`: 10000 to 29999, usually 10250"),
    ]),
    ("Authentication", &[
        ("podSecurity.defaults", "none", "[Pod Security](admission.md#pod-security) levels of namespaces without labels"),
        ("podSecurity.exemptions.usernames podSecurity.exemptions.runtimeClasses podSecurity.exemptions.namespaces", "none", "requests that Pod Security does not check"),
        ("clusterName", "`pintle-` and eight digits of the cluster's ID", "the [name in kubeconfigs](security.md#the-clusters-name)"),
        ("serviceAccountIssuer", "`https://kubernetes.default.svc.` and the cluster domain", "the [issuer of new service account tokens](security.md#the-token-issuer)"),
        ("anonymousAuth", "`false`", "RBAC decides on [requests without credentials](security.md#anonymous-requests), which otherwise get 401"),
    ]),
    ("Isolation", &[
        ("strictNetworkPolicy", "`true`", "egress policies also cover [cluster DNS and the pod's own node](networking.md#strict-egress)"),
        ("denyServiceExternalIPs", "`false`", "refuses new [`externalIPs`](networking.md#address-ownership) entries"),
    ]),
    ("DNS", &[
        ("dns.hosts dns.stubDomains dns.rewrites", "none", "[rules of cluster DNS](networking.md#hosts-stub-domains-and-rewrites); an edit of one in a file writes all three"),
    ]),
    ("History", &[
        ("historyRetention", "`7d`", "how long [recorded changes and the logs of failed containers](history.md#limits) last; `0s` keeps none"),
    ]),
    ("Between nodes", &[
        ("imageSharing", "`false`", "nodes [fetch images from one another](images.md#sharing-between-nodes)"),
        ("wireGuard", "`false`", "[encrypts](wireguard.md) pod and Service traffic between nodes"),
    ]),
    ("Load balancers", &[
        ("loadBalancerRanges", "none", "CIDRs or ranges `FIRST-LAST` for [LoadBalancer Services](load-balancers.md#a-range-of-addresses)"),
        ("loadBalancerPools", "none", "[named pools](load-balancers.md#pools) of addresses, for all Services or for selected ones"),
        ("loadBalancerClasses", "none", "the [values of `loadBalancerClass`](load-balancers.md#classes) that Pintle serves"),
        ("loadBalancerNodeAddresses", "`false`", "serves a LoadBalancer without a pool at the [nodes' own addresses](load-balancers.md#the-nodes-own-addresses)"),
        ("apiAddress", "none", "the [API's virtual IP](clusters.md#one-address-for-the-api)"),
    ]),
    ("Events", &[
        ("eventTtl", "`1h`", "how long an Event is kept after its last write, `1m` to `7d`; Events count toward the [store's quota](clusters.md#store-quota), and a change applies to later writes"),
    ]),
    ("Scheduler", &[
        ("schedulerScoringStrategy", "`LeastAllocated`", "`MostAllocated` turns on [bin packing](scheduling.md#bin-packing)"),
    ]),
    ("Node failure", &[
        ("trafficFailover", "`true`", "[traffic leaves](node-loss.md#traffic) an unreachable node within seconds"),
        ("fencing", "`false`", "a lost node is [reset and tainted](node-loss.md#fencing), so that its StatefulSet pods and volumes move"),
        ("nodeMonitorGracePeriod", "`50s`", "time without a heartbeat before a node becomes Unknown, not counting [lost time](clusters.md#lost-time)"),
        ("nodeStartupGracePeriod", "`1m`", "the grace period of a new node"),
        ("nodeEvictionRate", "`0.1`", "failed nodes tainted for eviction per second, per zone"),
        ("unhealthyZoneThreshold", "`0.55`", "fraction of failed nodes at which a zone is unhealthy"),
        ("secondaryNodeEvictionRate", "`0.01`", "eviction rate in a large unhealthy zone; a small one stops evicting"),
        ("largeClusterSizeThreshold", "`50`", "a zone with more nodes is large"),
        ("defaultNotReadyTolerationSeconds", "`300`", "default toleration of the `not-ready` taint"),
        ("defaultUnreachableTolerationSeconds", "`300`", "default toleration of the `unreachable` taint"),
        ("terminatedPodGcThreshold", "`12500`", "terminated pods to keep; `0` keeps all"),
    ]),
];

/// The fields that the config file accepts below `path`, which serde lists when it refuses an unknown one.
fn fields(path: &str) -> Vec<String> {
    let keys = path.rsplit('.');
    let file = keys.fold(json!({"?": 0}), |value, key| json!({key: value}));
    let errors = [
        MachineFile::deserialize(&file).err(),
        NodeSettings::deserialize(&file).err(),
        ResourcesFile::deserialize(&file).err(),
        ImagesFile::deserialize(&file).err(),
        ServerFile::deserialize(&file).err(),
        ClusterSpec::deserialize(&file).err(),
    ];
    let error = errors.into_iter().flatten().next();
    let error = error.map_or_default(|it| it.to_string());
    let expected = error.strip_prefix("unknown field `?`").unwrap_or_default();
    let names = expected.split('`').skip(1).step_by(2);
    names.map(str::to_owned).collect()
}

/// The path of every setting that the config file accepts.
pub(crate) fn keys() -> Vec<String> {
    let mut pending: Vec<_> = super::keys::ALL.iter().map(ToString::to_string).collect();
    let mut keys = Vec::new();
    while let Some(mut path) = pending.pop() {
        if path == "registries" {
            path.push_str(".HOST");
        }
        let below = fields(&path);
        pending.extend(below.iter().map(|it| format!("{path}.{it}")));
        if below.is_empty() {
            keys.push(path);
        }
    }
    keys
}

#[test]
fn every_setting_is_described() {
    let (accepted, mut described) = (keys(), Vec::new());
    for (names, default, meaning) in SECTIONS.iter().flat_map(|it| it.1) {
        assert!(!default.is_empty() && !meaning.is_empty(), "{names}");
        for name in names.split(' ') {
            let section = format!("{name}.");
            let exists = accepted
                .iter()
                .any(|it| it == name || it.starts_with(&section));
            assert!(exists, "{name} is not a setting");
            assert!(!described.contains(&name), "{name} has two rows");
            described.push(name);
        }
    }
    for key in &accepted {
        assert!(described.contains(&key.as_str()), "add {key} to SECTIONS");
    }
}
