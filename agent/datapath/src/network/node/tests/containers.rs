//! Containers of other runtimes beside pods.

use super::*;
use crate::network::Attachment;

/// Some of their runtimes take no other, and pods may have another kind.
#[test]
fn a_container_of_another_runtime_is_connected_by_veth() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("containers") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, pod, container) = (Namespace::new(), Namespace::new(), Namespace::new());
    let config = test.config();
    let data_path = host.run(move || DataPath::open(&config).unwrap());
    let node = build(&host, state.path(), Some(data_path));
    let pod_ip = attach(&host, &node, "uid-a", &pod);
    let attachment = Attachment {
        network: "pintle".to_owned(),
        container: "c".to_owned(),
        interface: "eth0".to_owned(),
    };
    let (asked, path) = (node.clone(), container.path.clone());
    let connect = move || asked.connect_container(&attachment, &path, Bandwidth::default());
    let connection = host.run(connect).unwrap();
    let own = links(&host)
        .into_iter()
        .find(|link| link.name == connection.host_interface);
    assert_eq!(own.unwrap().kind, Some(InfoKind::Veth));
    host.serve(5300);
    pod.serve(80);
    container.serve(80);
    check_reach(&host, [(&pod, pod_ip), (&container, connection.address)]);
}
