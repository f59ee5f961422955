//! The parts of a client's request that the runtime stores for this server, and does not interpret.
//!
//! They are protobuf messages in the `metadata` of a spec, so they live exactly as long as their sandbox or container.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use pintle_runtime::SandboxSpec;
use prost::Message;

use crate::v1;

/// What a container's status repeats of its request.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ContainerRecord {
    #[prost(message, optional, tag = "1")]
    pub(crate) image: Option<v1::ImageSpec>,
    #[prost(string, tag = "2")]
    pub(crate) image_id: String,
    #[prost(string, tag = "3")]
    pub(crate) image_ref: String,
    #[prost(message, repeated, tag = "4")]
    pub(crate) mounts: Vec<v1::Mount>,
    #[prost(message, optional, tag = "5")]
    pub(crate) resources: Option<v1::LinuxContainerResources>,
}

impl ContainerRecord {
    /// The container's names in the image store: its root file system and its image mounts.
    pub(crate) fn snapshots(&self, id: &str) -> Vec<String> {
        let mounts = self.mounts.iter().enumerate();
        let images = mounts.filter(|(_, mount)| mounted_image(mount).is_some());
        let images = images.map(|(index, _)| mount_snapshot(id, index));
        images.chain([id.to_owned()]).collect()
    }
}

/// The image that a mount names.
pub(crate) fn mounted_image(mount: &v1::Mount) -> Option<&str> {
    let image = mount.image.as_ref().map(|spec| spec.image.as_str());
    image.filter(|image| !image.is_empty())
}

/// The name of a container's image mount in the image store.
pub(crate) fn mount_snapshot(id: &str, index: usize) -> String {
    format!("volume.{id}.{index}")
}

pub(crate) fn encode(message: &impl Message) -> String {
    BASE64.encode(message.encode_to_vec())
}

/// The pod worker's specs have no metadata, which gives the default.
pub(crate) fn decode<T: Message + Default>(metadata: &str) -> T {
    let bytes = BASE64.decode(metadata).unwrap_or_default();
    T::decode(bytes.as_slice()).unwrap_or_default()
}

/// The request of a client's sandbox.
pub(crate) fn sandbox_config(spec: &SandboxSpec) -> v1::PodSandboxConfig {
    v1::PodSandboxConfig {
        labels: spec.labels.clone(),
        annotations: spec.annotations.clone(),
        ..decode(&spec.metadata)
    }
}
