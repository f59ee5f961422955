//! ImageLocality: prefers nodes that have the pod's images, the more the larger they are.

use foldhash::HashMap;
use k8s_openapi::api::core::v1::{ContainerImage, Node};
use pintle_kube_types::access::prelude::*;

use super::{MAX_SCORE, add_scores};
use crate::cluster::counts::Paged;
use crate::cluster::{Cluster, NodeId};
use crate::pod::PodInfo;

const MEBIBYTE: i64 = 1024 * 1024;
/// Images below this size in all score nothing.
const SMALL: i64 = 23 * MEBIBYTE;
/// Images of this size each score the most.
const LARGE: i64 = 1000 * MEBIBYTE;

/// The name with a tag and without the default registry, which nodes report and pods often omit.
pub(crate) fn canonical(name: &str) -> String {
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    if name.rsplit('/').next().unwrap_or(name).contains(':') {
        name.to_owned()
    } else {
        format!("{name}:latest")
    }
}

#[derive(Debug, Default)]
struct Image {
    /// By node; zero where it is absent.
    sizes: Paged<i64>,
    nodes: u32,
}

/// The nodes that have each image.
#[derive(Debug, Default)]
pub(crate) struct Images(HashMap<String, Image>);

fn images(node: Option<&Node>) -> &[ContainerImage] {
    let images = node.and_then(|node| node.status.as_ref()?.images.as_deref());
    images.unwrap_or_default()
}

impl Images {
    pub(crate) fn replace(&mut self, id: NodeId, old: Option<&Node>, new: Option<&Node>) {
        let (old, new) = (images(old), images(new));
        if old == new {
            return;
        }
        for name in old.iter().flat_map(|image| image.names.iter().flatten()) {
            let name = canonical(name);
            if let Some(image) = self.0.get_mut(&name) {
                image.nodes -= u32::from(std::mem::take(image.sizes.get_mut(id)) != 0);
                if image.nodes == 0 {
                    self.0.remove(&name);
                }
            }
        }
        for reported in new {
            let size = reported.size_bytes.unwrap_or(0).clamp(1, 1 << 44);
            for name in reported.names.iter().flatten() {
                let image = self.0.entry(canonical(name)).or_default();
                image.nodes += u32::from(std::mem::replace(image.sizes.get_mut(id), size) == 0);
            }
        }
    }
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "sizes are at most 2^44"
)]
pub(crate) fn score(cluster: &Cluster, pod: &PodInfo, nodes: &[NodeId], totals: &mut [i64]) {
    let Some(spec) = pod.spec().filter(|_| !cluster.images.0.is_empty()) else {
        return;
    };
    let containers = spec.all_containers();
    let volumes = spec.volumes.iter().flatten();
    let names = (containers.map(|it| it.image.as_deref()))
        .chain(volumes.filter_map(|it| Some(it.image.as_ref()?.reference.as_deref())));
    let mut sums = Vec::new();
    let mut most = 0;
    for name in names {
        most += LARGE;
        let Some(image) = name.and_then(|name| cluster.images.0.get(&canonical(name))) else {
            continue;
        };
        // An image on few nodes counts less, or all its pods would go there.
        let share = f64::from(image.nodes) / cluster.node_count() as f64;
        sums.resize(nodes.len(), 0_i64);
        for (sum, node) in sums.iter_mut().zip(nodes) {
            *sum += (image.sizes.get(*node) as f64 * share) as i64;
        }
    }
    add_scores(totals, &sums, |sum| {
        MAX_SCORE * (sum.clamp(SMALL, most) - SMALL) / (most - SMALL)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_canonical() {
        assert_eq!(canonical("nginx"), "nginx:latest");
        assert_eq!(canonical("docker.io/library/nginx:1.27"), "nginx:1.27");
        assert_eq!(canonical("host:5000/nginx"), "host:5000/nginx:latest");
        assert_eq!(canonical("nginx@sha256:abc"), "nginx@sha256:abc");
    }
}
