//! The API objects of the histories. Pure.

use std::net::IpAddr;

use pintle_lab::Request;
use serde_json::{Value, json};

use super::addresses::{
    BALANCER_CIDRS, BYSTANDER_PORTS, EXTERNAL_CIDRS, SERVICE_CIDRS, SERVICE_PORT, Slot, outside_ips,
};
use super::history::{Condition, Family, Host, Node, Port, Protocol, Setting};

pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(super) const SERVICES: &str = "/api/v1/namespaces/default/services";
pub(super) const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// What a history's objects and sockets have in common.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    pub(super) slot: Slot,
    pub(super) protocol: Protocol,
    pub(super) family: Family,
}

impl Scope {
    pub(super) fn service(self, number: u8, settings: &[Setting]) -> Value {
        let Self {
            slot,
            protocol,
            family,
        } = self;
        let mut spec = json!({
            "type": "LoadBalancer", "loadBalancerClass": "example.com/router", "ipFamilies": [family.api_name()],
            "clusterIP": slot.ip(SERVICE_CIDRS, family, number), "externalIPs": [slot.ip(EXTERNAL_CIDRS, family, number)],
            "ports": [{"name": "p", "port": SERVICE_PORT, "protocol": protocol.api_name(), "nodePort": slot.port(Port::Node(number))}],
        });
        for setting in settings {
            match setting {
                Setting::ExternalLocal => spec["externalTrafficPolicy"] = json!("Local"),
                Setting::InternalLocal => spec["internalTrafficPolicy"] = json!("Local"),
                Setting::Affinity => spec["sessionAffinity"] = json!("ClientIP"),
                Setting::SourceRange(machine) => {
                    let (ip, length) = (
                        outside_ips(*machine)[family.index()],
                        [32, 128][family.index()],
                    );
                    spec["loadBalancerSourceRanges"] = json!([format!("{ip}/{length}")]);
                }
            }
        }
        service(&slot.name(number), &spec)
    }

    /// Assigns the address, as an external load balancer does.
    pub(super) fn status(self, number: u8) -> Request {
        let ingress = json!([{"ip": self.slot.ip(BALANCER_CIDRS, self.family, number)}]);
        let path = format!("{SERVICES}/{}/status", self.slot.name(number));
        Request::patch(
            &path,
            &json!({"status": {"loadBalancer": {"ingress": ingress}}}),
        )
    }

    pub(super) fn slice(self, number: u8, endpoints: &[Value]) -> Value {
        let port = json!({"name": "p", "port": self.slot.port(Port::Backend), "protocol": self.protocol.api_name()});
        slice(&self.slot.name(number), self.family, &[port], endpoints)
    }

    /// The mapping of the host port, for both the API and the portmap plugin.
    pub(super) fn host_ports(self) -> Value {
        let [host, container] = [Port::Host, Port::Backend].map(|it| self.slot.port(it));
        json!([{"hostPort": host, "containerPort": container, "protocol": self.protocol.api_name()}])
    }
}

fn service(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

fn slice(service: &str, family: Family, ports: &[Value], endpoints: &[Value]) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family.api_name(),
        "metadata": {"name": slice_name(service, family), "labels": {"kubernetes.io/service-name": service}},
        "ports": ports, "endpoints": endpoints,
    })
}

pub(super) fn slice_name(service: &str, family: Family) -> String {
    format!("{service}-{}", family.index())
}

pub(super) fn endpoint(host: Host, ip: IpAddr, condition: Condition) -> Value {
    let conditions = json!({
        "ready": condition == Condition::Ready, "serving": condition != Condition::NotReady,
        "terminating": condition == Condition::Terminating,
    });
    json!({"addresses": [ip], "nodeName": host.node().map(Node::name), "conditions": conditions})
}

/// A dual-stack UDP Service of the judge's own and its slices, which lead to the same ports of node A's pod.
fn own_service(number: u8, ports: &[u16], has_node_ports: bool, pod: [IpAddr; 2]) -> [Value; 3] {
    let name = Slot::OWN.name(number);
    let port = |it: &u16| json!({"name": format!("p{it}"), "port": it, "protocol": "UDP"});
    let mut ports: Vec<_> = ports.iter().map(port).collect();
    let [v4, v6] = Family::BOTH.map(|family| {
        let endpoint = endpoint(Host::Pod(Node::A), pod[family.index()], Condition::Ready);
        slice(&name, family, &ports, &[endpoint])
    });
    for port in ports.iter_mut().filter(|_| has_node_ports) {
        port["nodePort"] = port["port"].clone();
    }
    let ips = Family::BOTH.map(|it| Slot::OWN.ip(SERVICE_CIDRS, it, number));
    let spec = json!({
        "type": if has_node_ports { "NodePort" } else { "ClusterIP" }, "ipFamilyPolicy": "RequireDualStack",
        "clusterIP": ips[0], "clusterIPs": ips, "ports": ports,
    });
    [v4, v6, service(&name, &spec)]
}

/// The Service whose new port shows that a node has applied all earlier writes.
pub(super) fn marker(port: u16, pod: [IpAddr; 2]) -> [Value; 3] {
    own_service(0, &[port], false, pod)
}

/// The Service with the [`BYSTANDER_PORTS`].
pub(super) fn bystander(pod: [IpAddr; 2]) -> [Value; 3] {
    own_service(1, &BYSTANDER_PORTS.collect::<Vec<_>>(), true, pod)
}

/// A pod that only provides a network namespace and a cgroup.
pub(super) fn pod(name: &str, host: Host, ports: &Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "nodeName": host.node().map(Node::name), "tolerations": [{"operator": "Exists"}],
            "automountServiceAccountToken": false, "enableServiceLinks": false,
            "containers": [{
                "name": "sleep", "image": "busybox:1.36", "imagePullPolicy": "Never", "ports": ports,
                "command": ["sh", "-c", "trap exit TERM; sleep 86400 & wait"], "env": [{"name": "ROLE", "value": name}],
            }],
        },
    });
    if matches!(host, Host::MeshPod(_)) {
        pod["metadata"]["annotations"] = json!({"pintle.io/service-translation": "packet"});
    }
    pod
}
