//! Features that are off by default, and the commands that turn them on.

use k8s_openapi::api::core::v1::{Container, Node};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::{self as config, patch_command};
use serde_json::{Value, json};

use super::Cause;
use super::announcement::CONFIG;
use super::balancer::{OPENS_NODE_PORTS, edit_settings, settings};
use super::inquiry::{Inquiry, Need};
use super::words::{Command, some};

/// Seconds for which an Event about a bundled add-on is current. The leader repeats it at least every five minutes.
const EVENT_AGE: i64 = 400;

/// Adds the step that merges `spec` into the cluster's settings.
pub(super) fn offer(cause: Cause, text: &str, spec: &Value) -> Cause {
    let command = Command {
        line: patch_command(spec),
        change: None,
    };
    cause.step(text, Some(command))
}

/// Adds why the add-on of `setting` is missing although that is on.
async fn failure(inquiry: &mut Inquiry<'_>, setting: &str, cause: Cause) -> Cause {
    let found = inquiry
        .get_any(&CONFIG, "", config::NAME, Need::Detail)
        .await;
    let events = match found.found() {
        Some(settings) => inquiry.events(&settings, Need::Detail).await,
        None => Vec::new(),
    };
    let failures = events.iter().filter(|it| it.reason == "AddonFailed");
    let current = failures.filter(|it| it.age < EVENT_AGE);
    cause
        .fact(format!("the cluster setting {setting} is on"))
        .facts(current.map(super::inquiry::Event::describe))
        .advise("See `bundled add-ons` in `pintle status` on the leading server")
}

/// Adds how to get the StorageClass `local-path`.
pub(super) async fn local_path(inquiry: &mut Inquiry<'_>, cause: Cause) -> Cause {
    let key = config::LOCAL_PATH_CLASS;
    match settings(inquiry).await {
        Some(spec) if spec.local_path_class == Some(true) => failure(inquiry, key, cause).await,
        _ => offer(cause, "Install this class", &json!({key: true}))
            .warns("the claims of this class may exceed the disk, which their data can then fill"),
    }
}

/// Whether the settings give a LoadBalancer Service an address.
fn has_addresses(spec: &config::Spec) -> bool {
    spec.load_balancer_node_addresses == Some(true) || !spec.pools().is_empty()
}

/// Adds how to get the bundled ingress controller.
pub(super) async fn traefik(inquiry: &mut Inquiry<'_>, cause: Cause) -> Cause {
    let key = config::TRAEFIK;
    match settings(inquiry).await {
        Some(spec) if spec.traefik == Some(true) => failure(inquiry, key, cause).await,
        Some(spec) if !has_addresses(&spec) => {
            let first = format!(
                "Install the bundled Traefik: set {key}: true, and add unused addresses of the nodes' subnet to {}",
                config::RANGES
            );
            offer(
                cause.step(first, edit_settings()),
                "Or install it, and serve it and all other LoadBalancers on the nodes' addresses",
                &json!({key: true, config::NODE_ADDRESSES: true}),
            )
            .requires("no other load balancer controller runs in the cluster")
            .warns(OPENS_NODE_PORTS)
        }
        _ => offer(cause, "Install the bundled Traefik", &json!({key: true})),
    }
}

/// Adds how `node` gets an image that other nodes have.
pub(super) async fn image_elsewhere(
    inquiry: &mut Inquiry<'_>,
    cause: Cause,
    container: &Container,
    node: &str,
) -> Cause {
    let image = container.image.or_zero();
    let nodes = inquiry.all::<Node>("", Need::Detail).await;
    let mut holders = nodes.unwrap_or_default();
    holders.retain(|holder| holder.name() != node && has_image(holder, image));
    if holders.is_empty() {
        return cause;
    }
    let holders = some(holders.iter().map(Node::name));
    let mut cause = cause.fact(format!("nodes that have an image of this name: {holders}"));
    let key = config::IMAGE_SHARING;
    if settings(inquiry)
        .await
        .is_none_or(|spec| spec.image_sharing != Some(true))
    {
        cause = offer(
            cause,
            "Let nodes fetch images from one another",
            &json!({key: true}),
        )
        .requires("the image was imported, and is in no registry")
        .warns("imported images are then open to all pods of the cluster");
    }
    cause = cause.advise("With sharing on, repeat `pintle image import FILE` on a server");
    if container.image_pull_policy.or_zero() == "IfNotPresent" {
        cause
    } else {
        cause.advise("And set imagePullPolicy: IfNotPresent")
    }
}

/// Whether a node reports an image of this name.
pub(super) fn has_image(node: &Node, image: &str) -> bool {
    let images = node.status.or_zero().images.or_zero().iter();
    let mut names = images.flat_map(|image| image.names.or_zero());
    names.any(|name| is_name_of(name, image))
}

/// Whether a full name in a Node's status is what a pod means by `image`.
fn is_name_of(name: &str, image: &str) -> bool {
    ["", "docker.io/", "docker.io/library/"]
        .iter()
        .any(|prefix| {
            let rest = name
                .strip_prefix(prefix)
                .and_then(|it| it.strip_prefix(image));
            matches!(rest, Some("" | ":latest"))
        })
}
