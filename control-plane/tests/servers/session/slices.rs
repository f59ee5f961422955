//! What the change of one endpoint costs each node.

use k8s_openapi::api::discovery::v1::EndpointSlice;
use pintle_kube_codec::Codec as _;
use pintle_proto::patch;
use prost::Message as _;

use super::*;

const KEY: &str = "default/web";

fn slice(endpoints: usize) -> EndpointSlice {
    let endpoint = |number: usize| {
        let uid = (number as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        json!({"addresses": [format!("10.245.{}.{}", number / 250, number % 250 + 1)],
            "conditions": {"ready": true, "serving": true, "terminating": false}, "nodeName": format!("worker-{number}"),
            "targetRef": {"kind": "Pod", "namespace": "default", "name": format!("web-7d9c5b6f4-{:05x}", uid >> 108), "uid": format!("{uid:032x}")}})
    };
    json(
        json!({"metadata": {"name": "web", "namespace": "default"}, "addressType": "IPv4",
        "ports": [{"name": "", "port": 80}], "endpoints": (0..endpoints).map(endpoint).collect::<Vec<_>>()}),
    )
}

/// The next delta that changes or patches the slice.
async fn next(session: &mut Session) -> Delta {
    loop {
        while let Some(delta) = session.deltas.pop() {
            let patched = delta.slice_patches.iter().map(|patch| &patch.key);
            let changed = delta.changes.iter().map(|change| &change.key);
            if patched.chain(changed).any(|key| key == KEY) {
                return delta;
            }
        }
        assert!(session.receive().await.is_none());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_endpoint_travels_alone_to_a_node_that_takes_patches() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 78]).await;
    let control_plane = &server.control_plane;
    let admin = control_plane.client(UserInfo::apiserver());
    let open = async |node: &str, slice_patches| {
        let hello = Hello {
            node_name: node.to_owned(),
            slice_patches,
            ..hello(control_plane, 0)
        };
        let channel = join(control_plane, node).await;
        Session::open(&channel, hello).await.unwrap()
    };
    let mut new = open("node-a", true).await;
    let mut old = open("node-b", false).await;
    for count in [100, 1000] {
        let mut stored = admin.create(&slice(count)).await.unwrap();
        old.change(Resource::EndpointSlice, KEY).await.unwrap();
        let sent = new.change(Resource::EndpointSlice, KEY).await.unwrap();
        // An agent patches its own encoding.
        let mut held: EndpointSlice = json(sent);
        for step in 0..3 {
            let endpoints = stored.endpoints.as_mut().unwrap();
            match step {
                0 => endpoints[count / 2].conditions.as_mut().unwrap().ready = Some(false),
                1 => drop(endpoints.remove(count / 2)),
                _ => endpoints.extend(slice(count + 1).endpoints.unwrap().pop()),
            }
            stored = admin.update(&stored).await.unwrap();
            let mut delta = next(&mut new).await;
            // The server's own objects may change in the same delta.
            delta.changes.retain(|change| change.key == KEY);
            delta.settings = None;
            let bytes = delta.encoded_len();
            assert!(
                bytes < 300,
                "step {step} of {count} endpoints: {bytes} bytes"
            );
            let patched = patch::apply(&held.to_json().unwrap(), &delta.slice_patches[0].steps[0]);
            held = EndpointSlice::from_json(&patched.unwrap()).unwrap();
            assert_eq!(held.endpoints, stored.endpoints);
            let whole = old.change(Resource::EndpointSlice, KEY).await.unwrap();
            assert_eq!(json::<EndpointSlice>(whole), held);
        }
        let options = pintle_client::DeleteParams::default();
        admin
            .delete::<EndpointSlice>(Some("default"), "web", &options)
            .await
            .unwrap();
        for session in [&mut new, &mut old] {
            assert_eq!(session.change(Resource::EndpointSlice, KEY).await, None);
        }
    }
    server.stop().await;
}
