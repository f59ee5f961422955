//! The programs of other distributions whose work Pintle does, and the objects by which they are configured.
//!
//! The API stores such an object, and Pintle does not act on it. This one table serves the API's warnings, `pintle why`
//! and `pintle import`.

use serde_json::Value;

use crate::lookup::entries;

/// Label of an import's copy pods and quotas: its ID.
pub const IMPORT_ID: &str = "import.pintle.io/id";
/// Annotation of a workload that an import has stopped: its former replicas.
pub const IMPORT_REPLICAS: &str = "import.pintle.io/replicas";

/// A program that `pintle import` leaves behind.
#[derive(Debug, PartialEq, Eq)]
pub struct Program {
    /// Its usual spelling.
    pub name: &'static str,
    /// Parts of the names of its images.
    pub images: &'static [&'static str],
    /// The names of its charts, with which the names of its objects begin.
    pub names: &'static [&'static str],
    /// The namespaces that it has to itself.
    pub namespaces: &'static [&'static str],
    /// Outside `kube-system` the same image is an application.
    pub is_system_only: bool,
    /// What does its work on Pintle.
    pub instead: &'static str,
}

macro_rules! programs {
    ($($constant:ident = $name:literal, $images:expr, $names:expr, $namespaces:expr, $system:literal, $instead:literal;)*) => {
        $(
            #[doc = $name]
            pub static $constant: Program = Program {
                name: $name, images: &$images, names: &$names, namespaces: &$namespaces, is_system_only: $system, instead: $instead,
            };
        )*
        /// Every program.
        pub static PROGRAMS: &[&Program] = &[$(&$constant),*];
    };
}

programs! {
    CILIUM = "Cilium", ["cilium/cilium", "cilium/operator", "cilium/hubble-relay", "cilium/hubble-ui"], ["cilium", "hubble"], ["cilium", "cilium-system", "cilium-secrets"], false,
        "the pod network, policies and load balancers are built in";
    CALICO = "Calico", ["calico/", "calico-", "tigera/operator"], ["calico", "tigera-operator", "canal"], ["calico-system", "calico-apiserver", "tigera-operator"], false,
        "the pod network and policies are built in";
    ANTREA = "Antrea", ["antrea/"], ["antrea"], [], false, "the pod network and policies are built in";
    FLANNEL = "Flannel", ["flannel"], ["flannel", "kube-flannel"], ["kube-flannel"], false, "the pod network is built in";
    MULTUS = "Multus", ["multus-cni"], ["multus"], [], false, "second networks are built in; install the CNI plugins on each node";
    KUBE_PROXY = "kube-proxy", ["/kube-proxy"], ["kube-proxy"], [], true, "Services are built in";
    METALLB = "MetalLB", ["metallb/", "metallb-"], ["metallb"], ["metallb", "metallb-system"], false, "load balancers are built in";
    KUBE_VIP = "kube-vip", ["kube-vip"], ["kube-vip", "kubevip"], [], false, "load balancers and `apiAddress` are built in";
    COREDNS = "CoreDNS", ["coredns", "k8s-dns-node-cache"], ["coredns", "kube-dns", "node-local-dns"], [], true, "cluster DNS is built in";
    METRICS_SERVER = "metrics-server", ["metrics-server"], ["metrics-server"], [], false, "the metrics API is built in";
    LOCAL_PATH = "local-path-provisioner", ["local-path-provisioner"], ["local-path"], ["local-path-storage"], false,
        "the built-in provisioner serves its classes";
    SERVICE_LB = "ServiceLB", ["klipper-lb"], ["svclb"], [], false, "the cluster setting `loadBalancerNodeAddresses` serves the nodes' addresses";
    K3S_TRAEFIK = "k3s's Traefik", ["rancher/mirrored-library-traefik"], [], [], true, "the cluster setting `traefik` installs Traefik for Ingresses";
    K3S = "k3s", ["klipper-helm", "rancher/helm-controller", "k3s-io/helm-controller"], ["k3s"], [], false, "Pintle is the distribution";
    SYSTEM_UPGRADE = "system-upgrade-controller", ["system-upgrade-controller"], ["system-upgrade"], ["system-upgrade"], false, "use `pintle upgrade`";
    SPEGEL = "Spegel", ["spegel"], ["spegel"], ["spegel"], false, "the cluster setting `imageSharing` shares images between nodes";
    LONGHORN = "Longhorn", ["longhornio/"], ["longhorn"], ["longhorn-system"], false,
        "it is never copied; its claims move as files, into the class that --storage-class names";
    ROOK = "Rook", ["rook/ceph"], ["rook-ceph"], ["rook-ceph"], false,
        "it is never copied; its claims move as files, into the class that --storage-class names";
}

