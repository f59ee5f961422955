//! Waits until a container that serves a Service listens.
//!
//! A container without a readiness probe is ready as soon as it runs. Elsewhere the second
//! that the kubelet takes to notice covers the moment until its program listens; here the
//! endpoints would be faster than the program, and connections be refused. So a container
//! whose pod a Service selects counts as started when its ports listen, or after a while.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_datapath::service::Listeners;
use pintle_kube_types::selector::contains_all;
use pintle_util::sort::CollectTree as _;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// How long a container may take to listen; after that it counts as started all the same.
const PATIENCE: Duration = Duration::from_secs(1);
/// The kernel does not report that a socket listens, so it is polled, with pauses of this fraction of the wait so far.
const PAUSE_DIVISOR: u32 = 6;
/// One poll at a time: many pods may start at once, and the fallback to /proc takes milliseconds.
static LOOKING: Semaphore = Semaphore::const_new(1);

/// Waits, when there is anything to wait for.
pub(super) async fn wait(
    pod: &Pod,
    container: &Container,
    services: &[Arc<Service>],
    shim_pid: i32,
) {
    if container.readiness_probe.is_some() || container.startup_probe.is_some() {
        return;
    }
    let wanted = target_ports(pod, services);
    if wanted.is_empty() {
        return;
    }
    let listening = async {
        let (began, mut socket) = (Instant::now(), None);
        while let Ok(turn) = LOOKING.acquire().await {
            let poll = move || (listening(shim_pid, &mut socket), socket);
            socket = match tokio::task::spawn_blocking(poll).await {
                Ok((Some(ports), socket)) if !wanted.is_subset(&ports) => socket,
                _ => return,
            };
            drop(turn);
            tokio::time::sleep(Duration::from_millis(1).max(began.elapsed() / PAUSE_DIVISOR)).await;
        }
    };
    if tokio::time::timeout(PATIENCE, listening).await.is_err() {
        tracing::debug!(pod = ?pod.metadata.name, ?wanted, "timed out waiting for the pod to listen on its ports");
    }
}

/// The TCP ports at which Services expect the pod.
fn target_ports(pod: &Pod, services: &[Arc<Service>]) -> BTreeSet<u16> {
    services
        .iter()
        .filter(|service| service.metadata.namespace == pod.metadata.namespace)
        .filter_map(|service| service.spec.as_ref())
        .filter(|spec| {
            let labels = pod.metadata.labels.as_ref();
            spec.selector
                .as_ref()
                .is_some_and(|selector| !selector.is_empty() && contains_all(selector, labels))
        })
        .flat_map(|spec| spec.ports.iter().flatten())
        .filter(|port| port.protocol.as_deref().unwrap_or("TCP") == "TCP")
        .filter_map(|port| target_port(pod, port))
        .collect_tree()
}

fn target_port(pod: &Pod, port: &ServicePort) -> Option<u16> {
    let number = match &port.target_port {
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(name)) => {
            pod.spec
                .as_ref()?
                .containers
                .iter()
                .flat_map(|container| container.ports.iter().flatten())
                .find(|port| port.name.as_deref() == Some(name))?
                .container_port
        }
        None => port.port,
    };
    u16::try_from(number).ok()
}

/// Ports that listen in a process's network namespace; `None` when that has gone.
fn listening(pid: i32, socket: &mut Option<Listeners>) -> Option<BTreeSet<u16>> {
    let netns = File::open(format!("/proc/{pid}/ns/net")).ok()?;
    if socket.is_none() {
        *socket = Listeners::open(&netns).ok();
    }
    let ports = socket.as_mut().and_then(|it| it.ports().ok());
    ports.or_else(|| listening_in_proc(pid))
}

fn listening_in_proc(pid: i32) -> Option<BTreeSet<u16>> {
    let sockets = crate::stats::sockets::listening(u32::try_from(pid).ok()?)?;
    Some(
        sockets
            .iter()
            .map(std::net::SocketAddr::port)
            .collect_tree(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ports_of_the_services_that_select_the_pod() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"namespace": "ns", "labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]}
        }))
        .unwrap();
        let service = |namespace: &str, selector: serde_json::Value, port: serde_json::Value| {
            Arc::new(
                serde_json::from_value::<Service>(json!({
                    "metadata": {"namespace": namespace}, "spec": {"selector": selector, "ports": [port]}
                }))
                .unwrap(),
            )
        };
        let services = [
            service(
                "ns",
                json!({"app": "web"}),
                json!({"port": 80, "targetPort": "http"}),
            ),
            service("ns", json!({"app": "web"}), json!({"port": 90})),
            service(
                "ns",
                json!({"app": "web"}),
                json!({"port": 53, "protocol": "UDP"}),
            ),
            service("ns", json!({"app": "db"}), json!({"port": 1})),
            service("ns", json!({}), json!({"port": 2})),
            service("other", json!({"app": "web"}), json!({"port": 3})),
        ];
        assert_eq!(target_ports(&pod, &services), [90, 8080].into());
    }

    #[test]
    fn sock_diag_and_proc_list_the_same_ports() {
        use std::net::{TcpListener, UdpSocket};

        if !pintle_needs::root() {
            return;
        }
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let (thread, mut socket) = (nix::unistd::gettid().as_raw(), None);
        assert_eq!(listening(thread, &mut socket), Some([].into()));
        let _tcp = ["0.0.0.0:80", "[::]:443"].map(|it| TcpListener::bind(it).unwrap());
        let _udp = UdpSocket::bind("0.0.0.0:53").unwrap();
        assert_eq!(listening_in_proc(thread), Some([80, 443].into()));
        assert_eq!(listening(thread, &mut socket), listening_in_proc(thread));
        assert!(socket.is_some());
        assert_eq!(listening(i32::MAX, &mut socket), None);
    }
}