impl Program {
    /// Whether a container in this namespace runs the program.
    pub fn has_image(&self, namespace: &str, image: &str) -> bool {
        (!self.is_system_only || namespace == "kube-system")
            && self.images.iter().any(|it| image.contains(it))
    }

    /// Whether an object has one of the program's names, with or without a suffix.
    pub fn has_name(&self, name: &str) -> bool {
        let mut rests = self.names.iter().filter_map(|it| name.strip_prefix(it));
        rests.any(|it| it.is_empty() || it.starts_with(['-', ':', '.']))
    }
}

/// The objects that follow a convention.
#[derive(Debug, PartialEq, Eq)]
pub enum Pattern {
    /// These kinds of an API group.
    Kinds(&'static str, &'static [&'static str]),
    /// The other kinds of an API group and its subgroups, which mostly hold the program's own state.
    Group(&'static str),
    /// The ConfigMap of this name in `kube-system`.
    ConfigMap(&'static str),
    /// The Services that have an annotation with this prefix.
    Annotation(&'static str),
    /// The same, while the cluster setting that is named second is unset.
    AnnotationWithout(&'static str, &'static str),
}

/// What `pintle import` does with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It becomes a setting or another object.
    Translated,
    /// It is not needed.
    Replaced,
    /// Something would be lost, so the owner must decide.
    Unsupported,
}

/// A way to configure a program that Pintle does not follow.
#[derive(Debug, PartialEq, Eq)]
pub struct Convention {
    /// Its objects.
    pub pattern: Pattern,
    /// The program that reads them.
    pub program: &'static Program,
    /// What an import does with them.
    pub fate: Fate,
    /// What to do on Pintle, as an imperative.
    pub instead: &'static str,
}

const POLICY: &str =
    "use NetworkPolicy or ClusterNetworkPolicy, which `pintle import --check` writes";
const POOLS: &str = "use the cluster setting `loadBalancerPools`";
const BGP: &str = "create a BGPNeighbor";
const ARP: &str = "remove it: the nodes of an address's subnet announce it";
const REMOVE: &str = "remove it";

const fn row(
    pattern: Pattern,
    program: &'static Program,
    fate: Fate,
    instead: &'static str,
) -> Convention {
    Convention {
        pattern,
        program,
        fate,
        instead,
    }
}

/// The first row that matches an object counts.
#[rustfmt::skip]
static CONVENTIONS: &[Convention] = {
    use Fate::{Replaced, Translated, Unsupported};
    use Pattern::{Annotation, AnnotationWithout, ConfigMap, Group, Kinds};
    &[
        row(Kinds("cilium.io", &["CiliumNetworkPolicy", "CiliumClusterwideNetworkPolicy"]), &CILIUM, Translated, POLICY),
        row(Kinds("cilium.io", &["CiliumLoadBalancerIPPool"]), &CILIUM, Translated, POOLS),
        row(Kinds("cilium.io", &["CiliumBGPPeeringPolicy", "CiliumBGPClusterConfig", "CiliumBGPPeerConfig", "CiliumBGPAdvertisement"]), &CILIUM, Translated, BGP),
        row(Kinds("cilium.io", &["CiliumL2AnnouncementPolicy"]), &CILIUM, Translated, ARP),
        row(Kinds("cilium.io", &["CiliumEgressGatewayPolicy", "CiliumLocalRedirectPolicy", "CiliumClusterwideEnvoyConfig", "CiliumBGPNodeConfigOverride"]), &CILIUM, Unsupported,
            "do without it, or run Cilium with `podNetwork: cni`"),
        // Tetragon shares the group, and needs no Cilium.
        row(Kinds("cilium.io", &["CiliumEndpoint", "CiliumEndpointSlice", "CiliumIdentity", "CiliumNode", "CiliumNodeConfig", "CiliumCIDRGroup", "CiliumPodIPPool",
            "CiliumBGPNodeConfig", "CiliumEnvoyConfig", "CiliumGatewayClassConfig", "CiliumExternalWorkload"]), &CILIUM, Replaced, REMOVE),
        row(Kinds("projectcalico.org", &["NetworkPolicy", "GlobalNetworkPolicy"]), &CALICO, Translated, POLICY),
        row(Kinds("projectcalico.org", &["BGPPeer"]), &CALICO, Unsupported, BGP),
        row(Kinds("projectcalico.org", &["HostEndpoint"]), &CALICO, Unsupported, "use the host's firewall"),
        row(Group("projectcalico.org"), &CALICO, Replaced, REMOVE),
        row(Group("tigera.io"), &CALICO, Replaced, REMOVE),
        row(Kinds("antrea.io", &["NetworkPolicy", "ClusterNetworkPolicy", "Egress"]), &ANTREA, Unsupported, "use Kubernetes' NetworkPolicy or ClusterNetworkPolicy"),
        row(Group("antrea.io"), &ANTREA, Replaced, REMOVE),
        row(Kinds("metallb.io", &["IPAddressPool"]), &METALLB, Translated, POOLS),
        row(Kinds("metallb.io", &["AddressPool"]), &METALLB, Unsupported, POOLS),
        row(Kinds("metallb.io", &["BGPPeer", "BGPAdvertisement"]), &METALLB, Translated, BGP),
        row(Kinds("metallb.io", &["L2Advertisement"]), &METALLB, Translated, ARP),
        row(Group("metallb.io"), &METALLB, Replaced, REMOVE),
        row(Group("frrk8s.metallb.io"), &METALLB, Replaced, REMOVE),
        row(Kinds("helm.cattle.io", &["HelmChart"]), &K3S, Replaced, "manage the release with Helm or Flux"),
        row(Kinds("helm.cattle.io", &["HelmChartConfig"]), &K3S, Unsupported, "install the chart with Helm or Flux, and pass these values"),
        row(Group("k3s.cattle.io"), &K3S, Replaced, REMOVE),
        row(Kinds("upgrade.cattle.io", &["Plan"]), &SYSTEM_UPGRADE, Replaced, "use `pintle upgrade`"),
        row(Group("longhorn.io"), &LONGHORN, Replaced, REMOVE),
        row(Kinds("ceph.rook.io", &["CephObjectStore"]), &ROOK, Unsupported, "copy its buckets with an S3 client"),
        row(Group("ceph.rook.io"), &ROOK, Replaced, REMOVE),
        row(ConfigMap("coredns-custom"), &COREDNS, Translated, "use the cluster setting `dns`"),
        row(ConfigMap("coredns"), &COREDNS, Translated, "use the cluster setting `dns`"),
        row(ConfigMap("local-path-config"), &LOCAL_PATH, Replaced, "mount the disk on DATA_DIR/volumes"),
        row(ConfigMap("kubevip"), &KUBE_VIP, Translated, POOLS),
        row(AnnotationWithout("metallb.io/address-pool", "loadBalancerPools"), &METALLB, Translated, POOLS),
        row(AnnotationWithout("metallb.universe.tf/address-pool", "loadBalancerPools"), &METALLB, Translated, POOLS),
        row(Annotation("kube-vip.io/loadbalancerIPs"), &KUBE_VIP, Replaced, "use the annotation metallb.io/loadBalancerIPs"),
        row(Annotation("projectcalico.org/loadBalancerIPs"), &CALICO, Replaced, "use the annotation metallb.io/loadBalancerIPs"),
        row(Annotation("service.cilium.io/"), &CILIUM, Unsupported, REMOVE),
    ]
};

/// Whether an API group is `parent` or one of its subgroups.
fn is_within(group: &str, parent: &str) -> bool {
    let rest = group.strip_suffix(parent);
    rest.is_some_and(|it| it.is_empty() || it.ends_with('.'))
}

/// The conventions that an object follows: at most one as a whole, or one for each annotation.
pub fn conventions<'a>(
    group: &'a str,
    kind: &'a str,
    metadata: &'a Value,
) -> impl Iterator<Item = &'static Convention> + 'a {
    let is_service = (group, kind) == ("", "Service");
    let matches = move |row: &&'static Convention| match row.pattern {
        Pattern::Kinds(parent, kinds) => is_within(group, parent) && kinds.contains(&kind),
        Pattern::Group(parent) => is_within(group, parent),
        Pattern::ConfigMap(name) => {
            (group, kind) == ("", "ConfigMap")
                && metadata["name"] == name
                && metadata["namespace"] == "kube-system"
        }
        Pattern::Annotation(prefix) | Pattern::AnnotationWithout(prefix, _) => {
            is_service && entries(&metadata["annotations"]).any(|it| it.0.starts_with(prefix))
        }
    };
    let limit = if is_service { usize::MAX } else { 1 };
    CONVENTIONS.iter().filter(matches).take(limit)
}

impl Convention {
    /// The annotation, unless the convention is about the whole object.
    pub fn annotation(&self) -> Option<&'static str> {
        match self.pattern {
            Pattern::Annotation(key) | Pattern::AnnotationWithout(key, _) => Some(key),
            Pattern::Kinds(..) | Pattern::Group(_) | Pattern::ConfigMap(_) => None,
        }
    }

    /// `this KIND`, or `the annotation KEY`.
    pub fn subject(&self, kind: &str) -> String {
        match self.annotation() {
            Some(key) => format!("the annotation {key}"),
            None => format!("this {kind}"),
        }
    }

    /// The API's warning for a write. A program's own state gets none, nor does what depends on a setting.
    pub fn warning(&self, kind: &str) -> Option<String> {
        if self.instead == REMOVE && self.fate == Fate::Replaced
            || matches!(self.pattern, Pattern::AnnotationWithout(..))
        {
            return None;
        }
        Some(format!(
            "Pintle does not read {}, so it has no effect unless {} runs in this cluster; {}",
            self.subject(kind),
            self.program.name,
            self.instead
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_programs_own_objects_follow_its_conventions() {
        let custom = |namespace: &str| json!({"name": "coredns-custom", "namespace": namespace});
        let annotated = json!({"annotations": {"service.cilium.io/global": "true", "metallb.io/address-pool": "a"}});
        let none = Value::Null;
        for (group, kind, metadata, found, warnings) in [
            ("cilium.io", "CiliumNetworkPolicy", &none, 1, 1),
            ("cilium.io", "CiliumEndpoint", &none, 1, 0),
            ("cilium.io", "TracingPolicy", &none, 0, 0),
            ("crd.projectcalico.org", "NetworkPolicy", &none, 1, 1),
            ("networking.k8s.io", "NetworkPolicy", &none, 0, 0),
            ("notmetallb.io", "IPAddressPool", &none, 0, 0),
            ("", "ConfigMap", &custom("kube-system"), 1, 1),
            ("", "ConfigMap", &custom("dns"), 0, 0),
            ("", "Service", &annotated, 2, 1),
            ("", "Pod", &annotated, 0, 0),
        ] {
            let rows: Vec<_> = conventions(group, kind, metadata).collect();
            let warned = rows.iter().filter_map(|it| it.warning(kind)).count();
            assert_eq!((rows.len(), warned), (found, warnings), "{group} {kind}");
        }
    }
}
